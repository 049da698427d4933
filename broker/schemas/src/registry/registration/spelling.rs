//! A Protobuf file and its generated code can be one schema with different message indexes. Such a spelling of a version needs
//! an ID of its own, but must not become the subject's latest version. It is stored as a soft-deleted version, whose ID older
//! nodes and other registries serve too.

use std::sync::Arc;

use super::Candidate;
use crate::{
    registry::{Decision, Entry, Image, NewSchema, Outcome, RegistryError, SchemaValue, Version},
    schema::without_indexes,
};

pub struct Spelling {
    /// The version that differs only in its message indexes.
    pub original: Version,
    /// `None` until the spelling is registered.
    pub entry: Option<Arc<Entry>>,
}

impl Spelling {
    /// The original's number, which references use, with the spelling's ID if it has one.
    pub fn version(self) -> Version {
        Version { entry: self.entry.unwrap_or(self.original.entry), ..self.original }
    }
}

impl Image {
    /// For a schema that no live version of the subject matches exactly.
    pub fn look_up_spelling(&self, subject: &str, new: &NewSchema, with_deleted: bool) -> Option<Spelling> {
        let candidate = self.candidate(new, false).ok()?;
        let find = |with_deleted| self.spelling(&candidate, self.versions(subject, with_deleted));
        find(false).or_else(|| with_deleted.then(|| find(true))?)
    }

    pub(super) fn spelling<'a>(
        &self,
        candidate: &Candidate,
        mut versions: impl DoubleEndedIterator<Item = &'a Version>,
    ) -> Option<Spelling> {
        let wanted = without_indexes(candidate.fingerprint.as_deref()?)?;
        let original = versions.rfind(|it| {
            candidate.has_attachments_of(&it.entry)
                && self.fingerprint_of(&it.entry, candidate).and_then(without_indexes) == Some(wanted)
        })?;
        let entry = self.versions(&original.subject, true).map(|it| &it.entry).find(|it| {
            it.metadata == original.entry.metadata
                && it.rule_set == original.entry.rule_set
                && self.matches(candidate, it)
        });
        Some(Spelling { original: original.clone(), entry: entry.cloned() })
    }

    pub(super) fn register_spelling(
        &self,
        Spelling { original, entry }: Spelling,
        new: &NewSchema,
        mut candidate: Candidate,
    ) -> Result<Decision, RegistryError> {
        let outcome = |id| Outcome::Registered { id, version: original.number };
        if let Some(entry) = entry {
            return Ok(Decision { records: Vec::new(), outcome: outcome(entry.id) });
        }
        let subject = &*original.subject;
        self.require_writable(Some(subject))?;
        candidate.metadata = original.entry.metadata.clone();
        candidate.rule_set = original.entry.rule_set.clone();
        let known = self.known_entry(subject, &candidate);
        let value = self.new_version(subject, self.next_version(subject)?, new, candidate, known)?;
        Ok(Decision {
            outcome: outcome(value.id),
            records: vec![SchemaValue { deleted: true, ..value }.record()],
        })
    }
}
