//! Remembers which `admin.password` a node had at its last start.
//!
//! ```text
//! <data>/last-admin-password   empty if there was none; otherwise a salt, a newline, and the SCRAM-SHA-256 StoredKey
//! ```

use std::{fs, path::Path};

use alluvium_security::sasl::scram::{self, ITERATIONS};
use log_store::{
    data_directory::LAST_ADMIN_PASSWORD,
    disk::{RealDisk, write_file_atomically},
};
use replication::metadata::access::{Scram, Secret};

/// The file's contents, if it can be read.
pub(super) struct LastPassword(Option<Vec<u8>>);

fn contents_for(password: Option<&Secret>, salt: &[u8]) -> Vec<u8> {
    let Some(password) = password else { return Vec::new() };
    let iterations = *ITERATIONS.start();
    let salted = scram::salted(Scram::Sha256, &password.0, salt, iterations);
    let stored_key = scram::credential(Scram::Sha256, &salted, salt, iterations).stored_key;
    [salt, b"\n", &stored_key.0].concat()
}

impl LastPassword {
    pub(super) fn read(data_dir: &Path) -> Self {
        Self(fs::read(data_dir.join(LAST_ADMIN_PASSWORD)).ok())
    }

    /// `None` if it is unknown, as on a new disk.
    pub(super) fn is_same_as(&self, password: Option<&Secret>) -> Option<bool> {
        let contents = self.0.as_ref()?;
        let salt = contents.split(|byte| *byte == b'\n').next().unwrap_or_default();
        Some(*contents == contents_for(password, salt))
    }

    pub(super) fn write(data_dir: &Path, password: Option<&Secret>) {
        let path = data_dir.join(LAST_ADMIN_PASSWORD);
        let contents = contents_for(password, scram::random_text().as_bytes());
        if let Err(error) = write_file_atomically(&RealDisk, &path, &contents) {
            tracing::warn!(%error, "failed to write {}: the next start may apply admin.password again", path.display());
        }
    }
}
