//! Runs an operation's requests to a source on the mirrors' thread.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    sync::Arc,
};

use alluvium_protocol::ErrorCode;
use alluvium_service_core::error::ServiceError;
use futures_util::{FutureExt, future::BoxFuture};
use replication::metadata::access::acl::Acl;
use tokio::runtime::Handle;
use uuid::Uuid;

use crate::{
    copying::{compare::Comparisons, forks, late_writes, start, stopped::StoppedCopies, survey},
    local_log::LocalLog,
    report::Comparison,
    reverse::plan::{ForkRequest, FoundFork, Lineage},
    settings::Settings,
    start::Starts,
    topics::SourceTopic,
    view::Mirror,
};

/// The result of a request that is already running. Dropping it does not cancel the request.
type Response<T> = BoxFuture<'static, Result<T, String>>;

/// Part of the broker's state, so it must not hold the broker, which would then never be dropped.
pub(crate) struct SourceRequests {
    runtime: Handle,
    comparisons: Arc<Comparisons>,
}

impl SourceRequests {
    pub(super) fn new(runtime: Handle) -> Self {
        Self { runtime, comparisons: Arc::default() }
    }

    /// Counts the offsets that each promoted or failed-over topic has at the source beyond its copy.
    pub(crate) fn late_writes(
        &self,
        mirror: Arc<Mirror>,
        copies: StoppedCopies,
    ) -> Response<BTreeMap<String, Option<i64>>> {
        self.spawn(late_writes::check(mirror, copies).boxed())
    }

    /// Looks at a source for which there is no mirror yet.
    pub(crate) fn survey(&self, settings: Arc<Settings>) -> Response<Survey> {
        self.spawn(survey::run(settings).boxed())
    }

    /// Finds the offsets of a new mirror's start position in these topics.
    pub(crate) fn find_starts(&self, settings: Arc<Settings>, topics: BTreeSet<String>) -> Response<Starts> {
        self.spawn(start::find(settings, topics).boxed())
    }

    /// Asks the source where its topics of these names were copied from, and for its groups' offsets.
    pub(crate) fn lineage(&self, settings: Arc<Settings>, topics: Vec<String>) -> Response<Lineage> {
        self.spawn(forks::lineage(settings, topics).boxed())
    }

    /// Finds up to where the logs of partitions agree. Each request has its own result.
    pub(crate) fn forks(
        &self,
        settings: Arc<Settings>,
        requests: Vec<ForkRequest>,
    ) -> Response<Vec<Result<FoundFork, String>>> {
        self.spawn(forks::find_all(settings, requests).boxed())
    }

    /// Compares records for a few seconds.
    pub(crate) fn compare(
        &self,
        request: CompareRequest,
    ) -> BoxFuture<'static, Result<Comparison, ServiceError>> {
        let task = self.runtime.spawn(Arc::clone(&self.comparisons).advance(request).boxed());
        task.map(|joined| joined.map_err(|_| ErrorCode::NotLeaderOrFollower)?).boxed()
    }

    fn spawn<T: Send + 'static>(&self, request: BoxFuture<'static, Result<T, String>>) -> Response<T> {
        let task = self.runtime.spawn(request);
        task.map(|joined| joined.unwrap_or_else(|_| Err("this node is stopping".to_owned()))).boxed()
    }
}

/// What a new mirror would find at its source.
#[derive(Default)]
pub(crate) struct Survey {
    pub(crate) cluster_id: String,
    /// Those that match the patterns.
    pub(crate) topics: Vec<SourceTopic>,
    pub(crate) groups: Vec<String>,
    pub(crate) warnings: Vec<String>,
    /// Those that the source's ACLs name.
    pub(crate) principals: Vec<String>,
    /// The source's ACLs, if the mirror has `acls.enable`.
    pub(crate) acls: Option<Result<BTreeSet<Acl>, String>>,
}

pub(crate) struct CompareRequest {
    pub(crate) mirror: Arc<Mirror>,
    pub(crate) topic: Arc<str>,
    pub(crate) source_id: Uuid,
    pub(crate) partition: i32,
    pub(crate) log: LocalLog,
    /// The copied offsets that the local log has.
    pub(crate) range: Range<i64>,
    /// The offset at which the comparison continues, and its end. `None` in the first call.
    pub(crate) rest: Option<(i64, i64)>,
    pub(crate) is_compacted: bool,
}

/// The error for a source that cannot be reached or read. Retrying at once would not help.
pub(crate) fn unusable(reason: String) -> ServiceError {
    ServiceError::new(ErrorCode::InvalidConfig, format!("cannot read the source: {reason}"))
}
