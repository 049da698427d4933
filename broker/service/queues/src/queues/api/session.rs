//! Acknowledges and acquires records in a share session, on the partitions that this node leads (KIP-932).

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use alluvium_protocol::ErrorCode;
use alluvium_service_core::{
    access::{
        AccessCheck,
        quotas::{TokenBucket, throttle_time_ms},
    },
    accounting::Flow,
    broker::{Broker, BrokerAddress, BrokerInternals},
    configs::{group_settings::Reset, queue_policy::QueuePolicy},
    context::Context,
    error::{CurrentLeader, ServiceError},
    groups::api::check_share_member_id,
};
use consumer_groups::{
    assigned::PartitionId,
    share::queue::{FetchLimit, locks::LockTerms},
};
use futures_util::future::join_all;
use replication::metadata::access::Quota;
use uuid::Uuid;

use crate::queues::{
    AckRanges, AcquiredBatches, Consumer, Queues, ShareConsumer,
    sessions::{FINAL_EPOCH, INITIAL_EPOCH},
    settings::lock_ms,
};

/// Cap on `max_wait_ms`, because a waiting request holds memory.
const MAX_WAIT: Duration = Duration::from_secs(30);

pub struct SessionRequest<A> {
    pub member: ShareConsumer,
    /// 0 opens the session and -1 closes it.
    pub epoch: i32,
    /// The partitions in the request. For a partition with acknowledgements, the value is a function that decodes them.
    /// Decoded acknowledgements can be much larger than the request, so they are decoded one partition at a time, after
    /// authorization.
    pub partitions: BTreeMap<PartitionId, Option<A>>,
    /// Partitions to remove from the session.
    pub forgotten: Vec<(Uuid, Vec<i32>)>,
    pub renews_locks: bool,
    /// If `None`, the request only acknowledges records, and does not add `partitions` to the session.
    pub fetch: Option<FetchLimits>,
}

/// No records are acquired unless `max_records` and `max_bytes` are positive.
#[derive(Clone, Copy, Default)]
pub struct FetchLimits {
    pub max_records: i32,
    pub min_bytes: i32,
    pub max_bytes: i32,
    pub max_wait_ms: i32,
    /// Whether to exceed `max_records` to finish a batch.
    pub whole_batches: bool,
}

impl FetchLimits {
    fn max_wait(self) -> Duration {
        Duration::from_millis(self.max_wait_ms.try_into().unwrap_or(0)).min(MAX_WAIT)
    }
}

pub struct SessionResponse {
    pub partitions: Results,
    /// The endpoints of the nodes named in `PartitionResult::current_leader`.
    pub leaders: Vec<BrokerAddress>,
    pub lock_timeout_ms: i32,
    pub throttle_time_ms: i32,
}

type Results = BTreeMap<PartitionId, PartitionResult>;

#[derive(Default)]
pub struct PartitionResult {
    pub acquired: Option<AcquiredBatches>,
    pub fetch_error: Option<ServiceError>,
    pub acknowledge_error: Option<ServiceError>,
    /// After NOT_LEADER_OR_FOLLOWER: the leader's node ID and epoch, or (-1, -1) if there is no leader.
    pub current_leader: Option<CurrentLeader>,
}

/// Updates the share session, persists the acknowledgements, and then acquires records.
pub async fn share_fetch(
    broker: &Arc<Broker>,
    context: &Context,
    request: SessionRequest<impl FnOnce() -> Result<AckRanges, ServiceError>>,
) -> Result<SessionResponse, ServiceError> {
    AccessCheck::new(broker, context)
        .require_group_read(&request.member.group)
        .map_err(ServiceError::code_only)?;
    validate(&request)?;

    let SessionRequest { member, epoch, partitions, forgotten, fetch, .. } = request;
    let limits = fetch.unwrap_or_default();
    let session = broker.state::<Queues>().sessions.advance(broker, context, &member, epoch, |session| {
        if fetch.is_some() {
            session.extend(partitions.keys());
        }
        for (topic, indexes) in &forgotten {
            for index in indexes {
                session.remove(&PartitionId::new(*topic, *index));
            }
        }
    });
    // The pause keeps the client from retrying in a tight loop.
    if session == Err(ErrorCode::ShareSessionLimitReached) {
        tokio::time::sleep(limits.max_wait()).await;
    }
    let session = session?;

    let mut results: Results = partitions.keys().map(|id| (*id, PartitionResult::default())).collect();
    let access = AccessCheck::new(broker, context);
    let mut writes = Vec::new();
    for (id, decode) in partitions {
        let Some(decode) = decode else { continue };
        let applied = access
            .shares(id.topic_id)
            .map_err(ServiceError::from)
            .and_then(|()| broker.state::<Queues>().acknowledge(broker, &member, id, &decode()?));
        writes.push(async move { (id, async { applied?.await }.await) });
    }
    if epoch == FINAL_EPOCH {
        broker.state::<Queues>().sessions.release_unless_reopened(broker, &member);
    }
    for (id, stored) in join_all(writes).await {
        results.entry(id).or_default().acknowledge_error = stored.err();
    }

    let mut delay = Duration::ZERO;
    if limits.max_records > 0 && limits.max_bytes > 0 && epoch != FINAL_EPOCH {
        delay = acquire(broker, context, &member, limits, session, &mut results).await?;
    }

    let leaders = add_current_leaders(broker, context, &mut results);
    let lock_timeout_ms =
        lock_ms(QueuePolicy::of(broker, &broker.node().metadata(), &member.group).lock()) as i32;
    Ok(SessionResponse {
        partitions: results,
        leaders,
        lock_timeout_ms,
        throttle_time_ms: throttle_time_ms(delay),
    })
}

/// Closes the share sessions of the caller's own connection and releases their records. Requires no permission.
pub fn disconnected(broker: &Broker, context: &Context) {
    broker.state::<Queues>().disconnected(broker, context);
}

fn validate<A>(request: &SessionRequest<A>) -> Result<(), ServiceError> {
    let ShareConsumer { group, member } = &request.member;
    let FetchLimits { max_records, min_bytes, max_bytes, max_wait_ms, .. } =
        request.fetch.unwrap_or_default();
    check_share_member_id(member)?;

    let reason = match request.epoch {
        _ if group.is_empty() || group.len() > i16::MAX as usize => {
            "a group name must be 1 to 32767 bytes long"
        }
        INITIAL_EPOCH if request.fetch.is_none() => return Err(ErrorCode::InvalidShareSessionEpoch.into()),
        INITIAL_EPOCH if request.partitions.values().any(Option::is_some) => {
            "the first request of a share session must not contain acknowledgements"
        }
        _ if request.renews_locks && [max_records, min_bytes, max_bytes, max_wait_ms] != [0; 4] => {
            "a request that renews locks must not fetch records"
        }
        _ => return Ok(()),
    };
    Err(ServiceError::invalid(reason))
}

/// Waits for records, acquires them and adds them to `results`. Returns the throttle time. A client that is over its
/// quota acquires no records.
async fn acquire(
    broker: &Arc<Broker>,
    context: &Context,
    member: &ShareConsumer,
    limits: FetchLimits,
    mut partitions: Vec<PartitionId>,
    results: &mut Results,
) -> Result<Duration, ServiceError> {
    let quota = TokenBucket::of(broker, context, Quota::Fetch);
    // Taking nothing returns the delay that earlier requests have earned.
    if let Some(delay) = quota.as_ref().map(|quota| quota.take(0.0)).filter(|delay| !delay.is_zero()) {
        return Ok(delay);
    }

    let mut remove_denied = |access: &AccessCheck<'_>, partitions: &mut Vec<PartitionId>| {
        partitions.retain(|id| match access.shares(id.topic_id) {
            Ok(_) => true,
            Err(code) => {
                results.entry(*id).or_default().fetch_error = Some(ServiceError::code_only(code));
                false
            }
        });
    };
    let access = AccessCheck::new(broker, context);
    remove_denied(&access, &mut partitions);

    let queues = broker.state::<Queues>();
    let user = &context.principal;
    let budget = broker.budget.of(context);
    let consumer = Consumer { user, unset: Reset::Latest };
    let min_bytes = limits.min_bytes.max(1) as usize;
    queues.wait(broker, &member.group, &partitions, consumer, min_bytes, limits.max_wait()).await;

    // The session and the ACLs may have changed during the wait.
    if queues.sessions.has_moved(context, member) {
        return Err(ErrorCode::ShareSessionNotFound.into());
    }
    if access.is_outdated() {
        let access = AccessCheck::new(broker, context);
        access.require_group_read(&member.group)?;
        remove_denied(&access, &mut partitions);
    }

    let limit = FetchLimit {
        records: limits.max_records as usize,
        bytes: limits.max_bytes as usize,
        whole_batches: limits.whole_batches,
        is_empty: true,
    };
    let mut bytes = 0;
    let mut tally = broker.accounting().tally(context, Flow::Read, "");
    let acquired =
        queues.take(broker, &budget, user, (member, LockTerms::default()), partitions, limit).await;
    for (id, taken) in acquired {
        let result = results.entry(id).or_default();
        match taken {
            Ok(taken) => {
                bytes += taken.batches.len();
                tally.add(Some(id.topic_id), taken.batches.len());
                result.acquired = Some(taken);
            }
            Err(error) if error.is_downloading => {}
            Err(error) => result.fetch_error = Some(error),
        }
    }
    Ok(quota.map_or(Duration::ZERO, |quota| quota.take(bytes as f64)))
}

/// Adds the current leader to NOT_LEADER_OR_FOLLOWER errors, and returns the endpoints of those leaders.
fn add_current_leaders(broker: &Broker, context: &Context, results: &mut Results) -> Vec<BrokerAddress> {
    let image = broker.node().metadata();
    let mut leaders = BTreeSet::new();
    for (&PartitionId { topic_id: topic, index }, result) in results {
        let mut errors = result.fetch_error.iter().chain(&result.acknowledge_error);
        if errors.any(|failure| failure.error == ErrorCode::NotLeaderOrFollower) {
            let topic = broker.partitions().topic_by_id(topic);
            let leader = topic
                .and_then(|topic| broker.partitions().leader(&topic, index))
                .unwrap_or(CurrentLeader::UNKNOWN);
            result.current_leader = Some(leader);
            leaders.insert(leader.node);
        }
    }

    let address = |node| broker.address_of(image.brokers.get(&node)?, context.listener);
    leaders.into_iter().filter_map(address).collect()
}
