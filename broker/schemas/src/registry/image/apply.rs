//! Applies the records of the schemas topic to an image.
//!
//! Other registries may have written them. A record that cannot be used is counted in `Image::skipped`, and the
//! functions here return `None` for it.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use imbl::OrdSet;
use serde_json::{Map, Value};

use super::{Image, RetiredSchema, StoredSchema, VersionKey, is_in_context};
use crate::{
    Source,
    limits::Origin,
    registry::{
        Config, Entry, Mode, SchemaValue, Version,
        cache::Cache,
        capacity::{memory_of_config, memory_of_setting},
        record::{Key, KeyType, UsedId, guid_of},
    },
};

impl Image {
    /// Applies the next record of the topic.
    pub fn apply(&mut self, key: Option<&[u8]>, value: Option<&[u8]>) {
        let applied = key.and_then(|key| self.try_apply(key, value));
        if applied.is_none() {
            self.skipped += 1;
        }
    }

    fn try_apply(&mut self, key_bytes: &[u8], value: Option<&[u8]>) -> Option<()> {
        let key: Key = serde_json::from_slice(key_bytes).ok()?;
        let subject = key.subject.as_deref();
        if subject.is_some_and(is_in_context) {
            return None;
        }

        // Karapace, another registry, deletes with an empty value.
        let value = value.filter(|json| !matches!(*json, b"" | b"null" | b"\"\""));
        match (key.keytype, value) {
            (KeyType::Schema, _) => {
                let number = key.version.filter(|number| *number > 0)?;
                let version_key = VersionKey { subject: Arc::from(subject?), number };
                match value {
                    Some(json) => self.apply_version(version_key, json)?,
                    None => self.remove_version(&version_key),
                }
            }
            (KeyType::Config, None) => self.store_config(&key.subject, None),
            (KeyType::Config, Some(json)) => {
                self.store_config(&key.subject, Some(Config::stored(fields_of(json)?)))
            }
            (KeyType::Mode, None) => self.store_mode(&key.subject, None),
            (KeyType::Mode, Some(json)) => {
                let mode = Mode::named(fields_of(json)?.get("mode")?.as_str()?).ok()?;
                self.store_mode(&key.subject, Some(mode));
            }
            (KeyType::DeleteSubject | KeyType::ClearSubject, None) => {}
            (KeyType::DeleteSubject, Some(json)) => {
                let last = fields_of(json)?.get("version")?.as_i64()?;
                self.soft_delete_subject(subject?, last);
            }
            (KeyType::ClearSubject, Some(_)) => self.remove_soft_deleted(subject),
            // A NOOP record may reserve a schema ID. It never gets a tombstone, so it skips `note_key_spelling` below.
            (KeyType::Noop, _) => {
                if let Some(used) = value.and_then(|json| serde_json::from_slice::<UsedId>(json).ok()) {
                    self.reserve_id(used);
                }
                return Some(());
            }
        }

        // Other registries may spell the same key as different JSON, and a tombstone must repeat the exact bytes.
        self.note_key_spelling(key, key_bytes, value.is_some());
        Some(())
    }

    fn apply_version(&mut self, key: VersionKey, json: &[u8]) -> Option<()> {
        let Ok(value) = serde_json::from_slice::<SchemaValue>(json) else {
            // Records in other topics may carry the ID even though its schema is unreadable.
            let id = serde_json::from_slice::<Value>(json).ok()?["id"].as_i64()?;
            self.highest_id = self.highest_id.max(i32::try_from(id).ok()?);
            return None;
        };
        if value.id <= 0 {
            return None;
        }
        self.highest_id = self.highest_id.max(value.id);

        let is_deleted = value.deleted;
        let source = Source {
            format: value.schema_type,
            text: value.schema.clone(),
            references: value.references.clone(),
        };
        let entry = match self.schemas.get(&value.id) {
            None => Arc::new(new_entry(value, source)),
            Some(stored) if self.is_same_schema(&stored.entry, &source) => Arc::clone(&stored.entry),
            // The ID belongs to a different schema, which keeps it. This version is set aside, and not served.
            Some(_) => {
                let conflict = SchemaValue { subject: key.subject.to_string(), version: key.number, ..value };
                self.conflicts.insert(key, conflict);
                // Counted here and not through `None`, so that the caller still notes the spelling of its key.
                self.skipped += 1;
                return Some(());
            }
        };

        self.insert_version(key, entry, is_deleted);
        Some(())
    }

    /// Compares schemas apart from their layout. Karapace stores one ID with the layout of each request.
    fn is_same_schema(&self, entry: &Entry, source: &Source) -> bool {
        if *entry.source == *source {
            return true;
        }

        let fingerprint =
            |source: &Source| Some(self.parse_as(source.clone(), Origin::Stored).ok()?.fingerprint());
        fingerprint(source).is_some_and(|new| Some(new) == fingerprint(&entry.source))
    }

    /// Adds a version, or replaces the one with its key.
    fn insert_version(&mut self, key: VersionKey, entry: Arc<Entry>, is_deleted: bool) {
        let id = entry.id;

        // Removing an ID's last version drops the cache, which is needless if the version returns with the same ID.
        let keeps_id = self.stored_version(&key.subject, key.number).is_some_and(|old| old.entry.id == id);
        let kept_cache = keeps_id.then(|| self.cache.clone());
        self.remove_version(&key);
        if let Some(cache) = kept_cache {
            self.cache = cache;
        }

        if !self.schemas.contains_key(&id) {
            self.insert_schema(&entry);
        }
        self.schemas[&id].versions.insert(key.clone());

        let version = Version { subject: Arc::clone(&key.subject), number: key.number, entry, is_deleted };
        self.content_bytes += version.memory();
        self.subjects.entry(key.subject).or_default().insert(key.number, version);
    }

    fn remove_version(&mut self, key: &VersionKey) {
        self.conflicts.remove(key);

        let Some(versions) = self.subjects.get_mut(&key.subject) else { return };
        let Some(version) = versions.remove(&key.number) else { return };
        if versions.is_empty() {
            self.subjects.remove(&key.subject);
        }
        self.content_bytes -= version.memory();

        let versions_with_id = &mut self.schemas[&version.entry.id].versions;
        versions_with_id.remove(key);
        if versions_with_id.is_empty() {
            self.remove_schema(&version.entry);
        }
    }

    /// Adds a schema that has no versions yet, and indexes it.
    fn insert_schema(&mut self, entry: &Arc<Entry>) {
        let id = entry.id;
        self.schemas.insert(id, StoredSchema { entry: Arc::clone(entry), versions: OrdSet::new() });

        self.ids_by_guid.insert((entry.guid, id));
        if let Some(fingerprint) = &entry.fingerprint {
            self.ids_by_fingerprint.insert((fingerprint.clone(), id));
        }
        for reference in &entry.source.references {
            self.ids_by_reference.insert((VersionKey::referenced_by(reference), id));
        }
    }

    fn remove_schema(&mut self, entry: &Entry) {
        let id = entry.id;
        self.schemas.remove(&id);

        self.ids_by_guid.remove(&(entry.guid, id));
        if let Some(fingerprint) = &entry.fingerprint {
            self.ids_by_fingerprint.remove(&(fingerprint.clone(), id));
        }
        for reference in &entry.source.references {
            self.ids_by_reference.remove(&(VersionKey::referenced_by(reference), id));
        }

        // Unless the ID is retired (reserved for good), another registry may give it to a different schema, so the
        // cache of parsed schemas is dropped.
        if !self.retired_ids.contains_key(&id) {
            self.cache = Cache::default();
        }
    }

    /// Soft-deletes the versions of a subject up to `last`, including those in `conflicts`, whose ID belongs to a
    /// different schema.
    fn soft_delete_subject(&mut self, subject: &str, last: i64) {
        let is_covered = |number: i32| i64::from(number) <= last;

        let conflicts = self.conflicts.range(VersionKey::all_of(subject)).map(|(key, _)| key);
        let conflicts: Vec<_> = conflicts.filter(|key| is_covered(key.number)).cloned().collect();
        for key in conflicts {
            self.conflicts[&key].deleted = true;
        }

        let live = self.versions(subject, false).filter(|version| is_covered(version.number));
        let live: Vec<_> = live.map(VersionKey::of).collect();
        for key in live {
            self.subjects[&key.subject][&key.number].is_deleted = true;
        }
    }

    /// Removes the soft-deleted versions of a subject, or else of all subjects.
    fn remove_soft_deleted(&mut self, subject: Option<&str>) {
        let is_removed =
            |version: &&Version| version.is_deleted && subject.is_none_or(|name| *name == *version.subject);

        let keys: Vec<_> = self.all_versions().filter(is_removed).map(VersionKey::of).collect();
        for key in &keys {
            self.remove_version(key);
        }
    }

    /// Applies a NOOP record. With a GUID it retires a deleted schema's ID, and without one it skips IDs.
    fn reserve_id(&mut self, used: UsedId) {
        let UsedId { id, guid, fingerprint } = used;
        self.highest_reserved_id = self.highest_reserved_id.max(id);

        if let Some(guid) = guid {
            self.highest_id = self.highest_id.max(id);
            self.retired_ids.insert(id, RetiredSchema { guid, fingerprint });
        }
    }

    fn store_config(&mut self, subject: &Option<String>, config: Option<Config>) {
        if let Some(old) = self.configs.remove(subject) {
            self.content_bytes -= memory_of_config(subject.as_deref(), &old);
        }
        if let Some(new) = config {
            self.content_bytes += memory_of_config(subject.as_deref(), &new);
            self.configs.insert(subject.clone(), new);
        }
    }

    fn store_mode(&mut self, subject: &Option<String>, mode: Option<Mode>) {
        if self.modes.remove(subject).is_some() {
            self.content_bytes -= memory_of_setting(subject.as_deref());
        }
        if let Some(new) = mode {
            self.content_bytes += memory_of_setting(subject.as_deref());
            self.modes.insert(subject.clone(), new);
        }
    }

    /// Tracks whether the topic has a live record with this `spelling` of `key`, unless that is our own spelling.
    fn note_key_spelling(&mut self, key: Key, spelling: &[u8], is_live: bool) {
        if *key.to_bytes() == *spelling {
            return;
        }

        let mut spellings = self.key_spellings.remove(&key).unwrap_or_default();
        if is_live {
            spellings.insert(Bytes::copy_from_slice(spelling));
        } else {
            spellings.remove(spelling);
        }
        if !spellings.is_empty() {
            self.key_spellings.insert(key, spellings);
        }
    }
}

fn new_entry(value: SchemaValue, source: Source) -> Entry {
    let SchemaValue { id, guid, metadata, rule_set, fingerprint, .. } = value;
    let guid = guid.unwrap_or_else(|| guid_of(&source, [&metadata, &rule_set]));
    Entry {
        id,
        guid,
        source: Arc::new(source),
        metadata,
        rule_set,
        fingerprint,
        computed_fingerprint: OnceLock::new(),
    }
}

fn fields_of(json: &[u8]) -> Option<Map<String, Value>> {
    serde_json::from_slice(json).ok()
}
