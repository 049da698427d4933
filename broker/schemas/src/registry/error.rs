//! The errors of the registry's API.

use serde::{Deserialize, Serialize};

/// An error code of the API. The first three digits are the HTTP status.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Code(pub u32);

impl Code {
    pub const SUBJECT_NOT_FOUND: Self = Self(40401);
    pub const VERSION_NOT_FOUND: Self = Self(40402);
    pub const SCHEMA_NOT_FOUND: Self = Self(40403);
    pub const SUBJECT_SOFT_DELETED: Self = Self(40404);
    pub const SUBJECT_NOT_SOFT_DELETED: Self = Self(40405);
    pub const VERSION_SOFT_DELETED: Self = Self(40406);
    pub const VERSION_NOT_SOFT_DELETED: Self = Self(40407);
    pub const CONFIG_NOT_FOUND: Self = Self(40408);
    pub const MODE_NOT_FOUND: Self = Self(40409);
    pub const INCOMPATIBLE: Self = Self(409);
    pub const INVALID_SCHEMA: Self = Self(42201);
    pub const INVALID_VERSION: Self = Self(42202);
    pub const INVALID_CONFIG: Self = Self(42203);
    pub const INVALID_MODE: Self = Self(42204);
    pub const NOT_PERMITTED: Self = Self(42205);
    pub const REFERENCED: Self = Self(42206);
    pub const INVALID_SUBJECT: Self = Self(42208);
    pub const TOO_LARGE: Self = Self(42209);

    pub fn status(self) -> u16 {
        let Self(code) = self;
        let status = if code < 1000 { code } else { code / 100 };
        status as u16
    }

    /// Creates an error with this code.
    pub fn because(self, message: impl Into<String>) -> RegistryError {
        RegistryError { code: self, message: message.into(), lacks_memory: false }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegistryError {
    pub code: Code,
    pub message: String,
    /// Whether the registry, or a topic's share of it, is full. It is not sent to other nodes.
    #[serde(skip)]
    pub lacks_memory: bool,
}
