//! Registers a *spelling*: a Protobuf schema that differs from a version only in its message indexes, the positions
//! by which records name their message.
//!
//! A Protobuf file and its generated code can differ in that way. A spelling needs an ID of its own, but must not
//! become the subject's latest version. It is therefore stored as a soft-deleted version, whose ID older nodes and
//! other registries serve too.

use std::sync::Arc;

use super::candidate::{Candidate, Unparsable};
use crate::{
    registry::{Decision, Entry, Image, NewSchema, Outcome, RegistryError, SchemaValue, Version},
    schema::without_indexes,
};

pub struct Spelling {
    /// The version that differs only in its message indexes.
    pub original: Version,
    /// The spelling's own schema. `None` until it is registered.
    pub entry: Option<Arc<Entry>>,
}

impl Spelling {
    /// The version to report. It has the original's number, which references use, and the spelling's ID if there is one.
    pub fn version(self) -> Version {
        Version { entry: self.entry.unwrap_or(self.original.entry), ..self.original }
    }
}

impl Image {
    /// Finds the version of which `new` is a spelling. It is meant for a schema that no live version matches exactly.
    pub fn look_up_spelling(&self, subject: &str, new: &NewSchema, with_deleted: bool) -> Option<Spelling> {
        let candidate = self.candidate(new, Unparsable::Reject).ok()?;

        let of_live_version = self.find_spelling(&candidate, self.versions(subject, false));
        if of_live_version.is_some() || !with_deleted {
            return of_live_version;
        }
        self.find_spelling(&candidate, self.versions(subject, true))
    }

    /// Finds the last of `versions` of which the candidate is a spelling.
    pub(super) fn find_spelling<'a>(
        &self,
        candidate: &Candidate,
        mut versions: impl DoubleEndedIterator<Item = &'a Version>,
    ) -> Option<Spelling> {
        // The part of the schema's hash that all its spellings have in common.
        let shared_fingerprint = without_indexes(candidate.fingerprint.as_deref()?)?;
        let original = versions.rfind(|version| {
            candidate.has_attachments_of(&version.entry)
                && self.comparable_fingerprint(&version.entry, candidate).and_then(without_indexes)
                    == Some(shared_fingerprint)
        })?;

        let mut entries = self.versions(&original.subject, true).map(|version| &version.entry);
        let registered = entries.find(|entry| {
            entry.metadata == original.entry.metadata
                && entry.rule_set == original.entry.rule_set
                && self.matches(candidate, entry)
        });
        Some(Spelling { original: original.clone(), entry: registered.cloned() })
    }

    /// Stores a spelling, unless it is stored already. The outcome has its ID, and the original's number.
    pub(super) fn register_spelling(
        &self,
        spelling: Spelling,
        new: &NewSchema,
        mut candidate: Candidate,
    ) -> Result<Decision, RegistryError> {
        let Spelling { original, entry } = spelling;
        if let Some(entry) = entry {
            let outcome = Outcome::Registered { id: entry.id, version: original.number };
            return Ok(Decision { records: Vec::new(), outcome });
        }

        let subject = &*original.subject;
        self.require_writable(Some(subject))?;

        candidate.metadata = original.entry.metadata.clone();
        candidate.rule_set = original.entry.rule_set.clone();
        let known = self.known_entry(subject, &candidate);
        let value = self.new_version(subject, self.next_version(subject)?, new, candidate, known)?;

        Ok(Decision {
            outcome: Outcome::Registered { id: value.id, version: original.number },
            records: vec![SchemaValue { deleted: true, ..value }.record()],
        })
    }
}
