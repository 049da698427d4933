//! Prepares the schema of a request for storing, and compares it with the schemas that are stored.
//!
//! A *fingerprint* is a hash of a schema that ignores its layout. The *attachments* are a version's metadata and rules.

use uuid::Uuid;

use crate::{
    Format, Schema, Source,
    limits::{NAME_BYTES, REFERENCES, SCHEMA_BYTES},
    registry::{Attachment, Code, Entry, Image, NewSchema, RegistryError, Wanted, record::guid_of},
    schema::INDEXED_PREFIX,
    source::without_bom,
    tree::{self, Number},
};

/// The size of a schema's metadata, and of its rules.
const MAX_ATTACHMENT_BYTES: usize = 64 << 10;
/// A Protobuf descriptor grows when it is printed as text.
const MAX_STORED_TEXT_BYTES: usize = 4 * SCHEMA_BYTES;
/// The version by which a reference asks for the latest one.
const LATEST_VERSION: i32 = -1;

/// What `Image::candidate` does with a schema that cannot be parsed.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Unparsable {
    Reject,
    Allow,
}

/// A schema from a request, as it would be stored.
pub(super) struct Candidate {
    pub(super) source: Source,
    /// This and the fingerprint are `None` if the schema cannot be parsed.
    pub(super) schema: Option<Schema>,
    pub(super) fingerprint: Option<String>,
    pub(super) metadata: Option<Attachment>,
    pub(super) rule_set: Option<Attachment>,
    /// Whether the request has these fields. An empty attachment is stored as none, but it prevents inheriting one.
    is_metadata_given: bool,
    is_rule_set_given: bool,
}

impl Candidate {
    pub(super) fn attachments(&self) -> [&Option<Attachment>; 2] {
        [&self.metadata, &self.rule_set]
    }

    pub(super) fn derived_guid(&self) -> Uuid {
        guid_of(&self.source, self.attachments())
    }

    /// Takes the attachments that the request leaves out from the subject's latest version.
    pub(super) fn inherit_attachments(&mut self, latest: &Entry) {
        if !self.is_metadata_given {
            self.metadata = latest.metadata.clone();
        }
        if !self.is_rule_set_given {
            self.rule_set = latest.rule_set.clone();
        }
    }

    /// Whether `entry` has the same attachments. One that the request leaves out matches any.
    pub(super) fn has_attachments_of(&self, entry: &Entry) -> bool {
        (!self.is_metadata_given || self.metadata == entry.metadata)
            && (!self.is_rule_set_given || self.rule_set == entry.rule_set)
    }

    /// Whether a stored fingerprint was computed in the same way as this schema's. It was not if only this one covers
    /// Protobuf's message indexes, which older releases left out.
    pub(super) fn is_comparable(&self, stored: &str) -> bool {
        let is_indexed = self.fingerprint.as_ref().is_some_and(|own| own.starts_with(INDEXED_PREFIX));
        !is_indexed || stored.starts_with(INDEXED_PREFIX)
    }
}

impl Image {
    /// Checks the sizes of a request's schema, resolves its references, and parses it.
    pub(super) fn candidate(
        &self,
        new: &NewSchema,
        unparsable: Unparsable,
    ) -> Result<Candidate, RegistryError> {
        check_sizes(new)?;
        let mut source = self.source_with_resolved_references(new)?;

        let schema = match self.parse_new(source.clone()) {
            Ok(schema) => Some(schema),
            Err(_) if unparsable == Unparsable::Allow => None,
            Err(reason) => return Err(invalid_schema(new.format, &reason)),
        };
        if let Some(schema) = &schema {
            source.text = schema.stored_text();
        }
        if source.text.len() > MAX_STORED_TEXT_BYTES {
            let reason = format!("the descriptor has more than {} MiB as text", MAX_STORED_TEXT_BYTES >> 20);
            return Err(Code::TOO_LARGE.because(reason));
        }

        let metadata = parse_attachment("metadata", new.metadata.as_deref())?;
        let rule_set = parse_attachment("ruleSet", new.rule_set.as_deref())?;
        Ok(Candidate {
            fingerprint: schema.as_ref().map(Schema::fingerprint),
            source,
            schema,
            metadata,
            rule_set,
            is_metadata_given: new.metadata.is_some(),
            is_rule_set_given: new.rule_set.is_some(),
        })
    }

    /// Fails if the candidate for `new` could not be parsed. It is parsed again, to get the error.
    pub(super) fn require_parsed(&self, candidate: &Candidate, new: &NewSchema) -> Result<(), RegistryError> {
        if candidate.schema.is_none() {
            self.candidate(new, Unparsable::Reject)?;
        }
        Ok(())
    }

    /// Whether `entry` has the candidate's schema, apart from its layout.
    pub(super) fn matches(&self, candidate: &Candidate, entry: &Entry) -> bool {
        if !candidate.has_attachments_of(entry) {
            return false;
        }
        if candidate.source == *entry.source {
            return true;
        }

        // A fingerprint has numbers only as doubles, but a JSON Schema validates with all their digits.
        let Some(fingerprint) = candidate.fingerprint.as_deref() else { return false };
        self.comparable_fingerprint(entry, candidate) == Some(fingerprint)
            && long_numbers(&candidate.source) == long_numbers(&entry.source)
    }

    /// An entry's fingerprint, in a form that can be compared with the candidate's.
    ///
    /// One that has to be computed is kept, because every request compares all versions of its subject.
    pub(super) fn comparable_fingerprint<'a>(
        &self,
        entry: &'a Entry,
        candidate: &Candidate,
    ) -> Option<&'a str> {
        if let Some(stored) = entry.fingerprint.as_deref()
            && candidate.is_comparable(stored)
        {
            return Some(stored);
        }

        if entry.computed_fingerprint.get().is_none() {
            let computed = self.parse(entry).ok()?.fingerprint();
            // Another thread may have set the same value meanwhile.
            _ = entry.computed_fingerprint.set(computed.into());
        }
        entry.computed_fingerprint.get().map(|computed| &**computed)
    }

    /// Copies the schema, with a number in place of each reference to the latest version.
    fn source_with_resolved_references(&self, new: &NewSchema) -> Result<Source, RegistryError> {
        let mut source =
            Source { format: new.format, text: new.text.clone(), references: new.references.clone() };

        for reference in &mut source.references {
            // Only a reference by number can find a soft-deleted version.
            let found = if reference.version == LATEST_VERSION {
                self.version(&reference.subject, Wanted::Latest, false)
            } else {
                self.version(&reference.subject, Wanted::Number(reference.version), true)
            };

            let Ok(version) = found else {
                return Err(invalid_schema(new.format, &format!("{reference} does not exist")));
            };
            reference.version = version.number;
        }
        Ok(source)
    }
}

pub(super) fn invalid_schema(format: Format, reason: &str) -> RegistryError {
    Code::INVALID_SCHEMA.because(format!("Invalid {} schema: {reason}", format.name()))
}

fn check_sizes(new: &NewSchema) -> Result<(), RegistryError> {
    let mut attachments = new.metadata.iter().chain(&new.rule_set);
    if new.text.len() > SCHEMA_BYTES || attachments.any(|json| json.len() > MAX_ATTACHMENT_BYTES) {
        return Err(Code::TOO_LARGE.because(format!(
            "a schema may have {} MiB, and its metadata and rules {} KiB each",
            SCHEMA_BYTES >> 20,
            MAX_ATTACHMENT_BYTES >> 10
        )));
    }

    if new.references.len() > REFERENCES
        || new.references.iter().any(|reference| reference.name.len() > NAME_BYTES)
    {
        let reason = format!("it may have {REFERENCES} references, with names of up to {NAME_BYTES} bytes");
        return Err(invalid_schema(new.format, &reason));
    }
    Ok(())
}

/// Parses the request's field `name`.
fn parse_attachment(name: &str, json: Option<&str>) -> Result<Option<Attachment>, RegistryError> {
    let Some(json) = json else { return Ok(None) };
    Attachment::requested(json)
        .map_err(|reason| Code::INVALID_SCHEMA.because(format!("Invalid {name}: {reason}")))
}

/// The numbers of a JSON Schema that a double would round. `None` for the other formats.
fn long_numbers(source: &Source) -> Option<Vec<Number>> {
    if source.format != Format::Json {
        return None;
    }
    Some(tree::parse(without_bom(&source.text)).ok()?.long_numbers())
}
