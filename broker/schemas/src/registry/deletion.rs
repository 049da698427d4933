//! Deletes versions, in two steps.
//!
//! After a soft deletion, the schema ID still works, so records stay readable. Only a soft-deleted version can be
//! deleted permanently.

use std::collections::BTreeSet;

use serde_json::json;

use super::{
    Code, Decision, Image, Mode, Outcome, Record, RegistryError, SchemaValue, Version, Wanted,
    record::{Key, KeyType, UsedId},
};

/// The versions that one request deletes.
struct Deletion<'a> {
    subject: &'a str,
    numbers: BTreeSet<i32>,
    is_permanent: bool,
}

impl Deletion<'_> {
    fn includes(&self, version: &Version) -> bool {
        *version.subject == *self.subject && self.numbers.contains(&version.number)
    }
}

impl Image {
    /// Deletes the version `number`, or else all versions. Those above `last` are spared.
    pub(super) fn delete(
        &self,
        subject: &str,
        number: Option<i32>,
        is_permanent: bool,
        last: Option<i32>,
    ) -> Result<Decision, RegistryError> {
        self.require_subject(subject, true)?;
        self.require_writable(Some(subject))?;

        let mut versions = match number {
            Some(number) => vec![self.version(subject, Wanted::Number(number), true)?],
            None => self.versions(subject, true).collect(),
        };
        versions.retain(|version| last.is_none_or(|last| version.number <= last));
        let Some(highest) = versions.last().map(|version| version.number) else {
            return Err(Code::SUBJECT_NOT_FOUND.because(format!("{} not found.", describe(subject, number))));
        };

        let are_all_soft_deleted = versions.iter().all(|version| version.is_deleted);
        if is_permanent && !are_all_soft_deleted {
            return Err(not_soft_deleted(subject, number));
        }
        if !is_permanent && are_all_soft_deleted {
            return Err(already_soft_deleted(subject, number));
        }
        if !is_permanent {
            versions.retain(|version| !version.is_deleted);
        }

        let numbers = versions.iter().map(|version| version.number).collect();
        let deletion = Deletion { subject, numbers, is_permanent };
        for version in &versions {
            self.require_unreferenced(version, &deletion)?;
        }

        let mut records = if is_permanent {
            self.permanent_deletion_records(&versions, &deletion)
        } else if number.is_some() {
            vec![SchemaValue { deleted: true, ..versions[0].value() }.record()]
        } else {
            let key = Key::new(KeyType::DeleteSubject, Some(subject));
            vec![key.record(&json!({"subject": subject, "version": highest}))]
        };
        // Soft-deleted versions still count after a permanent deletion, but not after a soft one.
        if self.versions(subject, is_permanent).all(|version| deletion.includes(version)) {
            records.extend(self.empty_subject_records(&deletion));
        }

        Ok(Decision { records, outcome: Outcome::Deleted(deletion.numbers.into_iter().collect()) })
    }

    /// Fails if a version that remains after the deletion references `version`.
    fn require_unreferenced(&self, version: &Version, deletion: &Deletion<'_>) -> Result<(), RegistryError> {
        for referrer in self.referrers(version) {
            // A soft-deleted schema still decodes records, so its references cannot be deleted permanently.
            let needs_reference = deletion.is_permanent || !referrer.is_deleted;
            if needs_reference && !deletion.includes(referrer) {
                return Err(Code::REFERENCED.because(format!(
                    "Schema {} references version {} of subject '{}': delete it first.",
                    referrer.entry.id, version.number, deletion.subject
                )));
            }
        }
        Ok(())
    }

    fn permanent_deletion_records(&self, versions: &[&Version], deletion: &Deletion<'_>) -> Vec<Record> {
        let mut records = Vec::new();
        for version in versions {
            // Retire an ID that no version has afterwards, so that it is never given to another schema.
            let entry = &version.entry;
            if self.uses(entry.id).all(|user| deletion.includes(user)) {
                let retired =
                    UsedId { id: entry.id, guid: Some(entry.guid), fingerprint: entry.fingerprint.clone() };
                records.push(retired.record());
            }

            records.extend(self.tombstones(&Key::of_version(deletion.subject, version.number)));
        }
        records
    }

    /// The further records for a subject that loses its last version. Its settings are deleted with it.
    fn empty_subject_records(&self, deletion: &Deletion<'_>) -> Vec<Record> {
        let subject = Some(deletion.subject);

        let mut records = Vec::new();
        if deletion.is_permanent {
            records.extend(self.tombstones(&Key::new(KeyType::DeleteSubject, subject)));
        } else if self.mode(subject) == Mode::Import {
            // In IMPORT mode, the settings outlast a soft deletion.
            return records;
        }

        if self.own_config(subject).is_some() {
            records.extend(self.tombstones(&Key::new(KeyType::Config, subject)));
        }
        if self.own_mode(subject).is_some() {
            records.extend(self.tombstones(&Key::new(KeyType::Mode, subject)));
        }
        records
    }
}

fn already_soft_deleted(subject: &str, number: Option<i32>) -> RegistryError {
    let code = if number.is_some() { Code::VERSION_SOFT_DELETED } else { Code::SUBJECT_SOFT_DELETED };
    let target = describe(subject, number);
    code.because(format!("{target} was soft deleted. Set permanent=true to delete it permanently."))
}

fn not_soft_deleted(subject: &str, number: Option<i32>) -> RegistryError {
    let code = if number.is_some() { Code::VERSION_NOT_SOFT_DELETED } else { Code::SUBJECT_NOT_SOFT_DELETED };
    let target = describe(subject, number);
    code.because(format!("{target} must be soft deleted before it is deleted permanently."))
}

/// Names a version or a subject, at the start of a message.
fn describe(subject: &str, number: Option<i32>) -> String {
    match number {
        Some(number) => format!("Version {number} of subject '{subject}'"),
        None => format!("Subject '{subject}'"),
    }
}
