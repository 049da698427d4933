use std::{collections::HashSet, sync::Arc};

use bytes::Bytes;
use log_store::{LeaderEpoch, config::LogConfig, erasure::ErasedOffsets};
use proptest::{collection::vec, option, prelude::*, sample};

use super::{
    erasures::{Report, Step},
    features::FeatureLevels,
    *,
};

/// The IDs of these nodes.
pub(crate) fn node_ids(numbers: impl IntoIterator<Item = i32>) -> Vec<NodeId> {
    numbers.into_iter().map(NodeId).collect()
}

/// Builds a topic with three partitions of two replicas each. The replica IDs start at `first`.
fn topic(name: &str, id: u128, first: u64) -> TopicInfo {
    let numbers: Vec<_> = (first..first + 6).map(ReplicaId).collect();
    TopicInfo {
        name: Arc::from(name),
        id: Uuid::from_u128(id),
        partitions: vec![node_ids([1, 2]), node_ids([2, 1]), node_ids([1, 3])],
        replicas: numbers.chunks(2).map(<[_]>::to_vec).collect(),
        configs: BTreeMap::from([("retention.ms".to_owned(), "-1".to_owned())]),
        moves: Moves::default(),
        undeleted: None,
    }
}

#[test]
fn records_survive_their_encoding() {
    let mut grown = topic("b", 6, 9);
    grown.partitions.push(node_ids([3]));
    grown.replicas.push(vec![ReplicaId(70)]);
    let mut spread = grown.clone();
    spread.moves.added.insert(ReplicaId(70));
    let fixed = TopicInfo { moves: Moves { fixed: true, ..Moves::default() }, ..topic("c", 7, 20) };
    let mut moved = spread.clone();
    moved.moves.joining.insert(ReplicaId(70));
    moved.moves.leaving.insert(ReplicaId(9));
    let mut marked = moved.clone();
    marked.moves.pinned.extend([0, 3]);
    marked.moves.abandoned.insert(ReplicaId(8));
    marked.moves.former_factor = Some(5);
    let configs = BTreeMap::from([("log.retention.ms".to_owned(), "5".to_owned())]);
    let records = [
        MetadataRecord::Cluster { id: "abc".to_owned() },
        MetadataRecord::Broker(BrokerInfo {
            id: NodeId(7),
            endpoints: vec![("PLAINTEXT".to_owned(), "host".to_owned(), 9092)],
            rack: Some(String::new()),
            peer: None,
        }),
        MetadataRecord::Broker(BrokerInfo {
            id: NodeId(8),
            endpoints: Vec::new(),
            rack: None,
            peer: Some(PeerInfo {
                address: "host:9093".to_owned(),
                replica: ReplicaId(3),
                directory: Uuid::from_u128(9),
            }),
        }),
        MetadataRecord::Topic(topic("a", 5, 9)),
        MetadataRecord::Topic(grown),
        MetadataRecord::Topic(spread),
        MetadataRecord::Topic(fixed),
        MetadataRecord::Topic(moved),
        MetadataRecord::Topic(marked),
        MetadataRecord::BrokerGone {
            directory: Uuid::from_u128(8),
            gone: Gone { node: NodeId(3), replica: ReplicaId(4) },
        },
        MetadataRecord::TopicDeleted { id: Uuid::from_u128(5) },
        MetadataRecord::Definition { key: "k".into(), value: None },
        MetadataRecord::Definition { key: "k".into(), value: Some("v".into()) },
        MetadataRecord::CatalogEntry { topic: Uuid::max(), name: "n".to_owned(), value: None },
        MetadataRecord::CatalogEntry { topic: Uuid::max(), name: "n".to_owned(), value: Some("v".into()) },
        MetadataRecord::ProducerIds { next: 4000 },
        MetadataRecord::Replicas { next: 4000 },
        MetadataRecord::BrokerConfigs { broker: None, configs: configs.clone() },
        MetadataRecord::GroupConfigs { group: "g".to_owned(), configs: configs.clone() },
        MetadataRecord::BrokerConfigs { broker: Some(NodeId(0)), configs },
        MetadataRecord::Features(FeatureLevels { epoch: 3, levels: BTreeMap::from([("a".to_owned(), 1)]) }),
    ];
    for record in records {
        let bytes = record.encode();
        assert_eq!(MetadataRecord::decode(&bytes).unwrap(), record);
        for len in 0..bytes.len() {
            assert!(MetadataRecord::decode(&bytes[..len]).is_err(), "{record:?} cut to {len}");
        }
    }
}

/// Topic records use version 0 whenever possible, so that older releases can read them.
#[test]
fn topic_uses_version_0_while_replica_ids_are_consecutive() {
    let version = |topic: &TopicInfo| MetadataRecord::Topic(topic.clone()).encode()[2..4].to_vec();
    let mut topic = topic("a", 5, 9);
    assert_eq!(version(&topic), [0, 0]);
    topic.partitions.push(node_ids([1, 2]));
    topic.replicas.push(vec![ReplicaId(15), ReplicaId(16)]);
    assert_eq!(version(&topic), [0, 0], "no topic was created in between");
    topic.replicas[3] = vec![ReplicaId(25), ReplicaId(26)];
    assert_eq!(version(&topic), [0, 1]);
}

#[test]
fn replica_ids_are_never_reused() {
    let mut image = MetadataImage::default();
    let first = image.next_replica();
    image.apply(MetadataRecord::Topic(topic("a", 5, first)));
    let a = Arc::clone(&image.topics["a"]);
    assert_eq!(a.replica(0, NodeId(1)), Some(ReplicaId(first)));
    assert_eq!(a.replica(1, NodeId(1)), Some(ReplicaId(first + 3)));
    assert_eq!(a.replica(2, NodeId(3)), Some(ReplicaId(first + 5)));
    assert_eq!(a.replica(2, NodeId(2)), None);
    assert_eq!(a.replica(3, NodeId(1)), None);
    assert_eq!(
        a.placed_on(NodeId(1)).collect::<Vec<_>>(),
        [(0, ReplicaId(first)), (1, ReplicaId(first + 3)), (2, ReplicaId(first + 4))]
    );
    image.apply(MetadataRecord::TopicDeleted { id: a.id });
    assert!(image.topics.is_empty() && image.topics_by_id.is_empty());
    assert_eq!(image.next_replica(), first + 6);
    assert!(
        image.is_replica_id_allocated(ReplicaId(first + 5))
            && !image.is_replica_id_allocated(ReplicaId(first + 6))
    );
}

#[test]
fn a_log_is_rewritten_when_it_is_long() {
    let mut image = MetadataImage::default();
    assert!(!image.wants_rewrite(0));
    image.next_offset = 10_100;
    assert!(image.wants_rewrite(0) && !image.wants_rewrite(9_000));
}

#[test]
fn names_collide_by_dot_and_underscore() {
    let mut image = MetadataImage::default();
    image.apply(MetadataRecord::Topic(topic("a.b", 5, 1)));
    assert_eq!(image.colliding("a_b").map(|topic| &*topic.name), Some("a.b"));
    assert!(image.colliding("a.b").is_none(), "the same name is no collision");
    assert!(image.colliding("ab").is_none());
    image.apply(MetadataRecord::TopicDeleted { id: Uuid::from_u128(5) });
    assert!(image.colliding("a_b").is_none());
}

/// Dynamic broker configs apply to topics without overrides. Per-broker values take precedence over cluster-wide
/// ones.
#[test]
fn settings_of_brokers_are_defaults_of_topics() {
    let mut image = MetadataImage::default();
    let own = LogConfig { retention_bytes: Some(7), ..LogConfig::default() };
    assert_eq!(image.log_defaults(NodeId(1), &own), own);
    let mut set = |broker, value: Option<&str>| {
        let configs = value.map(|value| ("log.retention.ms".to_owned(), value.to_owned()));
        image.apply(MetadataRecord::BrokerConfigs { broker, configs: configs.into_iter().collect() });
        (image.log_defaults(NodeId(1), &own).retention_ms, image.log_defaults(NodeId(2), &own).retention_ms)
    };
    assert_eq!(set(None, Some("1000")), (Some(1000), Some(1000)));
    assert_eq!(set(Some(NodeId(1)), Some("-1")), (None, Some(1000)));
    assert_eq!(set(Some(NodeId(1)), None), (Some(1000), Some(1000)));
    assert_eq!(set(None, None), (own.retention_ms, own.retention_ms));
    assert_eq!(image.log_defaults(NodeId(1), &own), own);
}

/// A change that users can make to the metadata.
#[derive(Clone, Debug)]
enum Change {
    Create(&'static str, Vec<Vec<NodeId>>),
    Delete(sample::Index),
    Grow(sample::Index, Vec<Vec<NodeId>>),
    Alter(sample::Index, Configs),
    Brokers(Option<NodeId>, Configs),
    Catalog(sample::Index, String, Option<String>),
    Definition(String, Option<String>),
    ProducerIds,
    Erase(sample::Index, Vec<u8>),
    /// A node reports a step of an erasure.
    Report(sample::Index, Step),
}

fn changes() -> impl Strategy<Value = Vec<Change>> {
    let placements = || vec(sample::subsequence(node_ids([1, 2, 3]), 1..=3), 1..4);
    let configs = || {
        let name = sample::select(vec!["retention.ms", "retention.bytes", "log.retention.ms"]);
        vec((name.prop_map(str::to_owned), "[0-9]{1,3}"), 0..3)
            .prop_map(|configs| configs.into_iter().collect::<Configs>())
    };
    let name = sample::select(vec!["a", "a.b", "a_b", "c.d_e", "c_d.e", "f"]);
    let index = any::<sample::Index>;
    let step = prop_oneof![
        (0..9_u64).prop_map(|replica| Step::Replica(ReplicaId(replica))),
        Just(Step::Sweep),
        "[a-z]{0,3}".prop_map(Step::Problem),
    ];
    vec(
        prop_oneof![
            4 => (name, placements()).prop_map(|(name, placed)| Change::Create(name, placed)),
            2 => index().prop_map(Change::Delete),
            2 => (index(), placements()).prop_map(|(topic, placed)| Change::Grow(topic, placed)),
            1 => (index(), configs()).prop_map(|(topic, configs)| Change::Alter(topic, configs)),
            1 => (option::of((1..3).prop_map(NodeId)), configs()).prop_map(|(broker, configs)| Change::Brokers(broker, configs)),
            2 => (index(), "[ab]", option::of("[0-9]")).prop_map(|(topic, name, value)| Change::Catalog(topic, name, value)),
            2 => ("[ab]", option::of("[0-9]")).prop_map(|(key, value)| Change::Definition(key, value)),
            1 => Just(Change::ProducerIds),
            2 => (index(), vec(any::<u8>(), 1..9)).prop_map(|(topic, lengths)| Change::Erase(topic, lengths)),
            4 => (index(), step).prop_map(|(erasure, step)| Change::Report(erasure, step)),
        ],
        0..40,
    )
}

/// The records that make the change.
fn planned(image: &MetadataImage, change: Change, id: u128) -> Vec<MetadataRecord> {
    let Change::Erase(index, lengths) = change else {
        return Vec::from_iter(planned_record(image, change, id));
    };
    let topics: Vec<_> = image.topics.values().collect();
    if topics.is_empty() {
        return Vec::new();
    }
    let mut offsets = ErasedOffsets::new(LeaderEpoch::new(id as i32));
    for length in lengths.into_iter().map(i64::from) {
        offsets.push(offsets.end() + length..offsets.end() + 2 * length + 1);
    }
    image.plan_erasure(topics[index.index(topics.len())], vec![(0, offsets)]).unwrap().concat()
}

/// `None` if there is nothing to change.
fn planned_record(image: &MetadataImage, change: Change, id: u128) -> Option<MetadataRecord> {
    let pick = |index: sample::Index| {
        let topics: Vec<_> = image.topics.values().cloned().collect();
        (!topics.is_empty()).then(|| (**index.get(&topics)).clone())
    };
    Some(match change {
        Change::Create(name, partitions) => {
            if image.topics.contains_key(name) || image.colliding(name).is_some() {
                return None;
            }
            let replicas = image.number(&partitions);
            let (name, id) = (Arc::from(name), Uuid::from_u128(id));
            let (configs, moves) = (Configs::new(), Moves::default());
            MetadataRecord::Topic(TopicInfo {
                name,
                id,
                partitions,
                replicas,
                configs,
                moves,
                undeleted: None,
            })
        }
        Change::Delete(index) => MetadataRecord::TopicDeleted { id: pick(index)?.id },
        Change::Grow(index, added) => {
            let mut topic = pick(index)?;
            topic.replicas.extend(image.number(&added));
            topic.partitions.extend(added);
            MetadataRecord::Topic(topic)
        }
        Change::Alter(index, configs) => MetadataRecord::Topic(TopicInfo { configs, ..pick(index)? }),
        Change::Brokers(broker, configs) => MetadataRecord::BrokerConfigs { broker, configs },
        Change::Catalog(index, name, value) => {
            MetadataRecord::CatalogEntry { topic: pick(index)?.id, name, value: value.map(Bytes::from) }
        }
        Change::Definition(key, value) => {
            MetadataRecord::Definition { key: key.into(), value: value.map(Bytes::from) }
        }
        Change::Erase(..) => return None,
        Change::Report(index, step) => {
            let all: Vec<_> = image.erasures.unfinished.iter().collect();
            let (key, unfinished) = *all.get(index.index(all.len().max(1)))?;
            let report = Report { key: *key, node: NodeId(1), version: unfinished.progress.begun, step };
            assert_eq!(
                Report::decode_all(&Report::encode_all(std::slice::from_ref(&report))).unwrap()[0],
                report
            );
            image.plan_report(report)?
        }
        Change::ProducerIds => {
            MetadataRecord::ProducerIds { next: image.next_producer_id + PRODUCER_ID_BLOCK }
        }
    })
}

/// The image of a node that reads these records from its log.
fn replayed(records: &[MetadataRecord]) -> MetadataImage {
    let mut image = MetadataImage::default();
    for record in records {
        image.apply(MetadataRecord::decode(&record.encode()).unwrap());
    }
    image
}

proptest! {
    /// No sequence of changes allocates a replica ID twice, and the name collision index agrees with a full scan.
    #[test]
    fn any_changes_read_the_same_from_the_log_and_from_its_rewrite(changes in changes()) {
        let (mut image, mut log) = (MetadataImage::default(), Vec::new());
        let mut allocated = HashSet::new();
        for (id, change) in changes.into_iter().enumerate() {
            let before = image.clone();
            for record in planned(&before, change, id as u128) {
                image.apply(record.clone());
                log.push(record);
            }
            for topic in image.topics.values() {
                let known = before.topics_by_id.get(&topic.id).map_or(0, |known| known.replicas.len());
                for replica in topic.replicas[known..].iter().flatten() {
                    prop_assert!(allocated.insert(*replica), "{replica:?} was already allocated");
                    prop_assert!(image.is_replica_id_allocated(*replica) && !before.is_replica_id_allocated(*replica));
                }
            }
        }
        prop_assert!(image.catalog.iter().all(|(topic, ..)| image.topics_by_id.contains_key(&topic)));
        prop_assert_eq!(&replayed(&log), &image);
        prop_assert_eq!(&replayed(&image.to_records()), &image);
        // Compaction appends the whole image to the metadata log, so replaying the old and the appended records
        // must give the same image.
        log.extend(image.to_records());
        prop_assert_eq!(&replayed(&log), &image);
        for name in ["a", "a.b", "a_b", "c.d_e", "c_d.e", "c.d.e", "f"] {
            let collides = |topic: &&Arc<TopicInfo>| {
                *topic.name != *name && topic.name.replace('.', "_") == name.replace('.', "_")
            };
            prop_assert_eq!(image.colliding(name), image.topics.values().find(collides));
        }
    }

    /// On arbitrary input the parser neither panics nor allocates for a count that exceeds the input.
    #[test]
    fn parser_handles_arbitrary_bytes(
        kind in prop_oneof![0..10_u16, Just(17), Just(22)],
        version in 0..4_u16,
        body in vec(prop_oneof![4 => Just(0), 2 => 0..4_u8, 1 => any::<u8>()], 0..200),
    ) {
        let _ = Report::decode_all(&body);
        let bytes = [&kind.to_be_bytes()[..], &version.to_be_bytes(), &body].concat();
        if let Ok(record) = MetadataRecord::decode(&bytes) {
            prop_assert_eq!(MetadataRecord::decode(&record.encode()).unwrap(), record);
        }
    }
}
