//! The changes to a registry. Nodes exchange these types in `postcard` format, so add variants only at the end, and no fields.

use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{
    Code, Config, Image, Mode, Record, RegistryError, SchemaValue,
    record::{Key, KeyType, UsedId},
};
use crate::{Format, Reference, limits::NAME_BYTES};

/// The IDs that an adoption leaves out: records may carry IDs whose schemas never reached this topic.
const SKIPPED_IDS: i32 = 1000;
const MAX_SETTINGS: usize = 200_000;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct NewSchema {
    pub format: Format,
    pub text: String,
    /// A version of -1 means the latest.
    pub references: Vec<Reference>,
    /// JSON text. If absent, those of the subject's latest version apply.
    pub metadata: Option<String>,
    pub rule_set: Option<String>,
    /// For IMPORT mode.
    pub id: Option<i32>,
    pub version: Option<i32>,
    pub guid: Option<uuid::Uuid>,
    /// In IMPORT mode, stores a schema even if it cannot be parsed here.
    pub is_forced: bool,
}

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

/// The records of a change must be committed together.
pub struct Decision {
    pub records: Vec<Record>,
    pub outcome: Outcome,
}

/// Checks a subject's name, and removes the prefix of the default context.
pub fn subject_name(name: &str) -> Result<&str, RegistryError> {
    let name = name.strip_prefix(":.:").unwrap_or(name);
    let reason = match name {
        "" => "a subject needs a name".to_owned(),
        _ if name.len() > NAME_BYTES => format!("the name of a subject may have {NAME_BYTES} bytes"),
        _ if name.contains(char::is_control) => {
            "the name of a subject cannot have control characters".to_owned()
        }
        _ => return Ok(name),
    };
    Err(Code::INVALID_SUBJECT.because(reason))
}

impl Image {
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

    pub(super) fn require_writable(&self, subject: Option<&str>) -> Result<Mode, RegistryError> {
        match self.mode(subject) {
            mode @ (Mode::ReadOnly | Mode::ReadOnlyOverride) => {
                let scope = subject.map_or("the registry".to_owned(), |it| format!("subject '{it}'"));
                Err(Code::NOT_PERMITTED.because(format!("{scope} is in {} mode", mode.name())))
            }
            mode => Ok(mode),
        }
    }

    pub(super) fn tombstones(&self, key: &Key) -> Vec<Record> {
        let spellings = self.spellings.get(key).into_iter().flatten().cloned();
        spellings.chain([key.to_bytes()]).map(|key| Record { key, value: None }).collect()
    }

    fn require_room_for_settings(&self, subject: Option<&str>) -> Result<(), RegistryError> {
        // The settings of the whole registry can always be changed.
        subject.map_or(Ok(()), |_| self.require_room(0))?;
        if self.configs.len() + self.modes.len() >= MAX_SETTINGS {
            return Err(Code::NOT_PERMITTED
                .because(format!("the registry has {MAX_SETTINGS} configs and modes, which is its limit")));
        }
        Ok(())
    }

    fn configure(&self, subject: Option<&str>, config: Option<&str>) -> Result<Vec<Record>, RegistryError> {
        self.require_writable(subject)?;
        let (key, own) = (Key::new(KeyType::Config, subject), self.own_config(subject));
        let Some(config) = config else { return Ok(own.map(|_| self.tombstones(&key)).unwrap_or_default()) };
        own.map_or_else(|| self.require_room_for_settings(subject), |_| Ok(()))?;
        let mut fields =
            Config(serde_json::from_str(config).unwrap_or_default()).over(own.cloned().unwrap_or_default()).0;
        fields.insert("subject".to_owned(), subject.into());
        Ok(vec![key.with(&fields)])
    }

    fn set_mode(
        &self,
        subject: Option<&str>,
        mode: Option<Mode>,
        is_forced: bool,
    ) -> Result<Vec<Record>, RegistryError> {
        let (key, own) = (Key::new(KeyType::Mode, subject), self.own_mode(subject));
        let Some(mode) = mode else { return Ok(own.map(|_| self.tombstones(&key)).unwrap_or_default()) };
        own.map_or_else(|| self.require_room_for_settings(subject), |_| Ok(()))?;
        let in_use = match subject {
            Some(subject) => self.versions(subject, false).next(),
            None => self.all_versions().find(|it| !it.is_deleted),
        };
        if mode == Mode::Import && self.mode(subject) != Mode::Import && !is_forced && in_use.is_some() {
            return Err(Code::NOT_PERMITTED.because("IMPORT mode needs force, because schemas exist already"));
        }
        Ok(vec![key.with(&json!({"subject": subject, "mode": mode.name()}))])
    }

    pub(super) fn next_id(&self, skipped: i32) -> Result<i32, RegistryError> {
        let next = self.highest_id.max(self.used_ids).checked_add(1 + skipped);
        next.ok_or_else(|| Code::NOT_PERMITTED.because("all schema IDs are used"))
    }

    /// Gives each version that is in conflict a new ID. Otherwise compaction could make it the first with its ID.
    fn adopt(&self) -> Result<Vec<Record>, RegistryError> {
        self.next_id(SKIPPED_IDS + self.conflicts.len() as i32)?;
        let id = self.next_id(SKIPPED_IDS)? - 1;
        let mut records = vec![UsedId { id, guid: None, fingerprint: None }.record()];
        for (value, id) in self.conflicts.values().zip(id + 1..) {
            records.extend(self.tombstones(&Key::of_version(&value.subject, value.version)));
            records.push(SchemaValue { id, guid: None, ..value.clone() }.record());
        }
        Ok(records)
    }
}
