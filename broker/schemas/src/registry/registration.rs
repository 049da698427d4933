//! Registers a schema as a version of a subject, and looks up the version that has a schema.
//!
//! An `Entry` is the schema that an ID stands for, with its *attachments*: its metadata and rules. A `Candidate` is the
//! schema of a request, and a *fingerprint* is a hash of a schema that ignores its layout.
//!
//! `candidate` compares a candidate with entries. `checks` applies the subject's compatibility level, and `spelling`
//! handles a Protobuf schema that differs only in its message indexes.

mod candidate;
mod checks;
mod spelling;

use std::sync::Arc;

use uuid::Uuid;

use self::candidate::{Candidate, Unparsable, invalid_schema};
pub use self::spelling::Spelling;
use super::{
    Code, Decision, Entry, Image, Mode, NewSchema, Outcome, RegistryError, SchemaValue, Version,
    capacity::memory_of_version, image::RetiredSchema, is_in_context,
};
use crate::wire::SchemaKey;

impl Image {
    /// Finds the latest version of `subject` that has the schema `new`.
    pub fn look_up(
        &self,
        subject: &str,
        new: &NewSchema,
        with_deleted: bool,
    ) -> Result<&Version, RegistryError> {
        self.require_subject(subject, with_deleted)?;

        // A forced import may have stored a schema that cannot be parsed.
        let candidate = self.candidate(new, Unparsable::Allow)?;
        let found =
            self.versions(subject, with_deleted).rfind(|version| self.matches(&candidate, &version.entry));
        if let Some(version) = found {
            return Ok(version);
        }

        self.require_parsed(&candidate, new)?;
        Err(Code::SCHEMA_NOT_FOUND.because(format!("Schema not found in subject '{subject}'.")))
    }

    pub(super) fn register(&self, subject: &str, new: &NewSchema) -> Result<Decision, RegistryError> {
        let is_import = self.mode(Some(subject)) == Mode::Import;
        let mut candidate = self.candidate(new, Unparsable::Allow)?;
        let has_requested_numbers = |version: &&Version| {
            new.id.is_none_or(|id| id == version.entry.id)
                && new.version.is_none_or(|number| number == version.number)
        };

        // Serializers register on every start, so registering an existing version succeeds in any mode.
        let with_deleted = is_import && new.version.is_some();
        let mut versions = self.versions(subject, with_deleted).filter(has_requested_numbers);
        if let Some(existing) = versions.rfind(|version| self.matches(&candidate, &version.entry)) {
            let outcome = Outcome::Registered { id: existing.entry.id, version: existing.number };
            return Ok(Decision { records: Vec::new(), outcome });
        }

        // A Protobuf schema that only numbers its messages differently gets an ID, but does not become the latest
        // version.
        if !is_import && new.id.is_none() {
            let live_versions = self.versions(subject, false).filter(has_requested_numbers);
            if let Some(spelling) = self.find_spelling(&candidate, live_versions) {
                return self.register_spelling(spelling, new, candidate);
            }
        }

        let is_forced_import = is_import && new.is_forced;
        if !is_forced_import {
            self.require_parsed(&candidate, new)?;
        }
        self.require_writable(Some(subject))?;
        if is_in_context(subject) {
            let reason = format!("'{subject}' names a context, and only the default context exists");
            return Err(Code::INVALID_SUBJECT.because(reason));
        }
        // An import copies the names of another registry as they are.
        if subject.trim() != subject && !is_import && self.versions(subject, true).next().is_none() {
            let reason = "the name of a new subject must not begin or end with whitespace";
            return Err(Code::INVALID_SUBJECT.because(reason));
        }

        let number = match new.version {
            Some(number) => number,
            None => self.next_version(subject)?,
        };
        let known = if is_import {
            self.check_import(subject, number, new, &candidate)?
        } else {
            self.check_next_version(subject, number, new, &mut candidate)?
        };

        let value = self.new_version(subject, number, new, candidate, known)?;
        Ok(Decision {
            records: vec![value.record()],
            outcome: Outcome::Registered { id: value.id, version: number },
        })
    }

    /// Checks a registration outside IMPORT mode. Returns the entry that has this schema already, if any.
    fn check_next_version(
        &self,
        subject: &str,
        number: i32,
        new: &NewSchema,
        candidate: &mut Candidate,
    ) -> Result<Option<Arc<Entry>>, RegistryError> {
        if new.id.is_some() || number != self.next_version(subject)? {
            return Err(Code::NOT_PERMITTED.because(format!(
                "subject '{subject}' is not in IMPORT mode, so the registry chooses the id and version"
            )));
        }

        for reference in &candidate.source.references {
            let referenced = self.stored_version(&reference.subject, reference.version);
            if referenced.is_some_and(|version| version.is_deleted) {
                return Err(invalid_schema(candidate.source.format, &format!("{reference} is deleted")));
            }
        }

        if let Some(latest) = self.versions(subject, false).next_back() {
            candidate.inherit_attachments(&latest.entry);
        }

        let problems = self.compatibility_problems(subject, candidate, None);
        if !problems.is_empty() {
            let level = self.config(Some(subject)).level().name;
            return Err(Code::INCOMPATIBLE.because(format!(
                "Schema being registered is incompatible with an earlier schema for subject '{subject}' ({level}): {}",
                problems.join("\n")
            )));
        }

        Ok(self.known_entry(subject, candidate))
    }

    /// Checks a registration in IMPORT mode. Returns the entry that has the requested ID already, if any.
    fn check_import(
        &self,
        subject: &str,
        number: i32,
        new: &NewSchema,
        candidate: &Candidate,
    ) -> Result<Option<Arc<Entry>>, RegistryError> {
        let Some(id) = new.id else {
            let reason = format!("subject '{subject}' is in IMPORT mode, so a schema needs an id");
            return Err(Code::NOT_PERMITTED.because(reason));
        };

        if let Some(taken) = self.stored_version(subject, number) {
            return Err(Code::NOT_PERMITTED.because(format!(
                "version {number} of subject '{subject}' is already schema {}, which differs",
                taken.entry.id
            )));
        }

        if let Some(known) = self.entries(SchemaKey::Id(id)).next() {
            if !self.matches(candidate, known) {
                return Err(Code::NOT_PERMITTED.because(format!("the id {id} belongs to a different schema")));
            }
            return Ok(Some(Arc::clone(known)));
        }

        if let Some(retired) = self.retired_ids.get(&id)
            && !is_retired_schema(candidate, new, retired)
        {
            let reason =
                format!("the id {id} belonged to a different schema, and records may still carry it");
            return Err(Code::NOT_PERMITTED.because(reason));
        }
        Ok(None)
    }

    /// Finds an entry, in any subject, that has the candidate's schema and attachments. The new version shares its ID.
    fn known_entry(&self, subject: &str, candidate: &Candidate) -> Option<Arc<Entry>> {
        let in_subject = self.versions(subject, true).map(|version| &version.entry);
        let by_fingerprint =
            candidate.fingerprint.iter().flat_map(|fingerprint| self.entries_with_fingerprint(fingerprint));
        let by_guid = self.entries(SchemaKey::Guid(candidate.derived_guid()));

        let known = in_subject.chain(by_fingerprint).chain(by_guid).find(|entry| {
            entry.metadata == candidate.metadata
                && entry.rule_set == candidate.rule_set
                && self.matches(candidate, entry)
        });
        known.cloned()
    }

    /// Builds the value of a new version, if there is room for it. `known` is the entry that has this schema already.
    fn new_version(
        &self,
        subject: &str,
        number: i32,
        new: &NewSchema,
        candidate: Candidate,
        known: Option<Arc<Entry>>,
    ) -> Result<SchemaValue, RegistryError> {
        let is_import = self.mode(Some(subject)) == Mode::Import;
        let bytes = memory_of_version(subject, &candidate.source, candidate.attachments());
        self.require_room(bytes)?;
        if !is_import {
            self.require_room_in_topic(subject, bytes)?;
        }

        if let Some(entry) = known {
            return Ok(Version { subject: subject.into(), number, entry, is_deleted: false }.value());
        }

        let imported_guid = if is_import { new.guid } else { None };
        let guid = self.choose_guid(&candidate, imported_guid);
        let id = match new.id {
            Some(id) => id,
            None => self.next_id(0)?,
        };

        let Candidate { source, fingerprint, metadata, rule_set, .. } = candidate;
        Ok(SchemaValue {
            subject: subject.to_owned(),
            version: number,
            id,
            guid: Some(guid),
            schema_type: source.format,
            references: source.references,
            metadata,
            rule_set,
            schema: source.text,
            deleted: false,
            fingerprint,
        })
    }

    /// Returns the imported or else the derived GUID, or a random one if a different schema has that.
    fn choose_guid(&self, candidate: &Candidate, imported: Option<Uuid>) -> Uuid {
        let guid = imported.unwrap_or_else(|| candidate.derived_guid());

        // One text can be a schema in two formats, and MD5 has collisions.
        let is_usable = self.entries(SchemaKey::Guid(guid)).all(|entry| {
            *entry.source == candidate.source
                || (candidate.fingerprint.is_some() && entry.fingerprint == candidate.fingerprint)
        });
        if is_usable { guid } else { Uuid::new_v4() }
    }

    fn next_version(&self, subject: &str) -> Result<i32, RegistryError> {
        let Some(highest) = self.versions(subject, true).next_back() else { return Ok(1) };
        highest
            .number
            .checked_add(1)
            .ok_or_else(|| Code::NOT_PERMITTED.because("all version numbers are used"))
    }
}

/// Whether an import brings back the permanently deleted schema that had its ID.
fn is_retired_schema(candidate: &Candidate, new: &NewSchema, retired: &RetiredSchema) -> bool {
    match &retired.fingerprint {
        Some(fingerprint) if candidate.is_comparable(fingerprint) => {
            retired.fingerprint == candidate.fingerprint
        }
        _ => new.guid == Some(retired.guid) || retired.guid == candidate.derived_guid(),
    }
}
