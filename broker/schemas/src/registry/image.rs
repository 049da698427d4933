//! The registry's state after some prefix of the schemas topic, and the queries on it.
//!
//! A clone of an image is cheap, and shares what has not changed since. `apply` has the code that changes an image.

mod apply;

use std::{ops::RangeInclusive, sync::Arc};

use bytes::Bytes;
use imbl::{OrdMap, OrdSet};
use uuid::Uuid;

use super::{
    Code, Config, Entry, MemoryLimits, Mode, RegistryError, SchemaValue, Version, Wanted, cache::Cache,
    record::Key,
};
use crate::{Level, Reference, Schema, Source, limits::Origin, schema::stored_layout, wire::SchemaKey};

#[derive(Clone, Default)]
pub struct Image {
    /// The versions of each subject, by their numbers.
    subjects: OrdMap<Arc<str>, OrdMap<i32, Version>>,
    schemas: OrdMap<i32, StoredSchema>,
    /// Three indexes that find schema IDs: by GUID, by fingerprint (a hash that ignores layout), and by a version that
    /// the schema references.
    ids_by_guid: OrdSet<(Uuid, i32)>,
    ids_by_fingerprint: OrdSet<(String, i32)>,
    ids_by_reference: OrdSet<(VersionKey, i32)>,
    /// The settings by subject. The key `None` is for the whole registry.
    pub(super) configs: OrdMap<Option<String>, Config>,
    pub(super) modes: OrdMap<Option<String>, Mode>,
    /// The IDs that were deleted permanently.
    pub(super) retired_ids: OrdMap<i32, RetiredSchema>,
    /// The highest ID that a schema has had.
    pub(super) highest_id: i32,
    /// The highest ID that was deleted permanently or skipped, and so must not be issued.
    pub(super) highest_reserved_id: i32,
    /// The versions to which another registry gave the ID of a different, earlier schema. They are not served.
    pub(super) conflicts: OrdMap<VersionKey, SchemaValue>,
    /// The JSON spellings that other registries have used for a record's key. Compaction tells them apart, so each
    /// needs its own tombstone.
    pub(super) key_spellings: OrdMap<Key, OrdSet<Bytes>>,
    /// The memory of all versions, configs and modes.
    pub(super) content_bytes: usize,
    /// The number of records that were unreadable or in conflict.
    pub skipped: u64,
    cache: Cache,
    pub(super) limits: MemoryLimits,
}

/// Whether a subject is in one of the contexts of Confluent's registry.
///
/// Each context has its own IDs, so only the default context can be served.
pub fn is_in_context(subject: &str) -> bool {
    subject.starts_with(":.")
}

impl Image {
    pub fn with_limits(limits: MemoryLimits) -> Self {
        Self { limits, ..Self::default() }
    }

    /// The memory of the parsed schemas in the cache.
    pub fn cached_bytes(&self) -> usize {
        self.cache.memory()
    }

    /// The highest ID that a schema has had.
    pub fn highest_id(&self) -> i32 {
        self.highest_id
    }

    /// The number of subjects, and the number of schemas.
    pub fn counts(&self) -> (usize, usize) {
        (self.subjects.len(), self.schemas.len())
    }

    /// The subjects in order, including those whose versions are all soft-deleted.
    pub fn subjects(&self) -> impl Iterator<Item = &Arc<str>> {
        self.subjects.keys()
    }

    /// The versions of a subject, oldest first.
    pub fn versions(
        &self,
        subject: &str,
        with_deleted: bool,
    ) -> impl DoubleEndedIterator<Item = &Version> + use<'_> {
        let versions = self.subjects.get(subject).into_iter().flat_map(OrdMap::values);
        versions.filter(move |version| with_deleted || !version.is_deleted)
    }

    /// The versions of all subjects, including soft-deleted ones.
    pub fn all_versions(&self) -> impl Iterator<Item = &Version> {
        self.subjects.values().flat_map(OrdMap::values)
    }

    pub fn require_subject(&self, subject: &str, with_deleted: bool) -> Result<(), RegistryError> {
        if self.versions(subject, with_deleted).next().is_none() {
            return Err(Code::SUBJECT_NOT_FOUND.because(format!("Subject '{subject}' not found.")));
        }
        Ok(())
    }

    pub fn version(
        &self,
        subject: &str,
        wanted: Wanted,
        with_deleted: bool,
    ) -> Result<&Version, RegistryError> {
        self.require_subject(subject, with_deleted)?;
        let Wanted::Number(number) = wanted else {
            return Ok(self.versions(subject, with_deleted).next_back().expect("the subject has a version"));
        };

        match self.stored_version(subject, number) {
            Some(version) if with_deleted || !version.is_deleted => Ok(version),
            _ => Err(Code::VERSION_NOT_FOUND
                .because(format!("Version {number} of subject '{subject}' not found."))),
        }
    }

    /// The schemas with this ID or GUID. A GUID has several if an import gave one schema several IDs.
    pub fn entries(&self, key: SchemaKey) -> impl Iterator<Item = &Arc<Entry>> {
        let (id, guid) = match key {
            SchemaKey::Id(id) => (Some(id), None),
            SchemaKey::Guid(guid) => (None, Some(guid)),
        };

        let with_guid = guid.into_iter().flat_map(|guid| self.ids_by_guid.range(with_any_id(guid)));
        let ids = id.into_iter().chain(with_guid.map(|(_, id)| *id));
        ids.filter_map(|id| Some(&self.schemas.get(&id)?.entry))
    }

    /// The versions that have this ID, including soft-deleted ones.
    pub fn uses(&self, id: i32) -> impl Iterator<Item = &Version> {
        let keys = self.schemas.get(&id).into_iter().flat_map(|schema| &schema.versions);
        keys.filter_map(|key| self.stored_version(&key.subject, key.number))
    }

    /// Whether a version of `subject` has this ID.
    pub fn is_in_subject(&self, id: i32, subject: &str) -> bool {
        let Some(schema) = self.schemas.get(&id) else { return false };
        schema.versions.range(VersionKey::all_of(subject)).next().is_some()
    }

    /// The versions that reference this one, including soft-deleted ones.
    pub fn referrers(&self, version: &Version) -> impl Iterator<Item = &Version> {
        let references = self.ids_by_reference.range(with_any_id(VersionKey::of(version)));
        references.flat_map(|(_, id)| self.uses(*id))
    }

    /// The config that is stored for a subject, or else for the whole registry.
    pub fn own_config(&self, subject: Option<&str>) -> Option<&Config> {
        self.configs.get(&subject.map(str::to_owned))
    }

    /// The config in effect: the subject's own, over that of the whole registry, over the default.
    pub fn config(&self, subject: Option<&str>) -> Config {
        let mut config = Config::of_level(Level::DEFAULT);
        for layer in [self.own_config(None), self.own_config(subject)].into_iter().flatten() {
            config = layer.over(config);
        }
        config
    }

    /// The mode that is stored for a subject, or else for the whole registry.
    pub fn own_mode(&self, subject: Option<&str>) -> Option<Mode> {
        self.modes.get(&subject.map(str::to_owned)).copied()
    }

    /// The mode in effect.
    pub fn mode(&self, subject: Option<&str>) -> Mode {
        match self.own_mode(None) {
            Some(Mode::ReadOnlyOverride) => Mode::ReadOnlyOverride,
            global => self.own_mode(subject).or(global).unwrap_or(Mode::ReadWrite),
        }
    }

    /// The parsed schema, if it is in the cache.
    pub fn cached(&self, entry: &Entry) -> Option<Arc<Schema>> {
        self.cache.get(entry.id)
    }

    /// Returns the parsed schema from the cache, or else parses and caches it, which can be slow.
    pub fn parse(&self, entry: &Entry) -> Result<Arc<Schema>, String> {
        if let Some(schema) = self.cached(entry) {
            return Ok(schema);
        }

        let schema = self
            .parse_as(Source::clone(&entry.source), Origin::Stored)
            .map_err(|reason| format!("schema {} cannot be parsed: {reason}", entry.id))?;
        let schema = Arc::new(schema);
        self.cache.insert(entry.id, &schema, self.limits.cached_bytes);
        Ok(schema)
    }

    /// Parses the schema of a request.
    ///
    /// Serializers register their schema on every start, so one that is stored may exceed the limits for new ones.
    pub(super) fn parse_new(&self, source: Source) -> Result<Schema, String> {
        let reason = match self.parse_as(source.clone(), Origin::New) {
            Ok(schema) => return Ok(schema),
            Err(reason) => reason,
        };

        let as_stored = Source { text: stored_layout(&source), ..source };
        let is_stored = self.schemas.values().any(|schema| *schema.entry.source == as_stored);
        if is_stored { self.parse_as(as_stored, Origin::Stored) } else { Err(reason) }
    }

    /// Looks up a version, even if it is soft-deleted.
    pub(super) fn stored_version(&self, subject: &str, number: i32) -> Option<&Version> {
        self.subjects.get(subject)?.get(&number)
    }

    pub(super) fn entries_with_fingerprint(&self, fingerprint: &str) -> impl Iterator<Item = &Arc<Entry>> {
        let matches = self.ids_by_fingerprint.range(with_any_id(fingerprint.to_owned()));
        matches.map(|(_, id)| &self.schemas[id].entry)
    }

    fn parse_as(&self, source: Source, origin: Origin) -> Result<Schema, String> {
        let find = |reference: &Reference| {
            let version = self.stored_version(&reference.subject, reference.version)?;
            Some(Arc::clone(&version.entry.source))
        };
        Schema::parse_as(Arc::new(source), &find, origin)
    }
}

/// A schema, and the versions that have it.
#[derive(Clone)]
struct StoredSchema {
    entry: Arc<Entry>,
    versions: OrdSet<VersionKey>,
}

/// What is remembered of a schema that was deleted permanently, so that an import can be told from a reuse of its ID.
#[derive(Clone)]
pub(super) struct RetiredSchema {
    pub(super) guid: Uuid,
    pub(super) fingerprint: Option<String>,
}

/// Identifies a version. Keys are ordered by subject first.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct VersionKey {
    subject: Arc<str>,
    number: i32,
}

impl VersionKey {
    fn of(version: &Version) -> Self {
        Self { subject: Arc::clone(&version.subject), number: version.number }
    }

    fn referenced_by(reference: &Reference) -> Self {
        Self { subject: Arc::from(reference.subject.as_str()), number: reference.version }
    }

    /// The range of all keys of one subject.
    fn all_of(subject: &str) -> RangeInclusive<Self> {
        let subject = Arc::<str>::from(subject);
        let first = Self { subject: Arc::clone(&subject), number: 0 };
        let last = Self { subject, number: i32::MAX };
        first..=last
    }
}

/// The range of an index that has `key`.
fn with_any_id<K: Clone>(key: K) -> RangeInclusive<(K, i32)> {
    (key.clone(), 0)..=(key, i32::MAX)
}
