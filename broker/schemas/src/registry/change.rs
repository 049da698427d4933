//! The changes to a registry, and the records that carry out each one.
//!
//! Nodes exchange `Change` and `Outcome` in `postcard` format, so add variants only at the end, and add no fields.

use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{
    Code, Config, Image, Mode, Record, RegistryError, SchemaValue,
    record::{Key, KeyType, UsedId},
};
use crate::{Format, Reference, limits::NAME_BYTES};

/// `Change::Adopt` skips this many IDs, because records in other topics may carry IDs whose schemas never reached the
/// schemas topic.
const SKIPPED_IDS: i32 = 1000;
/// The number of configs and modes together.
const MAX_SETTINGS: usize = 200_000;

/// A schema as a request gives it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct NewSchema {
    pub format: Format,
    pub text: String,
    /// A version of -1 means the latest.
    pub references: Vec<Reference>,
    /// The metadata and the rules are JSON text. If one is absent, that of the subject's latest version applies.
    pub metadata: Option<String>,
    pub rule_set: Option<String>,
    /// The ID, the version and the GUID are for IMPORT mode.
    pub id: Option<i32>,
    pub version: Option<i32>,
    pub guid: Option<uuid::Uuid>,
    /// In IMPORT mode, stores a schema even if it cannot be parsed here.
    pub is_forced: bool,
}

/// A request to change the registry.
///
/// A subject of `None` stands for the whole registry, and a setting of `None` deletes it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Change {
    Register {
        subject: String,
        schema: NewSchema,
    },
    /// Deletes one version, or all. A retry sets `last`, so that it spares the versions that were added meanwhile.
    Delete {
        subject: String,
        version: Option<i32>,
        is_permanent: bool,
        last: Option<i32>,
    },
    /// `config` is the JSON text of a `Config`, whose fields replace those of the same name.
    Configure {
        subject: Option<String>,
        config: Option<String>,
    },
    SetMode {
        subject: Option<String>,
        mode: Option<Mode>,
        is_forced: bool,
    },
    /// Takes over the records of another registry, or of a backup.
    Adopt,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    Done,
    Registered { id: i32, version: i32 },
    Deleted(Vec<i32>),
}

/// The records that carry out a change, which must be committed together, and the response once they are.
pub struct Decision {
    pub records: Vec<Record>,
    pub outcome: Outcome,
}

/// Checks a subject's name, and removes `:.:`, the prefix of the default context in Confluent's registry.
pub fn subject_name(name: &str) -> Result<&str, RegistryError> {
    let name = name.strip_prefix(":.:").unwrap_or(name);

    if name.is_empty() {
        return Err(Code::INVALID_SUBJECT.because("a subject needs a name"));
    }
    if name.len() > NAME_BYTES {
        return Err(
            Code::INVALID_SUBJECT.because(format!("the name of a subject may have {NAME_BYTES} bytes"))
        );
    }
    if name.contains(char::is_control) {
        return Err(Code::INVALID_SUBJECT.because("the name of a subject cannot have control characters"));
    }
    Ok(name)
}

impl Image {
    /// Checks a change, and returns its records. The image itself changes only when those are applied.
    pub fn decide(&self, change: &Change) -> Result<Decision, RegistryError> {
        let records = match change {
            Change::Register { subject, schema } => return self.register(subject, schema),
            Change::Delete { subject, version, is_permanent, last } => {
                return self.delete(subject, *version, *is_permanent, *last);
            }
            Change::Configure { subject, config } => self.configure(subject.as_deref(), config.as_deref())?,
            Change::SetMode { subject, mode, is_forced } => {
                self.set_mode(subject.as_deref(), *mode, *is_forced)?
            }
            Change::Adopt => self.adopt()?,
        };
        Ok(Decision { records, outcome: Outcome::Done })
    }

    pub(super) fn require_writable(&self, subject: Option<&str>) -> Result<(), RegistryError> {
        let mode = self.mode(subject);
        if !matches!(mode, Mode::ReadOnly | Mode::ReadOnlyOverride) {
            return Ok(());
        }

        let scope = subject.map_or("the registry".to_owned(), |subject| format!("subject '{subject}'"));
        Err(Code::NOT_PERMITTED.because(format!("{scope} is in {} mode", mode.name())))
    }

    /// The records that delete a key, in each JSON spelling that the topic has for it, because compaction compares
    /// bytes.
    pub(super) fn tombstones(&self, key: &Key) -> Vec<Record> {
        let other_spellings = self.key_spellings.get(key).into_iter().flatten().cloned();
        other_spellings.chain([key.to_bytes()]).map(|key| Record { key, value: None }).collect()
    }

    /// The ID for a new schema, after skipping some.
    pub(super) fn next_id(&self, skipped: i32) -> Result<i32, RegistryError> {
        let next = self.highest_id.max(self.highest_reserved_id).checked_add(1 + skipped);
        next.ok_or_else(|| Code::NOT_PERMITTED.because("all schema IDs are used"))
    }

    fn configure(&self, subject: Option<&str>, config: Option<&str>) -> Result<Vec<Record>, RegistryError> {
        self.require_writable(subject)?;
        let key = Key::new(KeyType::Config, subject);
        let current = self.own_config(subject);

        let Some(config) = config else {
            return Ok(if current.is_some() { self.tombstones(&key) } else { Vec::new() });
        };
        if current.is_none() {
            self.require_room_for_setting(subject)?;
        }

        let update = Config(serde_json::from_str(config).unwrap_or_default());
        let Config(mut fields) = update.over(current.cloned().unwrap_or_default());
        fields.insert("subject".to_owned(), subject.into());
        Ok(vec![key.record(&fields)])
    }

    fn set_mode(
        &self,
        subject: Option<&str>,
        mode: Option<Mode>,
        is_forced: bool,
    ) -> Result<Vec<Record>, RegistryError> {
        let key = Key::new(KeyType::Mode, subject);
        let current = self.own_mode(subject);

        let Some(mode) = mode else {
            return Ok(if current.is_some() { self.tombstones(&key) } else { Vec::new() });
        };
        if current.is_none() {
            self.require_room_for_setting(subject)?;
        }

        let begins_import = mode == Mode::Import && self.mode(subject) != Mode::Import;
        if begins_import && !is_forced && self.has_live_versions(subject) {
            return Err(Code::NOT_PERMITTED.because("IMPORT mode needs force, because schemas exist already"));
        }
        Ok(vec![key.record(&json!({"subject": subject, "mode": mode.name()}))])
    }

    /// Reserves a gap of IDs, and gives a new ID to each version whose ID belongs to a different, earlier schema.
    ///
    /// If such a version kept its ID, compaction could make it the first with that ID, and so change what the ID means.
    fn adopt(&self) -> Result<Vec<Record>, RegistryError> {
        // Make sure that there are IDs for all of them.
        self.next_id(SKIPPED_IDS + self.conflicts.len() as i32)?;
        let first_id = self.next_id(SKIPPED_IDS)?;

        let mut records = vec![UsedId { id: first_id - 1, guid: None, fingerprint: None }.record()];
        for (value, id) in self.conflicts.values().zip(first_id..) {
            records.extend(self.tombstones(&Key::of_version(&value.subject, value.version)));
            records.push(SchemaValue { id, guid: None, ..value.clone() }.record());
        }
        Ok(records)
    }

    /// Whether a subject, or else the whole registry, has a version that is not deleted.
    fn has_live_versions(&self, subject: Option<&str>) -> bool {
        match subject {
            Some(subject) => self.versions(subject, false).next().is_some(),
            None => self.all_versions().any(|version| !version.is_deleted),
        }
    }

    fn require_room_for_setting(&self, subject: Option<&str>) -> Result<(), RegistryError> {
        // A lack of memory does not prevent changing the settings of the whole registry.
        if subject.is_some() {
            self.require_room(0)?;
        }

        if self.configs.len() + self.modes.len() >= MAX_SETTINGS {
            let reason = format!("the registry has {MAX_SETTINGS} configs and modes, which is its limit");
            return Err(Code::NOT_PERMITTED.because(reason));
        }
        Ok(())
    }
}
