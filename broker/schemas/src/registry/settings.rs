//! The compatibility settings and the mode, of a subject or of the whole registry.

use serde_json::{Map, Value};

use super::{Code, RegistryError};
use crate::{Level, Policy};

const LEVEL: &str = "compatibilityLevel";
const POLICY: &str = "compatibilityPolicy";
const GROUP: &str = "compatibilityGroup";

/// The fields as the API returns them. Those that another registry stored are kept, even if they have no effect here.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Config(pub Map<String, Value>);

impl Config {
    pub(super) fn stored(mut fields: Map<String, Value>) -> Self {
        fields.retain(|name, value| !value.is_null() && !["subject", "offset", "ts"].contains(&&**name));
        Self(fields)
    }

    /// Reads the body of an update.
    pub fn requested(fields: Map<String, Value>) -> Result<Self, RegistryError> {
        let mut config = Map::new();
        for (name, value) in fields.into_iter().filter(|it| !it.1.is_null() && it.1 != "") {
            let word = value.as_str().unwrap_or_default().to_ascii_uppercase();
            let invalid = |expected: &str| {
                Code::INVALID_CONFIG
                    .because(format!("{name:.100} {:.100} is invalid: {expected}", value.to_string()))
            };
            match name.as_str() {
                "compatibility" | LEVEL if Level::named(&word).is_some() => {
                    config.insert(LEVEL.into(), word.into())
                }
                "compatibility" | LEVEL => {
                    return Err(invalid(&format!("use {}", Level::ALL.map(|it| it.name).join(", "))));
                }
                POLICY if ["STRICT", "LENIENT"].contains(&&*word) => config.insert(name, word.into()),
                POLICY => return Err(invalid("use STRICT or LENIENT")),
                GROUP if (1..1000).contains(&word.len()) => config.insert(name, value),
                "normalize" | "validateFields" | "validateNewSchemas" | "validateRules"
                    if value.is_boolean() =>
                {
                    config.insert(name, value)
                }
                _ => {
                    return Err(invalid(&format!(
                        "the settings are compatibility, {POLICY}, {GROUP} and normalize"
                    )));
                }
            };
        }
        Ok(Self(config))
    }

    pub(super) fn of_level(level: Level) -> Self {
        let mut fields = Map::new();
        fields.insert(LEVEL.to_owned(), level.name.into());
        Self(fields)
    }

    /// These settings, with `base` for those that are not set.
    pub(super) fn over(&self, mut base: Self) -> Self {
        base.0.extend(self.0.clone());
        base
    }

    fn text(&self, name: &str) -> Option<&str> {
        self.0.get(name)?.as_str()
    }

    pub fn level(&self) -> Level {
        self.text(LEVEL).and_then(Level::named).unwrap_or(Level::DEFAULT)
    }

    pub(super) fn policy(&self) -> Policy {
        if self.text(POLICY) == Some("LENIENT") { Policy::Lenient } else { Policy::Strict }
    }

    /// The property of a schema's metadata that separates versions which need not be compatible.
    pub(super) fn group(&self) -> Option<&str> {
        self.text(GROUP)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum Mode {
    ReadWrite,
    ReadOnly,
    /// As the global mode, this one also applies to subjects that have their own.
    ReadOnlyOverride,
    Import,
}

impl Mode {
    pub fn name(self) -> &'static str {
        match self {
            Self::ReadWrite => "READWRITE",
            Self::ReadOnly => "READONLY",
            Self::ReadOnlyOverride => "READONLY_OVERRIDE",
            Self::Import => "IMPORT",
        }
    }

    pub fn named(name: &str) -> Result<Self, RegistryError> {
        let all = [Self::ReadWrite, Self::ReadOnly, Self::ReadOnlyOverride, Self::Import];
        all.into_iter().find(|it| it.name().eq_ignore_ascii_case(name)).ok_or_else(|| {
            Code::INVALID_MODE
                .because(format!("the mode '{name:.100}' is invalid: use {}", all.map(Self::name).join(", ")))
        })
    }
}
