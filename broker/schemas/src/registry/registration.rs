//! Registers, looks up and checks schemas.

mod spelling;

use std::{sync::Arc, time::Duration};

pub use self::spelling::Spelling;
use super::{
    Attachment, Code, Decision, Entry, Image, Mode, NewSchema, Outcome, RegistryError, SchemaValue, Version,
    Wanted, capacity::memory_of_version, record::guid_of,
};
use crate::{
    Format, Problem, Schema, Source, Stopwatch,
    compatibility::MAX_PROBLEMS,
    limits::{NAME_BYTES, REFERENCES, SCHEMA_BYTES},
    schema::INDEXED_PREFIX,
    source::without_bom,
    tree,
    wire::SchemaKey,
};

/// The size of a schema's metadata and rules.
const EXTRA_BYTES: usize = 64 << 10;
/// For comparing a schema with all versions of its subject.
const TIME_LIMIT: Duration = Duration::from_secs(5);

/// A schema from a request, as it would be stored.
struct Candidate {
    source: Source,
    /// `None` if a forced import cannot be parsed.
    schema: Option<Schema>,
    fingerprint: Option<String>,
    metadata: Option<Attachment>,
    rule_set: Option<Attachment>,
    /// Whether the request has metadata and rules. Empty ones stand for none, but are not inherited.
    is_given: [bool; 2],
}

/// A fingerprint has numbers only as doubles, but a JSON Schema validates with all their digits.
fn long_numbers(source: &Source) -> Option<Vec<tree::Number>> {
    let text = (source.format == Format::Json).then(|| without_bom(&source.text))?;
    Some(tree::parse(text).ok()?.long_numbers())
}

impl Candidate {
    /// Metadata and rules that the request leaves out match any.
    fn has_attachments_of(&self, entry: &Entry) -> bool {
        (!self.is_given[0] || self.metadata == entry.metadata)
            && (!self.is_given[1] || self.rule_set == entry.rule_set)
    }

    /// Whether a stored fingerprint was computed in the same way as this schema's.
    fn is_comparable(&self, stored: &str) -> bool {
        stored.starts_with(INDEXED_PREFIX)
            || !self.fingerprint.as_ref().is_some_and(|it| it.starts_with(INDEXED_PREFIX))
    }
}

fn invalid(format: Format, reason: &str) -> RegistryError {
    Code::INVALID_SCHEMA.because(format!("Invalid {} schema: {reason}", format.name()))
}

impl Image {
    fn candidate(&self, new: &NewSchema, is_forced: bool) -> Result<Candidate, RegistryError> {
        let extras = [&new.metadata, &new.rule_set];
        if new.text.len() > SCHEMA_BYTES || extras.into_iter().flatten().any(|it| it.len() > EXTRA_BYTES) {
            let reason = format!(
                "a schema may have {} MiB, and its metadata and rules {} KiB each",
                SCHEMA_BYTES >> 20,
                EXTRA_BYTES >> 10
            );
            return Err(Code::TOO_LARGE.because(reason));
        }
        if new.references.len() > REFERENCES || new.references.iter().any(|it| it.name.len() > NAME_BYTES) {
            return Err(invalid(
                new.format,
                &format!("it may have {REFERENCES} references, with names of up to {NAME_BYTES} bytes"),
            ));
        }
        let mut source =
            Source { format: new.format, text: new.text.clone(), references: new.references.clone() };
        for reference in &mut source.references {
            let wanted =
                if reference.version == -1 { Wanted::Latest } else { Wanted::Number(reference.version) };
            let found = self.version(&reference.subject, wanted, wanted != Wanted::Latest);
            reference.version =
                found.map_err(|_| invalid(new.format, &format!("{reference} does not exist")))?.number;
        }
        let schema = match self.parse_new(source.clone()) {
            Err(_) if is_forced => None,
            parsed => Some(parsed.map_err(|reason| invalid(new.format, &reason))?),
        };
        source.text = schema.as_ref().map_or(source.text, Schema::stored_text);
        if source.text.len() > 4 * SCHEMA_BYTES {
            return Err(Code::TOO_LARGE
                .because(format!("the descriptor has more than {} MiB as text", (4 * SCHEMA_BYTES) >> 20)));
        }
        let attachment = |name: &str, json: &Option<String>| {
            let parsed = json.as_deref().map_or(Ok(None), Attachment::requested);
            parsed.map_err(|reason| Code::INVALID_SCHEMA.because(format!("Invalid {name}: {reason}")))
        };
        let metadata = attachment("metadata", &new.metadata)?;
        let rule_set = attachment("ruleSet", &new.rule_set)?;
        Ok(Candidate {
            fingerprint: schema.as_ref().map(Schema::fingerprint),
            source,
            schema,
            metadata,
            rule_set,
            is_given: extras.map(Option::is_some),
        })
    }

    /// An entry's fingerprint, for comparing with the candidate's. A request compares all versions, so each is parsed at most once.
    fn fingerprint_of<'a>(&self, entry: &'a Entry, candidate: &Candidate) -> Option<&'a str> {
        let stored = entry.fingerprint.as_deref().filter(|it| candidate.is_comparable(it));
        if stored.is_none() && entry.computed_fingerprint.get().is_none() {
            _ = entry.computed_fingerprint.set(self.parse(entry).ok()?.fingerprint().into());
        }
        stored.or(entry.computed_fingerprint.get().map(|it| &**it))
    }

    fn matches(&self, candidate: &Candidate, entry: &Entry) -> bool {
        candidate.has_attachments_of(entry)
            && (candidate.source == *entry.source
                || candidate.fingerprint.is_some()
                    && candidate.fingerprint.as_deref() == self.fingerprint_of(entry, candidate)
                    && long_numbers(&candidate.source) == long_numbers(&entry.source))
    }

    pub fn look_up(
        &self,
        subject: &str,
        new: &NewSchema,
        with_deleted: bool,
    ) -> Result<&Version, RegistryError> {
        self.require_subject(subject, with_deleted)?;
        let candidate = self.candidate(new, true)?;
        let found = self.versions(subject, with_deleted).rfind(|it| self.matches(&candidate, &it.entry));
        if found.is_none() && candidate.schema.is_none() {
            self.candidate(new, false)?;
        }
        found.ok_or_else(|| {
            Code::SCHEMA_NOT_FOUND.because(format!("Schema not found in subject '{subject}'."))
        })
    }

    /// The problems that `new` has with one version, or with those that the subject's level names.
    pub fn check(
        &self,
        subject: &str,
        new: &NewSchema,
        with: Option<Wanted>,
    ) -> Result<Vec<String>, RegistryError> {
        let candidate = self.candidate(new, false)?;
        let only = match with {
            // Every schema is compatible with an empty subject.
            Some(Wanted::Latest) => self.versions(subject, false).next_back(),
            Some(number) => Some(
                self.version(subject, number, false)
                    .map_err(|it| Code::VERSION_NOT_FOUND.because(it.message))?,
            ),
            None => None,
        };
        Ok(self.problems(subject, &candidate, only))
    }

    fn problems(&self, subject: &str, candidate: &Candidate, only: Option<&Version>) -> Vec<String> {
        let config = self.config(Some(subject));
        let started = Stopwatch::start();
        let mut found = Vec::new();
        let level = config.level();
        let Some(new) = &candidate.schema else { return found };
        if !level.is_backward && !level.is_forward {
            return found;
        }
        let group = |metadata: &Option<Attachment>| {
            let name = config.group()?;
            metadata.as_ref()?.properties().get(name).cloned()
        };
        let own_group = group(&candidate.metadata);
        let earlier = self.versions(subject, false).rev().filter(|it| match only {
            Some(only) => it.number == only.number,
            None => own_group.is_none() || own_group == group(&it.entry.metadata),
        });
        for version in earlier.take(if level.is_transitive { usize::MAX } else { 1 }) {
            let number = version.number;
            if found.len() >= MAX_PROBLEMS || started.elapsed() > TIME_LIMIT {
                found.extend(
                    found.is_empty().then(|| format!("version {number}: {}", Problem::too_complex())),
                );
                break;
            }
            let old = match self.parse(&version.entry) {
                Ok(old) => old,
                Err(reason) => {
                    found.push(format!(
                        "version {number}: {reason}; delete that version, or use the level NONE"
                    ));
                    continue;
                }
            };
            let directions =
                [(level.is_backward, new, &*old, "writer"), (level.is_forward, &*old, new, "reader")];
            for (_, reader, writer, role) in directions.into_iter().filter(|it| it.0) {
                found.extend(
                    reader
                        .problems_reading(writer, config.policy())
                        .iter()
                        .map(|it| format!("with version {number} as the {role}: {it}")),
                );
            }
        }
        found
    }

    pub(super) fn register(&self, subject: &str, new: &NewSchema) -> Result<Decision, RegistryError> {
        let is_import = self.mode(Some(subject)) == Mode::Import;
        let mut candidate = self.candidate(new, true)?;
        let is_wanted = |it: &&Version| {
            new.id.is_none_or(|id| id == it.entry.id) && new.version.is_none_or(|number| number == it.number)
        };
        let mut existing = self.versions(subject, is_import && new.version.is_some()).filter(is_wanted);
        // Serializers register on every start, so this succeeds in any mode.
        if let Some(it) = existing.rfind(|it| self.matches(&candidate, &it.entry)) {
            return Ok(Decision {
                records: Vec::new(),
                outcome: Outcome::Registered { id: it.entry.id, version: it.number },
            });
        }
        if !is_import
            && new.id.is_none()
            && let Some(spelling) = self.spelling(&candidate, self.versions(subject, false).filter(is_wanted))
        {
            return self.register_spelling(spelling, new, candidate);
        }
        if candidate.schema.is_none() && !(is_import && new.is_forced) {
            self.candidate(new, false)?;
        }
        self.require_writable(Some(subject))?;
        if super::is_in_context(subject) {
            return Err(Code::INVALID_SUBJECT
                .because(format!("'{subject}' names a context, and only the default context exists")));
        }
        let version = new.version.map_or_else(|| self.next_version(subject), Ok)?;
        let known = match (is_import, new.id) {
            (true, Some(id)) => self.check_import(subject, version, id, new, &candidate)?,
            (false, None) if version == self.next_version(subject)? => {
                self.check_next(subject, &mut candidate)?
            }
            (true, None) => {
                return Err(Code::NOT_PERMITTED
                    .because(format!("subject '{subject}' is in IMPORT mode, so a schema needs an id")));
            }
            (false, _) => {
                return Err(Code::NOT_PERMITTED.because(format!(
                    "subject '{subject}' is not in IMPORT mode, so the registry chooses the id and version"
                )));
            }
        };
        let value = self.new_version(subject, version, new, candidate, known)?;
        Ok(Decision { outcome: Outcome::Registered { id: value.id, version }, records: vec![value.record()] })
    }

    fn next_version(&self, subject: &str) -> Result<i32, RegistryError> {
        let next = self.versions(subject, true).next_back().map_or(Some(1), |it| it.number.checked_add(1));
        next.ok_or_else(|| Code::NOT_PERMITTED.because("all version numbers are used"))
    }

    /// `known` is the entry that has this schema already.
    fn new_version(
        &self,
        subject: &str,
        version: i32,
        new: &NewSchema,
        candidate: Candidate,
        known: Option<Arc<Entry>>,
    ) -> Result<SchemaValue, RegistryError> {
        let is_import = self.mode(Some(subject)) == Mode::Import;
        let Candidate { source, fingerprint, metadata, rule_set, .. } = candidate;
        let bytes = memory_of_version(subject, &source, [&metadata, &rule_set]);
        self.require_room(bytes)?;
        if !is_import {
            self.require_room_in_topic(subject, bytes)?;
        }
        Ok(match known {
            Some(entry) => {
                Version { subject: subject.into(), number: version, entry, is_deleted: false }.value()
            }
            None => {
                let guid = match new.guid {
                    Some(guid) if is_import => guid,
                    _ => guid_of(&source, [&metadata, &rule_set]),
                };
                let is_guid_usable = self.entries(SchemaKey::Guid(guid)).all(|entry| {
                    *entry.source == source || entry.fingerprint == fingerprint && fingerprint.is_some()
                });
                // One text can be a schema in two formats, and MD5 has collisions.
                let guid = if is_guid_usable { guid } else { uuid::Uuid::new_v4() };
                let (id, Source { format, text, references }) =
                    (new.id.map_or_else(|| self.next_id(0), Ok)?, source);
                let subject = subject.to_owned();
                SchemaValue {
                    subject,
                    version,
                    id,
                    guid: Some(guid),
                    schema_type: format,
                    references,
                    metadata,
                    rule_set,
                    schema: text,
                    deleted: false,
                    fingerprint,
                }
            }
        })
    }

    /// Checks the next version of a subject. Returns the entry that has this schema already.
    fn check_next(
        &self,
        subject: &str,
        candidate: &mut Candidate,
    ) -> Result<Option<Arc<Entry>>, RegistryError> {
        let references = &candidate.source.references;
        if let Some(deleted) =
            references.iter().find(|it| self.stored(&it.subject, it.version).is_some_and(|it| it.is_deleted))
        {
            return Err(invalid(candidate.source.format, &format!("{deleted} is deleted")));
        }
        if let Some(latest) = self.versions(subject, false).next_back() {
            let [is_metadata_given, is_rule_set_given] = candidate.is_given;
            if candidate.metadata.is_none() && !is_metadata_given {
                candidate.metadata = latest.entry.metadata.clone();
            }
            if candidate.rule_set.is_none() && !is_rule_set_given {
                candidate.rule_set = latest.entry.rule_set.clone();
            }
        }
        let problems = self.problems(subject, candidate, None);
        if !problems.is_empty() {
            let level = self.config(Some(subject)).level().name;
            return Err(Code::INCOMPATIBLE.because(format!(
                "Schema being registered is incompatible with an earlier schema for subject '{subject}' ({level}): {}",
                problems.join("\n")
            )));
        }
        Ok(self.known_entry(subject, candidate))
    }

    fn known_entry(&self, subject: &str, candidate: &Candidate) -> Option<Arc<Entry>> {
        let guid = guid_of(&candidate.source, [&candidate.metadata, &candidate.rule_set]);
        let mut similar = (self.versions(subject, true).map(|it| &it.entry))
            .chain(candidate.fingerprint.iter().flat_map(|it| self.with_fingerprint(it)))
            .chain(self.entries(SchemaKey::Guid(guid)));
        similar
            .find(|it| {
                it.metadata == candidate.metadata
                    && it.rule_set == candidate.rule_set
                    && self.matches(candidate, it)
            })
            .cloned()
    }

    /// Returns the entry that has the ID already.
    fn check_import(
        &self,
        subject: &str,
        version: i32,
        id: i32,
        new: &NewSchema,
        candidate: &Candidate,
    ) -> Result<Option<Arc<Entry>>, RegistryError> {
        let known = self.entries(SchemaKey::Id(id)).next();
        let was_this = |(guid, fingerprint): &(uuid::Uuid, Option<String>)| match fingerprint {
            Some(stored) if candidate.is_comparable(stored) => *fingerprint == candidate.fingerprint,
            _ => {
                new.guid == Some(*guid)
                    || *guid == guid_of(&candidate.source, [&candidate.metadata, &candidate.rule_set])
            }
        };
        let reason = if let Some(taken) = self.stored(subject, version) {
            format!(
                "version {version} of subject '{subject}' is already schema {}, which differs",
                taken.entry.id
            )
        } else if known.is_some_and(|it| !self.matches(candidate, it)) {
            format!("the id {id} belongs to a different schema")
        } else if known.is_none() && self.retired.get(&id).is_some_and(|it| !was_this(it)) {
            format!("the id {id} belonged to a different schema, and records may still carry it")
        } else {
            return Ok(known.cloned());
        };
        Err(Code::NOT_PERMITTED.because(reason))
    }
}
