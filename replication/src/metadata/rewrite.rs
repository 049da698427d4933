//! Compaction of the metadata log: the whole image is appended again, so that all earlier records can be deleted.

use super::{MetadataImage, MetadataRecord, REWRITE_RECORDS, features::FeatureLevels};

impl MetadataImage {
    /// The number of records needed to write the metadata image to the log again, without the deleted topics.
    fn live_records(&self) -> usize {
        4 + self.gone.len()
            + self.brokers.len()
            + self.broker_configs.len()
            + self.topics.len()
            + self.access.count()
            + self.group_configs.len()
            + self.catalog.iter().len()
            + self.definitions.len()
            + self.mirrors.len()
    }

    /// Whether the metadata log, which begins at `log_start`, should be compacted.
    pub(crate) fn wants_rewrite(&self, log_start: i64) -> bool {
        let records = usize::try_from(self.next_offset - log_start).unwrap_or(0);
        records >= REWRITE_RECORDS.get().max(4 * self.live_records() + 3 * self.deleted_topics.len())
    }

    /// The whole image as records.
    pub(crate) fn to_records(&self) -> Vec<MetadataRecord> {
        let mut records = vec![
            MetadataRecord::Cluster { id: self.cluster_id.clone() },
            MetadataRecord::Replicas { next: self.next_replica() },
            MetadataRecord::ProducerIds { next: self.next_producer_id },
        ];
        if *self.features != FeatureLevels::default() {
            records.push(MetadataRecord::Features((*self.features).clone()));
        }
        records.extend(self.archive.clone().map(MetadataRecord::Archive));
        // Write group configs and access rules before the topics, so that no node sees a topic without its ACLs.
        records.extend(
            self.group_configs
                .clone()
                .into_iter()
                .map(|(group, configs)| MetadataRecord::GroupConfigs { group, configs }),
        );
        records.extend(self.access.to_changes().into_iter().map(MetadataRecord::Access));
        let gone = self.gone.iter().map(|(directory, gone)| (*directory, *gone));
        records.extend(gone.map(|(directory, gone)| MetadataRecord::BrokerGone { directory, gone }));
        records.extend(self.brokers.values().cloned().map(MetadataRecord::Broker));
        records.extend(self.broker_configs.iter().map(|(broker, configs)| MetadataRecord::BrokerConfigs {
            broker: *broker,
            configs: configs.clone(),
        }));
        records.extend(self.deleted_topics.iter().map(|id| MetadataRecord::TopicDeleted { id }));
        records.extend(self.topics.values().map(|topic| MetadataRecord::Topic((**topic).clone())));
        records.extend(self.catalog.iter().map(|(topic, name, value)| MetadataRecord::CatalogEntry {
            topic,
            name: name.to_owned(),
            value: Some(value.clone()),
        }));
        let definitions = self.definitions.clone().into_iter();
        records
            .extend(definitions.map(|(key, value)| MetadataRecord::Definition { key, value: Some(value) }));
        let mirrors = self.mirrors.clone().into_iter();
        records.extend(mirrors.map(|(key, value)| MetadataRecord::MirrorEntry { key, value: Some(value) }));
        records
    }
}
