//! The mirrors and their topics, as of one metadata image.
//!
//! A topic is *stopped* once a promotion or a failover has made it an ordinary one.

use std::{collections::BTreeMap, sync::Arc};

use alluvium_protocol::ErrorCode;
use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    error::ServiceError,
    lock,
};
use log_store::config::{
    MIRROR_NAME, MIRROR_SINCE, MIRROR_SOURCE_ID, MIRROR_STATE, MirrorState, ReturnState,
};
use replication::metadata::{MetadataImage, TopicInfo};
use uuid::Uuid;

use super::{
    Mirrors,
    settings::Settings,
    start::{self, TopicStart},
    stored::{self, StoppedTopic, StoredMirror, StoredPartition, StoredTopic},
};

#[derive(Default)]
pub struct View {
    image: Arc<MetadataImage>,
    pub mirrors: BTreeMap<String, Arc<Mirror>>,
}

pub struct Mirror {
    pub name: String,
    /// The same allocation for as long as the mirror's own entry is unchanged. An error means that this version cannot
    /// use the stored settings.
    pub settings: Result<Arc<Settings>, String>,
    /// The topics that are not stopped yet, by name.
    pub topics: BTreeMap<Arc<str>, Arc<MirroredTopic>>,
    pub(super) stored: StoredMirror,
    pub(super) stopped: BTreeMap<String, StoppedTopic>,
    /// The topics that `mirror return` has blocked.
    pub(super) returns: BTreeMap<String, ReturnState>,
    /// Where the start position lets the copy of each topic begin.
    pub(super) starts: BTreeMap<String, TopicStart>,
}

pub struct MirroredTopic {
    pub state: MirrorState,
    /// Nil if the source has no topic IDs.
    pub source_id: Uuid,
    pub(crate) info: Arc<TopicInfo>,
    pub(super) stored: StoredTopic,
    pub(super) partitions: BTreeMap<i32, StoredPartition>,
}

/// A topic's IDs here and at the source.
pub(super) struct TopicIds {
    pub(super) id: Uuid,
    pub(super) source_id: Uuid,
}

impl MirroredTopic {
    fn of(image: &MetadataImage, info: &Arc<TopicInfo>) -> Option<Self> {
        let state = MirrorState::parse(info.configs.get(MIRROR_STATE)?)?;
        let prefix = stored::partitions_key(info.id);
        let partitions = stored::under(image, &prefix);
        Some(Self {
            state,
            source_id: info.configs.get(MIRROR_SOURCE_ID)?.parse().ok()?,
            info: Arc::clone(info),
            stored: stored::decode(image.mirrors.get(&stored::topic_key(info.id))),
            partitions: partitions
                .filter_map(|(index, value)| Some((index.parse().ok()?, stored::decode(Some(value)))))
                .collect(),
        })
    }

    pub fn id(&self) -> Uuid {
        self.info.id
    }

    pub fn name(&self) -> &Arc<str> {
        &self.info.name
    }

    pub fn indexes(&self) -> std::ops::Range<i32> {
        0..self.info.partitions.len() as i32
    }

    /// A time at which the topic had all of the source's records; `None` if it has never caught up.
    pub fn caught_up_ms(&self) -> Option<i64> {
        self.stored.caught_up_ms
    }

    /// When the copy was created.
    pub fn since_ms(&self) -> Option<i64> {
        self.info.configs.get(MIRROR_SINCE)?.parse().ok()
    }

    /// Whether the topic is part of a promotion of its whole mirror.
    pub fn closes_mirror(&self) -> bool {
        self.promotion().is_some() && self.stored.closes_mirror
    }

    /// The deadline of the promotion that the topic is part of, which also identifies that promotion.
    pub fn promotion(&self) -> Option<i64> {
        (self.state == MirrorState::Promoting).then_some(self.stored.promotion_ms)
    }

    /// Why a partition's log differs from the source's, if it does. It is then never copied again.
    pub fn divergence(&self, index: i32) -> Option<&str> {
        self.partitions.get(&index)?.divergence.as_deref()
    }

    /// How many offsets the source deleted before they were copied.
    pub fn missed(&self) -> i64 {
        self.partitions.values().map(|partition| partition.missed).sum()
    }
}

impl Mirror {
    pub fn source_cluster_id(&self) -> &str {
        &self.stored.source_cluster_id
    }

    pub fn is_paused(&self) -> bool {
        self.stored.is_paused
    }

    /// False once the whole mirror has been promoted or failed over.
    pub fn adds_topics(&self) -> bool {
        !self.stored.is_closed
    }

    pub fn created_ms(&self) -> i64 {
        self.stored.created_ms
    }

    /// The topics that are being copied.
    pub fn copied(&self) -> impl Iterator<Item = &Arc<MirroredTopic>> {
        self.topics.values().filter(|topic| topic.state.is_copying())
    }

    /// The mirrored topics that are job queues at the source.
    pub(crate) fn job_queues(&self) -> impl Iterator<Item = &str> {
        let queues = self
            .copied()
            .filter(|topic| topic.stored.safeguards.as_ref().is_some_and(|known| known.has_jobs));
        queues.map(|topic| &**topic.name())
    }

    /// The name of each stopped topic, its ID at the source, and where the copy of each partition ends.
    pub fn stopped(&self) -> impl Iterator<Item = (&str, Uuid, &[i64])> {
        self.stopped.iter().map(|(name, topic)| (name.as_str(), topic.source_id, &topic.ends[..]))
    }

    /// Whether the mirror copies a topic of this name, or would if the source had one.
    pub fn wants(&self, topic: &str) -> bool {
        match self.topics.get(topic) {
            Some(known) => known.state.is_copying(),
            None => {
                self.adds_topics()
                    && !self.stopped.contains_key(topic)
                    && self
                        .settings
                        .as_ref()
                        .is_ok_and(|settings| super::topics::is_selected(settings, topic))
            }
        }
    }

    /// The IDs of a mirrored or stopped topic. Fails if the mirror has no such topic.
    pub(super) fn source_of(&self, topic: &str) -> Result<TopicIds, ServiceError> {
        let mirrored =
            self.topics.get(topic).map(|copy| TopicIds { id: copy.id(), source_id: copy.source_id });
        let stopped =
            || self.stopped.get(topic).map(|copy| TopicIds { id: copy.id, source_id: copy.source_id });
        mirrored.or_else(stopped).ok_or_else(|| {
            let reason = format!("mirror '{}' has no topic '{topic}'", self.name);
            ServiceError::new(ErrorCode::UnknownTopicOrPartition, reason)
        })
    }
}

impl View {
    /// Builds the view of an image, in time linear in the number of topics if there is a mirror.
    /// `earlier` saves parsing the settings again.
    pub(super) fn of(image: &Arc<MetadataImage>, earlier: &Self) -> Self {
        let mut topics: BTreeMap<&str, BTreeMap<_, _>> = BTreeMap::new();
        if !image.mirrors.is_empty() {
            for info in image.topics.values() {
                if let (Some(mirror), Some(topic)) =
                    (info.configs.get(MIRROR_NAME), MirroredTopic::of(image, info))
                {
                    topics.entry(mirror).or_default().insert(Arc::clone(&info.name), Arc::new(topic));
                }
            }
        }

        let mirrors = stored::under(image, stored::MIRRORS).map(|(name, value)| {
            let stored: StoredMirror = stored::decode(Some(value));
            let settings = match earlier.mirrors.get(name).filter(|mirror| mirror.stored == stored) {
                Some(unchanged) => unchanged.settings.clone(),
                None => Settings::parse(&stored.settings).map(Arc::new).map_err(|error| error.reason),
            };

            let topics = topics.remove(name).unwrap_or_default();
            let prefix = stored::stopped_key(name, "");
            let stopped = stored::under(image, &prefix).filter(|(topic, _)| !topics.contains_key(*topic));
            let stopped =
                stopped.map(|(topic, value)| (topic.to_owned(), stored::decode(Some(value)))).collect();

            let starts =
                settings.as_ref().map(|parsed| start::load(image, name, parsed.start)).unwrap_or_default();
            let returns = super::returns::states(image, name);
            let mirror = Mirror { name: name.to_owned(), settings, topics, stored, stopped, returns, starts };
            (name.to_owned(), Arc::new(mirror))
        });

        Self { mirrors: mirrors.collect(), image: Arc::clone(image) }
    }

    pub(super) fn mirror(&self, name: &str) -> Result<&Arc<Mirror>, ServiceError> {
        self.mirrors.get(name).ok_or_else(|| unknown(name))
    }
}

/// The view of this node's metadata. It is built again only if the topics or the mirrors have changed.
pub fn current(broker: &Broker) -> Arc<View> {
    let mut view = lock(&broker.state::<Mirrors>().view);
    let image = broker.node().metadata();
    if !view.image.topics.ptr_eq(&image.topics) || !view.image.mirrors.ptr_eq(&image.mirrors) {
        *view = Arc::new(View::of(&image, &view));
    }
    Arc::clone(&view)
}

pub(super) fn unknown(name: &str) -> ServiceError {
    ServiceError::new(ErrorCode::ResourceNotFound, format!("there is no mirror '{name}'"))
}
