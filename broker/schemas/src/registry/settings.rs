//! The compatibility settings and the mode, of a subject or of the whole registry.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::{Code, RegistryError};
use crate::{Level, Policy};

const LEVEL: &str = "compatibilityLevel";
const POLICY: &str = "compatibilityPolicy";
const GROUP: &str = "compatibilityGroup";
const MAX_GROUP_BYTES: usize = 999;

/// The fields of a config, as the API returns them.
///
/// Those that another registry stored are kept, even if they have no effect here.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Config(pub Map<String, Value>);

impl Config {
    /// Checks the body of an update. Fields that are null or empty are ignored.
    pub fn requested(fields: Map<String, Value>) -> Result<Self, RegistryError> {
        let mut config = Map::new();
        for (name, value) in fields {
            if value.is_null() || value == "" {
                continue;
            }

            let checked = check_field(&name, &value).map_err(|advice| {
                Code::INVALID_CONFIG
                    .because(format!("{name:.100} {:.100} is invalid: {advice}", value.to_string()))
            })?;
            let name = if name == "compatibility" { LEVEL.to_owned() } else { name };
            config.insert(name, checked);
        }
        Ok(Self(config))
    }

    pub fn level(&self) -> Level {
        self.text(LEVEL).and_then(Level::named).unwrap_or(Level::DEFAULT)
    }

    /// Takes the value of a record, without the fields that describe the record itself.
    pub(super) fn stored(mut fields: Map<String, Value>) -> Self {
        fields
            .retain(|name, value| !value.is_null() && !matches!(name.as_str(), "subject" | "offset" | "ts"));
        Self(fields)
    }

    pub(super) fn of_level(level: Level) -> Self {
        let mut fields = Map::new();
        fields.insert(LEVEL.to_owned(), level.name.into());
        Self(fields)
    }

    /// These settings, with those of `base` where they are not set.
    pub(super) fn over(&self, mut base: Self) -> Self {
        base.0.extend(self.0.clone());
        base
    }

    pub(super) fn policy(&self) -> Policy {
        if self.text(POLICY) == Some("LENIENT") { Policy::Lenient } else { Policy::Strict }
    }

    /// The name of a property in a schema's metadata. Versions that differ in its value need not be compatible.
    pub(super) fn group_property(&self) -> Option<&str> {
        self.text(GROUP)
    }

    fn text(&self, name: &str) -> Option<&str> {
        self.0.get(name)?.as_str()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Mode {
    ReadWrite,
    ReadOnly,
    /// As the global mode, this one also applies to subjects that have their own.
    ReadOnlyOverride,
    /// Requests choose the IDs and the version numbers, and compatibility is not checked.
    Import,
}

impl Mode {
    const ALL: [Self; 4] = [Self::ReadWrite, Self::ReadOnly, Self::ReadOnlyOverride, Self::Import];

    pub fn name(self) -> &'static str {
        match self {
            Self::ReadWrite => "READWRITE",
            Self::ReadOnly => "READONLY",
            Self::ReadOnlyOverride => "READONLY_OVERRIDE",
            Self::Import => "IMPORT",
        }
    }

    pub fn named(name: &str) -> Result<Self, RegistryError> {
        let found = Self::ALL.into_iter().find(|mode| mode.name().eq_ignore_ascii_case(name));
        found.ok_or_else(|| {
            let names = Self::ALL.map(Self::name).join(", ");
            Code::INVALID_MODE.because(format!("the mode '{name:.100}' is invalid: use {names}"))
        })
    }
}

/// Returns the value to store for a field of an update, or else advice for the error message.
fn check_field(name: &str, value: &Value) -> Result<Value, String> {
    let upper_case = value.as_str().unwrap_or_default().to_ascii_uppercase();

    match name {
        "compatibility" | LEVEL if Level::named(&upper_case).is_some() => Ok(upper_case.into()),
        "compatibility" | LEVEL => Err(format!("use {}", Level::ALL.map(|level| level.name).join(", "))),
        POLICY if matches!(upper_case.as_str(), "STRICT" | "LENIENT") => Ok(upper_case.into()),
        POLICY => Err("use STRICT or LENIENT".to_owned()),
        GROUP if (1..=MAX_GROUP_BYTES).contains(&upper_case.len()) => Ok(value.clone()),
        "normalize" | "validateFields" | "validateNewSchemas" | "validateRules" if value.is_boolean() => {
            Ok(value.clone())
        }
        _ => Err(format!("the settings are compatibility, {POLICY}, {GROUP} and normalize")),
    }
}
