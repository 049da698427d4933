//! Tells the repetition of an interrupted take-over from a second one, which would give two clusters the same ID.
//!
//! Each restore has a random token. It is in the file that marks the directory as being restored, and a take-over also writes
//! it into the archive's marker.

use log_store::{LogStoreError, data_directory::RESTORING};

use crate::{NodeOptions, ReplicationError, archive::document::Writer, node::markers};

/// What a version without tokens wrote into the marker. A random token is always greater.
const NO_TOKEN: u64 = 0;

#[derive(Clone, Copy)]
pub(super) struct Claim {
    pub(super) token: u64,
    /// The directory was left by a version without tokens.
    continues_older_version: bool,
    is_forced: bool,
}

impl Claim {
    pub(super) fn of(options: &NodeOptions, is_forced: bool) -> Result<Self, LogStoreError> {
        let text = markers::read(options, RESTORING)?;
        let earlier_token = text.as_ref().and_then(|text| text.parse().ok());
        Ok(Self {
            token: earlier_token.unwrap_or_else(|| (options.entropy)().max(NO_TOKEN + 1)),
            continues_older_version: text.is_some_and(|text| text.is_empty()),
            is_forced,
        })
    }

    pub(super) fn store(self, options: &NodeOptions) -> Result<(), LogStoreError> {
        markers::write(options, RESTORING, &self.token.to_string())
    }

    /// Rejects a take-over that follows another one whose cluster has never run. The arguments are the writers of these documents.
    pub(super) fn require_first(self, marker: Writer, metadata: Writer) -> Result<(), ReplicationError> {
        let last = if marker.generation >= metadata.generation { marker } else { metadata };
        let is_first_take_over = last.generation == 0;
        // A restore writes in epoch 0, and a controller in a later one.
        let has_run = metadata.generation == last.generation && metadata.epoch > Writer::RESTORE_EPOCH;
        let is_own = last.token == self.token || (last.token == NO_TOKEN && self.continues_older_version);
        if self.is_forced || is_first_take_over || has_run || is_own {
            return Ok(());
        }

        Err(ReplicationError::Rejected(
            "another restore has already taken the archive over, and its node has not run yet. Restore only one node, and start \
             the others on empty directories. If that restore was interrupted, repeat it in its directory. If the directory is \
             lost, pass --force"
                .to_owned(),
        ))
    }
}
