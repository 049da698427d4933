//! What the operations need from the `mirror` crate, which has the Kafka client.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    sync::Arc,
};

use alluvium_protocol::ErrorCode;
use alluvium_service_core::error::ServiceError;
use futures_util::future::BoxFuture;
use replication::metadata::access::acl::Acl;
use uuid::Uuid;

use super::{Comparison, Mirror, Settings, SourceTopic, replica::LocalLog, stopped::StoppedCopies};
use crate::reverse::plan::{ForkRequest, FoundFork, Lineage};
pub use crate::start::{Starts, TopicStart};

pub trait Source: Send + Sync {
    /// See [`super::cutover::late_writes`].
    fn late_writes(
        &self,
        mirror: Arc<Mirror>,
        copies: StoppedCopies,
    ) -> BoxFuture<'static, Result<BTreeMap<String, Option<i64>>, String>>;

    /// Looks at a source for which there is no mirror yet.
    fn survey(&self, settings: Arc<Settings>) -> BoxFuture<'static, Result<Survey, String>>;

    /// Finds the offsets of a new mirror's start position in these topics.
    fn find_starts(
        &self,
        settings: Arc<Settings>,
        topics: BTreeSet<String>,
    ) -> BoxFuture<'static, Result<Starts, String>>;

    /// Asks the source about the topics of these names, which this cluster has too.
    fn lineage(
        &self,
        settings: Arc<Settings>,
        topics: Vec<String>,
    ) -> BoxFuture<'static, Result<Lineage, String>>;

    /// Finds up to where the logs of partitions agree. Each request has its own result.
    fn forks(
        &self,
        settings: Arc<Settings>,
        requests: Vec<ForkRequest>,
    ) -> BoxFuture<'static, Result<Vec<Result<FoundFork, String>>, String>>;

    /// Compares records for a few seconds.
    fn compare(&self, request: CompareRequest) -> BoxFuture<'static, Result<Comparison, ServiceError>>;
}

#[derive(Default)]
pub struct Survey {
    pub cluster_id: String,
    /// Those that match the patterns.
    pub topics: Vec<SourceTopic>,
    pub groups: Vec<String>,
    pub warnings: Vec<String>,
    /// Those that the source's ACLs name.
    pub principals: Vec<String>,
    /// Only for a mirror that follows them.
    pub acls: Option<Result<BTreeSet<Acl>, String>>,
}

pub struct CompareRequest {
    pub mirror: Arc<Mirror>,
    pub topic: Arc<str>,
    pub source_id: Uuid,
    pub partition: i32,
    pub log: LocalLog,
    /// The copied offsets that the local log has.
    pub range: Range<i64>,
    /// See [`super::verify`].
    pub rest: Option<(i64, i64)>,
    pub is_compacted: bool,
}

/// The error for a source that cannot be reached or read. Retrying at once would not help.
pub fn unusable(reason: String) -> ServiceError {
    ServiceError::new(ErrorCode::InvalidConfig, format!("cannot read the source: {reason}"))
}
