//! Sets of JSON types, such as the keyword `type` allows.

use std::ops::{BitAnd, BitAndAssign, BitOr};

use crate::tree::Value;

/// A set with one bit for each type. A number is either an `INTEGER` or a `FRACTION`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Types(u8);

impl Types {
    pub(super) const NONE: Self = Self(0);
    pub(super) const NULL: Self = Self(1);
    pub(super) const BOOLEAN: Self = Self(2);
    pub(super) const OBJECT: Self = Self(4);
    pub(super) const ARRAY: Self = Self(8);
    pub(super) const STRING: Self = Self(16);
    pub(super) const INTEGER: Self = Self(32);
    pub(super) const FRACTION: Self = Self(64);
    pub(super) const NUMBER: Self = Self(Self::INTEGER.0 | Self::FRACTION.0);
    pub(super) const ANY: Self = Self(127);

    const NAMES: [(&'static str, Self); 7] = [
        ("null", Self::NULL),
        ("boolean", Self::BOOLEAN),
        ("object", Self::OBJECT),
        ("array", Self::ARRAY),
        ("string", Self::STRING),
        ("number", Self::NUMBER),
        ("integer", Self::INTEGER),
    ];

    pub(super) fn of(value: &Value) -> Self {
        match value {
            Value::Null => Self::NULL,
            Value::Bool(_) => Self::BOOLEAN,
            Value::Object(_) => Self::OBJECT,
            Value::Array(_) => Self::ARRAY,
            Value::String(_) => Self::STRING,
            Value::Number(number) if number.is_integer() => Self::INTEGER,
            Value::Number(_) => Self::FRACTION,
        }
    }

    pub(super) fn named(wanted: &str) -> Option<Self> {
        Self::NAMES.into_iter().find(|(name, _)| *name == wanted).map(|(_, types)| types)
    }

    pub(super) fn is_empty(self) -> bool {
        self.0 == 0
    }

    pub(super) fn intersects(self, other: Self) -> bool {
        self.0 & other.0 != 0
    }

    pub(super) fn without(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }

    /// Lists the types for a message, as in "string or integer".
    pub(super) fn describe(self) -> String {
        let mut names = Vec::new();
        let mut unlisted = self;
        for (name, types) in Self::NAMES {
            // Integers without fractions are listed as "integer".
            let deciding = if types == Self::NUMBER { Self::FRACTION } else { types };
            if unlisted.intersects(deciding) {
                names.push(name);
                unlisted = unlisted.without(types);
            }
        }

        if names.is_empty() { "nothing".to_owned() } else { names.join(" or ") }
    }
}

impl BitOr for Types {
    type Output = Self;

    fn bitor(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }
}

impl BitAnd for Types {
    type Output = Self;

    fn bitand(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }
}

impl BitAndAssign for Types {
    fn bitand_assign(&mut self, other: Self) {
        self.0 &= other.0;
    }
}
