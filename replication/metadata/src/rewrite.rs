//! Compaction of the metadata log: the whole image is appended again, so that all earlier records can be deleted.

use super::{
    MetadataImage, MetadataRecord, REWRITE_RECORDS, features::FeatureLevels, stated::StatedSettings,
};

/// A log counts as mostly obsolete once it has this many records for each live one.
const RECORDS_PER_LIVE_RECORD: usize = 4;
/// It needs this many more for each deleted topic, whose tombstone a rewrite repeats.
const RECORDS_PER_TOMBSTONE: usize = 3;
/// The records that exist once: the cluster ID, the next replica ID, the next producer ID and the feature levels.
const SINGLE_RECORDS: usize = 4;

impl MetadataImage {
    /// Whether the metadata log, which begins at `log_start`, should be compacted.
    pub fn wants_rewrite(&self, log_start: i64) -> bool {
        let records = usize::try_from(self.next_offset - log_start).unwrap_or(0);
        let mostly_obsolete_from =
            RECORDS_PER_LIVE_RECORD * self.live_records() + RECORDS_PER_TOMBSTONE * self.deleted_topics.len();
        records >= REWRITE_RECORDS.get().max(mostly_obsolete_from)
    }

    /// The approximate number of records in a rewrite, without the deleted topics.
    fn live_records(&self) -> usize {
        SINGLE_RECORDS
            + self.gone.len()
            + self.brokers.len()
            + self.broker_configs.len()
            + self.topics.len()
            + self.access.count()
            + self.group_configs.len()
            + self.catalog.iter().len()
            + self.definitions.len()
            + self.mirrors.len()
            + self.erasures.count()
    }

    /// The whole image as records.
    pub fn to_records(&self) -> Vec<MetadataRecord> {
        let mut records = vec![
            MetadataRecord::Cluster { id: self.cluster_id.clone() },
            MetadataRecord::Replicas { next: self.next_replica() },
            MetadataRecord::ProducerIds { next: self.next_producer_id },
        ];
        if *self.features != FeatureLevels::default() {
            records.push(MetadataRecord::Features((*self.features).clone()));
        }
        if let Some(archive) = &self.archive {
            records.push(MetadataRecord::Archive(archive.clone()));
        }

        // Write group configs, access rules and erasures before the topics, so that no node sees a topic without them.
        for (group, configs) in &self.group_configs {
            records.push(MetadataRecord::GroupConfigs { group: group.clone(), configs: configs.clone() });
        }
        records.extend(self.access.to_changes().into_iter().map(MetadataRecord::Access));
        records.extend(self.erasures.to_changes().into_iter().map(MetadataRecord::Erasure));

        for (&directory, &gone) in &self.gone {
            records.push(MetadataRecord::BrokerGone { directory, gone });
        }
        records.extend(self.brokers.values().cloned().map(MetadataRecord::Broker));
        for (&broker, configs) in &self.broker_configs {
            records.push(MetadataRecord::BrokerConfigs { broker, configs: configs.clone() });
        }

        if *self.stated != StatedSettings::default() {
            records.push(MetadataRecord::Stated((*self.stated).clone()));
        }

        records.extend(self.deleted_topics.iter().map(|id| MetadataRecord::TopicDeleted { id }));
        records.extend(self.topics.values().map(|topic| MetadataRecord::Topic((**topic).clone())));

        for (topic, name, value) in self.catalog.iter() {
            records.push(MetadataRecord::CatalogEntry {
                topic,
                name: name.to_owned(),
                value: Some(value.clone()),
            });
        }
        for (key, value) in &self.definitions {
            records.push(MetadataRecord::Definition { key: key.clone(), value: Some(value.clone()) });
        }
        for (key, value) in &self.mirrors {
            records.push(MetadataRecord::MirrorEntry { key: key.clone(), value: Some(value.clone()) });
        }
        records
    }
}
