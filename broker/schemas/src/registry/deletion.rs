//! Soft and permanent deletion. After a soft deletion the ID still works, so records stay readable.

use std::collections::BTreeSet;

use serde_json::json;

use super::{
    Code, Decision, Image, Outcome, RegistryError, SchemaValue, Version, Wanted,
    record::{Key, KeyType, UsedId},
};

impl Image {
    pub(super) fn delete(
        &self,
        subject: &str,
        number: Option<i32>,
        is_permanent: bool,
        last: Option<i32>,
    ) -> Result<Decision, RegistryError> {
        self.require_subject(subject, true)?;
        self.require_writable(Some(subject))?;
        let (mut versions, what) = match number {
            Some(number) => (
                vec![self.version(subject, Wanted::Number(number), true)?],
                format!("Version {number} of subject '{subject}'"),
            ),
            None => (self.versions(subject, true).collect(), format!("Subject '{subject}'")),
        };
        versions.retain(|it| last.is_none_or(|last| it.number <= last));
        if versions.is_empty() {
            return Err(Code::SUBJECT_NOT_FOUND.because(format!("{what} not found.")));
        }
        let pick = |of_version, of_subject| if number.is_some() { of_version } else { of_subject };
        match (is_permanent, versions.iter().all(|it| it.is_deleted)) {
            (false, true) => {
                let reason = format!("{what} was soft deleted. Set permanent=true to delete it permanently.");
                return Err(Code::because(
                    pick(Code::VERSION_SOFT_DELETED, Code::SUBJECT_SOFT_DELETED),
                    reason,
                ));
            }
            (true, false) => {
                let reason = format!("{what} must be soft deleted before it is deleted permanently.");
                return Err(
                    pick(Code::VERSION_NOT_SOFT_DELETED, Code::SUBJECT_NOT_SOFT_DELETED).because(reason)
                );
            }
            _ => {}
        }
        let last = versions.last().map_or(0, |it| it.number);
        versions.retain(|it| it.is_deleted == is_permanent);
        let numbers: BTreeSet<_> = versions.iter().map(|version| version.number).collect();
        let goes = |it: &Version| *it.subject == *subject && numbers.contains(&it.number);
        for version in &versions {
            // A soft-deleted schema still decodes records, so it needs its references.
            if let Some(user) =
                self.referrers(version).find(|it| !goes(it) && (is_permanent || !it.is_deleted))
            {
                let (number, id) = (version.number, user.entry.id);
                return Err(Code::REFERENCED.because(format!(
                    "Schema {id} references version {number} of subject '{subject}': delete it first."
                )));
            }
        }
        let mut records = Vec::new();
        if is_permanent {
            for version in &versions {
                let entry = &version.entry;
                if self.uses(entry.id).all(goes) {
                    records.push(
                        UsedId {
                            id: entry.id,
                            guid: Some(entry.guid),
                            fingerprint: entry.fingerprint.clone(),
                        }
                        .record(),
                    );
                }
                records.extend(self.tombstones(&Key::of_version(subject, version.number)));
            }
        } else if number.is_some() {
            records.push(SchemaValue { deleted: true, ..versions[0].value() }.record());
        } else {
            records.push(
                Key::new(KeyType::DeleteSubject, Some(subject))
                    .with(&json!({"subject": subject, "version": last})),
            );
        }
        // A subject's settings go with its last version.
        if self.versions(subject, is_permanent).all(goes) {
            records.extend(
                is_permanent
                    .then(|| self.tombstones(&Key::new(KeyType::DeleteSubject, Some(subject))))
                    .into_iter()
                    .flatten(),
            );
            let settings = [
                self.own_config(Some(subject)).map(|_| KeyType::Config),
                self.own_mode(Some(subject)).map(|_| KeyType::Mode),
            ];
            if is_permanent || self.mode(Some(subject)) != super::Mode::Import {
                for key_type in settings.into_iter().flatten() {
                    records.extend(self.tombstones(&Key::new(key_type, Some(subject))));
                }
            }
        }
        Ok(Decision { records, outcome: Outcome::Deleted(numbers.into_iter().collect()) })
    }
}
