//! Who reads and writes the most, in the whole cluster.
//!
//! A topic's row needs DESCRIBE on it, and its keys need READ. Keys come from a sample of the latest records. Only the
//! rows of Kafka clients name topics.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, HashMap},
    ops::RangeInclusive,
    time::Duration,
};

use alluvium_service_core::{
    access::{AccessCheck, CLUSTER},
    broker::BrokerInternals,
    caller::Caller,
    error::ServiceError,
};
use replication::{
    NodeId,
    metadata::{
        MetadataImage,
        access::acl::{Operation, ResourceType},
    },
};
use uuid::Uuid;

pub use crate::monitoring::rates::KINDS;
use crate::monitoring::{
    calls::ask_all,
    rates::{Activity, MeasureRates, Subject, keep_busiest},
};

const SECONDS: RangeInclusive<u64> = 1..=5;
const LIMITS: RangeInclusive<usize> = 1..=1000;
const LISTED_TOPICS: usize = 3;

pub struct TopQuery {
    /// One of [`KINDS`].
    pub by: Option<String>,
    pub seconds: u64,
    /// The number of rows of each kind.
    pub limit: usize,
}

pub struct Top {
    pub rows: Vec<TopRow>,
    pub zones: Vec<ZoneRow>,
    /// The nodes whose traffic is missing.
    pub silent_nodes: Vec<NodeId>,
    /// Whether a node has left out its least busy rows, so that some sums are too low.
    pub is_truncated: bool,
}

/// Rates are per second.
pub struct TopRow {
    pub kind: &'static str,
    pub name: String,
    /// For a client.
    pub user: Option<String>,
    pub write_bytes: f64,
    pub read_bytes: f64,
    /// For a topic or partition.
    pub write_records: Option<f64>,
    pub read_records: Option<f64>,
    /// For a user or client: the seconds of throttling, summed over its connections.
    pub throttled: Option<f64>,
    /// For a user or client: its busiest topics on Kafka's protocol.
    pub topics: Vec<String>,
    /// For a partition: its most frequent keys, each with its share of the records.
    pub keys: Vec<(String, f64)>,
}

pub struct ZoneRow {
    pub purpose: &'static str,
    /// Bytes per second within a rack, between racks, and with an end whose rack is unknown.
    pub bytes: [f64; 3],
}

/// Requires DESCRIBE on the cluster. Names only the topics that the caller may describe, and keys only with READ.
pub async fn top(caller: &Caller, query: TopQuery) -> Result<Top, ServiceError> {
    let Caller { broker, context } = caller;
    AccessCheck::new(broker, context).require(Operation::Describe, CLUSTER)?;
    check(&query)?;
    let responses = ask_all(broker, MeasureRates { duration: Duration::from_secs(query.seconds) }).await;

    let mut activities: HashMap<Subject, Activity> = HashMap::new();
    let mut zones = BTreeMap::new();
    let mut is_truncated = false;
    for measurement in responses.by_node.into_values() {
        is_truncated |= !measurement.is_complete;
        for (subject, activity) in measurement.rows {
            activities.entry(subject).or_default().add(&activity);
        }
        for (traffic, rate) in measurement.zones {
            zones.entry(traffic.purpose).or_insert([0.0; 3])[traffic.route as usize] += rate;
        }
    }

    let names = Names { access: AccessCheck::new(broker, context), image: &broker.node().metadata() };
    let mut rows: Vec<_> = activities.into_iter().collect();
    rows.retain(|(subject, _)| {
        query.by.as_deref().is_none_or(|by| by == subject.kind()) && names.of(subject).is_some()
    });
    keep_busiest(&mut rows, query.limit);

    Ok(Top {
        rows: rows.into_iter().filter_map(|(subject, activity)| names.row(&subject, activity)).collect(),
        zones: zones.into_iter().map(|(purpose, bytes)| ZoneRow { purpose: purpose.name(), bytes }).collect(),
        silent_nodes: responses.silent_nodes,
        is_truncated,
    })
}

fn check(TopQuery { by, seconds, limit }: &TopQuery) -> Result<(), ServiceError> {
    let reason = if by.as_deref().is_some_and(|by| !KINDS.contains(&by)) {
        format!("by must be one of {}", KINDS.join(", "))
    } else if !SECONDS.contains(seconds) {
        format!("seconds must be from {} to {}", SECONDS.start(), SECONDS.end())
    } else if !LIMITS.contains(limit) {
        format!("limit must be from {} to {}", LIMITS.start(), LIMITS.end())
    } else {
        return Ok(());
    };
    Err(ServiceError::invalid(reason))
}

/// Names what the caller may see.
struct Names<'a> {
    access: AccessCheck<'a>,
    image: &'a MetadataImage,
}

impl Names<'_> {
    fn topic(&self, id: &Uuid) -> Option<&str> {
        Some(&*self.image.topics_by_id.get(id)?.name).filter(|name| self.access.may_describe_topic(name))
    }

    fn of(&self, subject: &Subject) -> Option<String> {
        match subject {
            Subject::User(name) | Subject::Client { name, .. } => Some(name.clone()),
            Subject::Topic(id) => self.topic(id).map(str::to_owned),
            Subject::Partition(id, index) => Some(format!("{}-{index}", self.topic(id)?)),
        }
    }

    fn row(&self, subject: &Subject, Activity { rates, topics, keys }: Activity) -> Option<TopRow> {
        let mut topics: Vec<_> =
            topics.iter().filter_map(|(id, bytes)| Some((Reverse(bytes), self.topic(id)?))).collect();
        topics.sort_unstable();

        let may_read = |id| {
            self.topic(id)
                .is_some_and(|name| self.access.is_allowed(Operation::Read, (ResourceType::Topic, name)))
        };
        let shows_keys = matches!(subject, Subject::Partition(id, _) if may_read(id));
        let text = |key: Vec<u8>| {
            String::from_utf8(key).unwrap_or_else(|binary| binary.as_bytes().escape_ascii().to_string())
        };

        let has_records = matches!(subject, Subject::Topic(_) | Subject::Partition(..));
        Some(TopRow {
            kind: subject.kind(),
            name: self.of(subject)?,
            user: if let Subject::Client { user, .. } = subject { Some(user.clone()) } else { None },
            write_bytes: rates.write_bytes,
            read_bytes: rates.read_bytes,
            write_records: has_records.then_some(rates.write_records),
            read_records: has_records.then_some(rates.read_records),
            throttled: (!has_records).then_some(rates.throttled),
            topics: topics.into_iter().take(LISTED_TOPICS).map(|(_, name)| name.to_owned()).collect(),
            keys: if shows_keys {
                keys.into_iter().map(|(key, share)| (text(key), share)).collect()
            } else {
                Vec::new()
            },
        })
    }
}
