//! The administration of tiered storage. `replication` does the uploads and the reads.
//!
//! `status` collects a report from each node. A *task* is a flush, a verification or a reset: `dispatch` sends it to each
//! leader, where `runs` keeps it going between requests, and `work` does it for one partition.
//!
//! `location` pauses, moves and removes the bucket, and `shutdown` flushes before a node stops.

pub mod api;
pub(crate) mod checkpoints;
mod detach;
mod dispatch;
mod location;
mod runs;
mod shutdown;
pub(crate) mod status;
mod work;

use alluvium_config::{bucket::URL, topic_names::TRANSACTION_STATE};
use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    configs::compaction::FindReleased,
    partitions::Topic,
    rpc,
    schemas::writer::SchemaBackup,
};

pub fn register(broker: &mut Broker) {
    broker.set_state(runs::Runs::default());
    broker.extend::<dyn SchemaBackup>(&checkpoints::SchemasInBucket);
    rpc::register::<status::PullTierStatus>(broker);
    rpc::register::<checkpoints::PullCheckpoint>(broker);
    rpc::register::<checkpoints::FlushOffsets>(broker);
    rpc::register::<runs::RunTierTask>(broker);
    rpc::register::<detach::Detach>(broker);
    rpc::register::<location::ChangeArchive>(broker);
    rpc::register::<location::PullBucket>(broker);
    rpc::register::<FindReleased>(broker);
}

/// The cluster's bucket, or this node's until the controller has created the archive.
pub(crate) fn bucket_url(broker: &Broker) -> Option<String> {
    let configured = || broker.config().values.get(URL).map(|setting| setting.0.clone());
    let stored = broker.node().metadata().archive.as_ref().map(|archive| archive.url.clone());
    stored.or_else(configured).filter(|url| !url.is_empty())
}

fn is_in_bucket(topic: &Topic) -> bool {
    topic.config.remote.is_enabled && **topic.name() != *TRANSACTION_STATE
}

fn is_uploaded(topic: &Topic) -> bool {
    is_in_bucket(topic) && topic.config.remote.uploads()
}
