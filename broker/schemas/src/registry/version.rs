//! The versions of a subject, and the schemas that they have.

use std::{
    str::FromStr,
    sync::{Arc, OnceLock},
};

use uuid::Uuid;

use super::{Attachment, Code, RegistryError, SchemaValue};
use crate::Source;

/// The schema that an ID stands for. Several versions can share one.
pub struct Entry {
    pub id: i32,
    pub guid: Uuid,
    pub source: Arc<Source>,
    pub metadata: Option<Attachment>,
    pub rule_set: Option<Attachment>,
    /// The stored hash of the schema, which ignores its layout. Other registries store none.
    pub(super) fingerprint: Option<String>,
    /// Takes the place of a stored fingerprint that is missing, or that an older release computed differently.
    pub(super) computed_fingerprint: OnceLock<Box<str>>,
}

#[derive(Clone)]
pub struct Version {
    pub subject: Arc<str>,
    pub number: i32,
    pub entry: Arc<Entry>,
    /// Whether the version is soft-deleted.
    pub is_deleted: bool,
}

impl Version {
    /// The version as a record holds it.
    pub fn value(&self) -> SchemaValue {
        let Entry { id, guid, source, metadata, rule_set, fingerprint, .. } = &*self.entry;
        SchemaValue {
            subject: self.subject.to_string(),
            version: self.number,
            id: *id,
            guid: Some(*guid),
            schema_type: source.format,
            references: source.references.clone(),
            metadata: metadata.clone(),
            rule_set: rule_set.clone(),
            schema: source.text.clone(),
            deleted: self.is_deleted,
            fingerprint: fingerprint.clone(),
        }
    }
}

/// The version that a request asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wanted {
    Latest,
    Number(i32),
}

impl FromStr for Wanted {
    type Err = RegistryError;

    fn from_str(text: &str) -> Result<Self, RegistryError> {
        if text == "-1" || text.eq_ignore_ascii_case("latest") {
            return Ok(Self::Latest);
        }

        match text.parse::<i32>() {
            Ok(number @ 1..) => Ok(Self::Number(number)),
            _ => {
                let reason = format!("the version '{text:.40}' is neither a number from 1 nor 'latest'");
                Err(Code::INVALID_VERSION.because(reason))
            }
        }
    }
}
