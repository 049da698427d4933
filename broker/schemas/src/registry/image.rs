//! An immutable view of the registry. A clone is cheap, and shares what has not changed.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use imbl::{OrdMap, OrdSet};
use serde_json::{Map, Value};
use uuid::Uuid;

use super::{
    Attachment, Code, Config, Mode, RegistryError,
    cache::Cache,
    capacity::memory_of_setting,
    record::{Key, KeyType, SchemaValue, UsedId, guid_of},
};
use crate::{Level, Reference, Schema, Source, limits::Origin, schema::stored_layout, wire::SchemaKey};

/// The schema that an ID stands for.
pub struct Entry {
    pub id: i32,
    pub guid: Uuid,
    pub source: Arc<Source>,
    pub metadata: Option<Attachment>,
    pub rule_set: Option<Attachment>,
    /// See `Schema::fingerprint`. Other registries store none.
    pub(super) fingerprint: Option<String>,
    /// Stands in for a stored fingerprint that is missing or not comparable.
    pub(super) computed_fingerprint: OnceLock<Box<str>>,
}

#[derive(Clone)]
pub struct Version {
    pub subject: Arc<str>,
    pub number: i32,
    pub entry: Arc<Entry>,
    pub is_deleted: bool,
}

impl Version {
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

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wanted {
    Latest,
    Number(i32),
}

impl std::str::FromStr for Wanted {
    type Err = RegistryError;

    fn from_str(text: &str) -> Result<Self, RegistryError> {
        match text.parse() {
            Ok(number @ 1..) => Ok(Self::Number(number)),
            _ if text == "-1" || text.eq_ignore_ascii_case("latest") => Ok(Self::Latest),
            _ => Err(Code::INVALID_VERSION
                .because(format!("the version '{text:.40}' is neither a number from 1 nor 'latest'"))),
        }
    }
}

type Place = (Arc<str>, i32);

#[derive(Clone, Default)]
pub struct Image {
    subjects: OrdMap<Arc<str>, OrdMap<i32, Version>>,
    /// Each ID, and the versions that have it.
    ids: OrdMap<i32, (Arc<Entry>, OrdSet<Place>)>,
    guids: OrdSet<(Uuid, i32)>,
    fingerprints: OrdSet<(String, i32)>,
    /// A version, and an ID that references it.
    referrers: OrdSet<(Place, i32)>,
    /// The key `None` is for the whole registry.
    pub(super) configs: OrdMap<Option<String>, Config>,
    pub(super) modes: OrdMap<Option<String>, Mode>,
    /// The GUID and fingerprint of each ID that was deleted permanently.
    pub(super) retired: OrdMap<i32, (Uuid, Option<String>)>,
    /// The highest ID that a schema has had, and the highest that is used or skipped.
    pub(super) highest_id: i32,
    pub(super) used_ids: i32,
    /// The versions to which another registry gave the ID of a different, earlier schema. They are not served.
    pub(super) conflicts: OrdMap<Place, SchemaValue>,
    /// Other spellings of a key in the topic. Compaction tells them apart, so each needs its own tombstone.
    pub(super) spellings: OrdMap<Key, OrdSet<Bytes>>,
    /// The memory of all versions, configs and modes.
    pub(super) bytes: usize,
    /// The number of records that were unreadable or in conflict.
    pub skipped: u64,
    cache: Cache,
    pub(super) limits: MemoryLimits,
}

#[derive(Clone, Copy, Debug)]
pub struct MemoryLimits {
    /// For all versions. It limits registrations, and not what is loaded from the topic.
    pub stored_bytes: usize,
    /// For parsed schemas.
    pub cached_bytes: usize,
}

impl Default for MemoryLimits {
    fn default() -> Self {
        Self { stored_bytes: 256 << 20, cached_bytes: 64 << 20 }
    }
}

/// Each context of Confluent's registry has its own IDs, so only the default context can be served.
pub fn is_in_context(subject: &str) -> bool {
    subject.starts_with(":.")
}

impl Image {
    pub fn with_limits(limits: MemoryLimits) -> Self {
        Self { limits, ..Self::default() }
    }

    pub fn cached_bytes(&self) -> usize {
        self.cache.memory()
    }

    /// Applies the next record of the topic.
    pub fn apply(&mut self, key: Option<&[u8]>, value: Option<&[u8]>) {
        self.skipped += u64::from(key.and_then(|key| self.try_apply(key, value)).is_none());
    }

    fn try_apply(&mut self, spelling: &[u8], value: Option<&[u8]>) -> Option<()> {
        let key: Key = serde_json::from_slice(spelling).ok()?;
        // Karapace deletes with an empty value.
        let value = value.filter(|it| !matches!(*it, b"" | b"null" | b"\"\""));
        let fields = || serde_json::from_slice::<Map<String, Value>>(value?).ok();
        match (key.keytype, &key.subject) {
            (_, Some(subject)) if is_in_context(subject) => return None,
            (KeyType::Schema, Some(subject)) => {
                let place = (Arc::from(subject.as_str()), key.version.filter(|it| *it > 0)?);
                match value {
                    Some(value) => self.insert(place, value)?,
                    None => self.remove(&place),
                }
            }
            (KeyType::Config, subject) if value.is_none() => self.store_config(subject, None),
            (KeyType::Config, subject) => self.store_config(subject, Some(Config::stored(fields()?))),
            (KeyType::Mode, subject) if value.is_none() => self.store_mode(subject, None),
            (KeyType::Mode, subject) => {
                self.store_mode(subject, Some(Mode::named(fields()?.get("mode")?.as_str()?).ok()?))
            }
            (KeyType::DeleteSubject | KeyType::ClearSubject, _) if value.is_none() => {}
            (KeyType::DeleteSubject, Some(subject)) => {
                let last = fields()?.get("version")?.as_i64()?;
                let name = Arc::<str>::from(subject.as_str());
                let conflicts =
                    self.conflicts.range((Arc::clone(&name), 0)..=(name, i32::MAX)).map(|it| it.0.clone());
                let places: Vec<_> = conflicts.filter(|(_, number)| i64::from(*number) <= last).collect();
                for place in places {
                    self.conflicts[&place].deleted = true;
                }
                let covered = self.versions(subject, false).filter(|it| i64::from(it.number) <= last);
                let covered: Vec<_> = covered.cloned().collect();
                for version in covered {
                    self.subjects[&version.subject]
                        .insert(version.number, Version { is_deleted: true, ..version });
                }
            }
            (KeyType::ClearSubject, subject) => {
                let all = self
                    .all_versions()
                    .filter(|it| it.is_deleted && subject.as_ref().is_none_or(|name| **name == *it.subject));
                let places: Vec<_> =
                    all.map(|version| (Arc::clone(&version.subject), version.number)).collect();
                for place in &places {
                    self.remove(place);
                }
            }
            (KeyType::Noop, _) => {
                if let Some(UsedId { id, guid, fingerprint }) =
                    value.and_then(|it| serde_json::from_slice(it).ok())
                {
                    self.used_ids = self.used_ids.max(id);
                    self.highest_id = self.highest_id.max(guid.map_or(0, |_| id));
                    self.retired.extend(guid.map(|guid| (id, (guid, fingerprint))));
                }
                return Some(());
            }
            (KeyType::Schema | KeyType::DeleteSubject, None) => return None,
        }
        self.note_spelling(key, spelling, value.is_some());
        Some(())
    }

    fn store_config(&mut self, subject: &Option<String>, config: Option<Config>) {
        let memory = |it: &Config| memory_of_setting(subject.as_deref(), Some(it));
        self.bytes -= self.configs.remove(subject).as_ref().map_or(0, memory);
        self.bytes += config.as_ref().map_or(0, memory);
        self.configs.extend(config.map(|it| (subject.clone(), it)));
    }

    fn store_mode(&mut self, subject: &Option<String>, mode: Option<Mode>) {
        let memory = |_| memory_of_setting(subject.as_deref(), None);
        self.bytes -= self.modes.remove(subject).map_or(0, memory);
        self.bytes += mode.map_or(0, memory);
        self.modes.extend(mode.map(|it| (subject.clone(), it)));
    }

    fn note_spelling(&mut self, key: Key, spelling: &[u8], is_live: bool) {
        if *key.to_bytes() != *spelling {
            let mut all = self.spellings.remove(&key).unwrap_or_default();
            if is_live {
                all.insert(Bytes::copy_from_slice(spelling));
            } else {
                all.remove(spelling);
            }
            self.spellings.extend((!all.is_empty()).then_some((key, all)));
        }
    }

    fn insert(&mut self, place: Place, json: &[u8]) -> Option<()> {
        let Ok(value) = serde_json::from_slice::<SchemaValue>(json) else {
            // Records may carry the ID even though its schema is unreadable.
            let id = i32::try_from(serde_json::from_slice::<Value>(json).ok()?["id"].as_i64()?).ok()?;
            self.highest_id = self.highest_id.max(id);
            return None;
        };
        let id = Some(value.id).filter(|it| *it > 0)?;
        self.highest_id = self.highest_id.max(id);
        let source = Source {
            format: value.schema_type,
            text: value.schema.clone(),
            references: value.references.clone(),
        };
        let entry = match self.ids.get(&id) {
            Some((first, _)) if self.is_same(first, &source) => Arc::clone(first),
            Some(_) => {
                self.conflicts.insert(
                    place.clone(),
                    SchemaValue { subject: place.0.to_string(), version: place.1, ..value },
                );
                self.skipped += 1;
                return Some(());
            }
            None => {
                let SchemaValue { guid, metadata, rule_set, fingerprint, .. } = value;
                let guid = guid.unwrap_or_else(|| guid_of(&source, [&metadata, &rule_set]));
                Arc::new(Entry {
                    id,
                    guid,
                    source: Arc::new(source),
                    metadata,
                    rule_set,
                    fingerprint,
                    computed_fingerprint: OnceLock::new(),
                })
            }
        };
        let cache = self.stored(&place.0, place.1).filter(|it| it.entry.id == id).map(|_| self.cache.clone());
        self.remove(&place);
        self.cache = cache.unwrap_or_else(|| self.cache.clone());
        if !self.ids.contains_key(&id) {
            self.guids.insert((entry.guid, id));
            self.fingerprints.extend(entry.fingerprint.clone().map(|it| (it, id)));
            self.referrers
                .extend(entry.source.references.iter().map(|it| ((Arc::from(&*it.subject), it.version), id)));
        }
        self.ids.entry(id).or_insert_with(|| (Arc::clone(&entry), OrdSet::new())).1.insert(place.clone());
        let version =
            Version { subject: Arc::clone(&place.0), number: place.1, entry, is_deleted: value.deleted };
        self.bytes += version.memory();
        self.subjects.entry(place.0).or_default().insert(place.1, version);
        Some(())
    }

    /// Karapace stores one ID with the layout of each request.
    fn is_same(&self, entry: &Entry, source: &Source) -> bool {
        let fingerprint =
            |source: &Source| self.parse_as(source.clone(), Origin::Stored).ok().map(|it| it.fingerprint());
        *entry.source == *source
            || fingerprint(source).is_some_and(|it| Some(it) == fingerprint(&entry.source))
    }

    fn remove(&mut self, place: &Place) {
        self.conflicts.remove(place);
        let Some(version) = self.subjects.get_mut(&place.0).and_then(|it| it.remove(&place.1)) else {
            return;
        };
        if self.subjects[&place.0].is_empty() {
            self.subjects.remove(&place.0);
        }
        self.bytes -= version.memory();
        let Entry { id, guid, source, fingerprint, .. } = &*version.entry;
        self.ids[id].1.remove(place);
        if self.ids[id].1.is_empty() {
            self.ids.remove(id);
            self.guids.remove(&(*guid, *id));
            if let Some(fingerprint) = fingerprint {
                self.fingerprints.remove(&(fingerprint.clone(), *id));
            }
            for reference in &source.references {
                self.referrers.remove(&((Arc::from(&*reference.subject), reference.version), *id));
            }
            // Another registry may give the ID to a different schema.
            if !self.retired.contains_key(id) {
                self.cache = Cache::default();
            }
        }
    }

    /// The highest ID that a schema has had.
    pub fn highest_id(&self) -> i32 {
        self.highest_id
    }

    /// The number of subjects and of schemas.
    pub fn counts(&self) -> (usize, usize) {
        (self.subjects.len(), self.ids.len())
    }

    /// In order, including those whose versions are all soft-deleted.
    pub fn subjects(&self) -> impl Iterator<Item = &Arc<str>> {
        self.subjects.keys()
    }

    pub fn versions(
        &self,
        subject: &str,
        with_deleted: bool,
    ) -> impl DoubleEndedIterator<Item = &Version> + use<'_> {
        self.subjects
            .get(subject)
            .into_iter()
            .flat_map(OrdMap::values)
            .filter(move |it| with_deleted || !it.is_deleted)
    }

    pub fn all_versions(&self) -> impl Iterator<Item = &Version> {
        self.subjects.values().flat_map(OrdMap::values)
    }

    pub fn require_subject(&self, subject: &str, with_deleted: bool) -> Result<(), RegistryError> {
        let found = self.versions(subject, with_deleted).next().map(drop);
        found.ok_or_else(|| Code::SUBJECT_NOT_FOUND.because(format!("Subject '{subject}' not found.")))
    }

    pub(super) fn stored(&self, subject: &str, number: i32) -> Option<&Version> {
        self.subjects.get(subject)?.get(&number)
    }

    pub fn version(
        &self,
        subject: &str,
        wanted: Wanted,
        with_deleted: bool,
    ) -> Result<&Version, RegistryError> {
        self.require_subject(subject, with_deleted)?;
        match wanted {
            Wanted::Latest => {
                Ok(self.versions(subject, with_deleted).next_back().expect("the subject has a version"))
            }
            Wanted::Number(number) => {
                self.stored(subject, number).filter(|it| with_deleted || !it.is_deleted).ok_or_else(|| {
                    Code::VERSION_NOT_FOUND
                        .because(format!("Version {number} of subject '{subject}' not found."))
                })
            }
        }
    }

    /// The schemas with this ID or GUID. A GUID has several if an import gave one schema several IDs.
    pub fn entries(&self, key: SchemaKey) -> impl Iterator<Item = &Arc<Entry>> {
        let (id, guid) = match key {
            SchemaKey::Id(id) => (Some(id), None),
            SchemaKey::Guid(guid) => (None, Some(guid)),
        };
        let of_guid =
            guid.into_iter().flat_map(|guid| self.guids.range((guid, 0)..=(guid, i32::MAX))).map(|it| it.1);
        id.into_iter().chain(of_guid).filter_map(|id| Some(&self.ids.get(&id)?.0))
    }

    pub(super) fn with_fingerprint(&self, fingerprint: &str) -> impl Iterator<Item = &Arc<Entry>> {
        self.fingerprints
            .range((fingerprint.to_owned(), 0)..=(fingerprint.to_owned(), i32::MAX))
            .map(|it| &self.ids[&it.1].0)
    }

    /// The versions that have this ID, soft-deleted ones too.
    pub fn uses(&self, id: i32) -> impl Iterator<Item = &Version> {
        self.ids
            .get(&id)
            .into_iter()
            .flat_map(|it| &it.1)
            .filter_map(|(subject, number)| self.stored(subject, *number))
    }

    pub fn is_in_subject(&self, id: i32, subject: &str) -> bool {
        let subject = Arc::<str>::from(subject);
        self.ids
            .get(&id)
            .is_some_and(|it| it.1.range((Arc::clone(&subject), 0)..=(subject, i32::MAX)).next().is_some())
    }

    /// The versions that reference this one, soft-deleted ones too.
    pub fn referrers(&self, version: &Version) -> impl Iterator<Item = &Version> {
        let place = (Arc::clone(&version.subject), version.number);
        self.referrers.range((place.clone(), 0)..=(place, i32::MAX)).flat_map(|it| self.uses(it.1))
    }

    pub fn own_config(&self, subject: Option<&str>) -> Option<&Config> {
        self.configs.get(&subject.map(str::to_owned))
    }

    /// The settings in effect.
    pub fn config(&self, subject: Option<&str>) -> Config {
        let layers = [self.own_config(None), self.own_config(subject)].into_iter().flatten();
        layers.fold(Config::of_level(Level::DEFAULT), |base, it| it.over(base))
    }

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

    /// Serializers register on every start, so a schema that is stored may exceed the limits for new ones.
    pub(super) fn parse_new(&self, source: Source) -> Result<Schema, String> {
        self.parse_as(source.clone(), Origin::New).or_else(|reason| {
            let stored = Source { text: stored_layout(&source), ..source };
            let is_stored = self.ids.values().any(|(entry, _)| *entry.source == stored);
            if is_stored { self.parse_as(stored, Origin::Stored) } else { Err(reason) }
        })
    }

    fn parse_as(&self, source: Source, origin: Origin) -> Result<Schema, String> {
        let find = |it: &Reference| Some(Arc::clone(&self.stored(&it.subject, it.version)?.entry.source));
        Schema::parse_as(Arc::new(source), &find, origin)
    }

    /// The parsed schema, if that takes no time.
    pub fn cached(&self, entry: &Entry) -> Option<Arc<Schema>> {
        self.cache.get(entry.id)
    }

    pub fn parse(&self, entry: &Entry) -> Result<Arc<Schema>, String> {
        self.cached(entry).map(Ok).unwrap_or_else(|| {
            let parsed = self.parse_as(Source::clone(&entry.source), Origin::Stored);
            let schema =
                Arc::new(parsed.map_err(|reason| format!("schema {} cannot be parsed: {reason}", entry.id))?);
            self.cache.insert(entry.id, &schema, self.limits.cached_bytes);
            Ok(schema)
        })
    }
}
