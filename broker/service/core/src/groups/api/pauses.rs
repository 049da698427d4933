//! Pauses and resumes groups and queues, by changing their setting `paused`.
//!
//! Entries are appended and subtracted, so that two people's pauses do not undo each other.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use alluvium_protocol::ErrorCode;
use alluvium_security::Principal;
use consumer_groups::assigned::Kind;
pub use consumer_groups::pause::{Holder, Pause, Pauses, Release, Scope};
use replication::metadata::{
    access::acl::{Operation::Describe, ResourceType::Group},
    features::PAUSED,
};
use serde::{Deserialize, Serialize};

pub use super::uncommitted::Uncommitted;
use super::{routed, uncommitted};
use crate::{
    access::AccessCheck,
    broker::{Broker, BrokerInternals},
    caller::Caller,
    configs::{
        api::{APPEND, ChangeKind, ConfigChange, GROUP, SUBTRACT, alter_one, authorize_changes},
        group_settings::GroupSettings,
        queue_policy::{QueuePolicy, may_pause_by_other_name},
    },
    error::ServiceError,
    groups::{Groups, coordinator_of},
    rpc::{self, Call, CallId, routing::RetryBackoff},
};

pub(crate) fn register(broker: &mut Broker) {
    rpc::register::<GetRelease>(broker);
    uncommitted::register(broker);
}

/// A group's pauses, and how far its members have followed them.
pub struct PauseStatus {
    pub pauses: Pauses,
    pub release: Release,
}

/// The pauses that have not expired, as far as this node knows, and without topics that the caller may not describe.
/// The caller must be allowed to describe the group.
pub fn active(caller: &Caller, group: &str) -> Pauses {
    let access = AccessCheck::new(&caller.broker, &caller.context);
    let mut visible = all_active(&caller.broker, group).entries().to_vec();
    visible.retain(|pause| pause.scope.topic().is_none_or(|topic| access.may_describe_topic(topic)));
    Pauses::new(visible)
}

fn all_active(broker: &Broker, group: &str) -> Pauses {
    let image = broker.node.metadata();
    GroupSettings::of(&broker.config(), &image, group).pauses().active(broker.clock.now_ms())
}

fn is_queue(broker: &Broker, group: &str) -> bool {
    QueuePolicy::of(broker, &broker.node.metadata(), group).is_queue()
}

/// Requires DESCRIBE on the group, or for a queue on its topic.
pub async fn status(caller: &Caller, group: &str) -> Result<PauseStatus, ServiceError> {
    let Caller { broker, context } = caller;
    let is_queue = is_queue(broker, group);
    let access = AccessCheck::new(broker, context);
    if !(is_queue && (access.may_describe_topic(group) || may_pause_by_other_name(&access, group))) {
        access.require(Describe, (Group, group))?;
    }

    let pauses = active(caller, group);
    let release = if pauses.is_empty() {
        Release::default()
    } else if is_queue {
        Release { is_complete: true, ..Release::default() }
    } else {
        ask_coordinator(broker, group).await?.release
    };
    Ok(PauseStatus { pauses, release })
}

/// The time by this node's clock after `duration`.
pub fn time_after(caller: &Caller, duration: Duration) -> i64 {
    caller.broker.clock.now_ms().saturating_add(i64::try_from(duration.as_millis()).unwrap_or(i64::MAX))
}

/// Pauses the scopes, or everything if there are none. Returns the new entries, without waiting for the members.
/// Requires ALTER_CONFIGS and DESCRIBE on the group, or the permission to change a queue's settings.
pub async fn pause(
    caller: &Caller,
    group: &str,
    mut scopes: Vec<Scope>,
    until_ms: Option<i64>,
    uncommitted: Option<Uncommitted>,
) -> Result<Pauses, ServiceError> {
    let broker = &caller.broker;
    caller.confirm_metadata().await?;
    authorize(caller, group)?;
    for scope in &scopes {
        check_exists(caller, scope)?;
    }
    if scopes.is_empty() {
        scopes.push(Scope::All);
    }

    if !is_queue(broker, group) {
        // This fails if the name is mistyped.
        let kind = routed::describe(caller, group).await?.kind;
        let Progress { release, subscribed, .. } = ask_coordinator(broker, group).await?;
        if let Some(protocol) = release.unsupported {
            return Err(cannot_be_paused(group, &protocol));
        }
        if kind != Some(Kind::Share) {
            uncommitted::fill(caller, group, &subscribed, uncommitted).await?;
        }
    }

    let added = Pauses::new(scopes.into_iter().map(|scope| Pause { scope, until_ms }).collect());
    edit(caller, group, APPEND, &added).await?;
    Ok(added)
}

/// The check that changing the setting makes, with an error that names the permission.
fn authorize(caller: &Caller, group: &str) -> Result<(), ServiceError> {
    let access = AccessCheck::new(&caller.broker, &caller.context);
    authorize_changes(&access, (Group, group), [(PAUSED, None)].into_iter()).map_err(|code| {
        ServiceError::new(
            code,
            format!("pausing or resuming '{group:.200}' needs the permission alter-configs on that group"),
        )
    })
}

/// Explains why the members of a group with this assignor or protocol type cannot be paused.
pub fn cannot_be_paused(group: &str, protocol: &str) -> ServiceError {
    let reason = if protocol == "stream" {
        "it is a Kafka Streams application, which fails if its assignment is changed".to_owned()
    } else {
        format!("its members use '{protocol:.100}', whose assignments the coordinator cannot safely change")
    };
    let message = format!("group '{group}' cannot be paused: {reason}; stop its members instead");
    ServiceError::new(ErrorCode::NonEmptyGroup, message)
}

fn check_exists(caller: &Caller, scope: &Scope) -> Result<(), ServiceError> {
    let Some(name) = scope.topic() else { return Ok(()) };
    let with_name = |error: ServiceError| error.of(format_args!("topic '{name}'"));
    let access = AccessCheck::new(&caller.broker, &caller.context);
    access.describes(name).map_err(|code| with_name(code.into()))?;

    let unknown = |reason: String| with_name(ServiceError::new(ErrorCode::UnknownTopicOrPartition, reason));
    let Some(count) = partition_count(&caller.broker, name) else {
        return Err(unknown("there is no such topic".to_owned()));
    };
    match scope.partition() {
        Some(index) if index >= count => {
            Err(unknown(format!("there is no partition {index}; the last is {}", count - 1)))
        }
        _ => Ok(()),
    }
}

fn partition_count(broker: &Broker, topic: &str) -> Option<i32> {
    broker.node.metadata().topics.get(topic).map(|topic| topic.partitions.len() as i32)
}

/// Ends every pause of the scopes, or all pauses if there are no scopes. What a wider pause covers beside them stays
/// paused. Requires the same permissions as [`pause`].
pub async fn resume(caller: &Caller, group: &str, mut scopes: Vec<Scope>) -> Result<(), ServiceError> {
    let broker = &caller.broker;
    caller.confirm_metadata().await?;
    authorize(caller, group)?;
    let current = all_active(broker, group);
    if current.is_empty() && !is_queue(broker, group) {
        routed::describe(caller, group).await?;
    }
    for scope in &scopes {
        // The pause of a topic that has been deleted can still be ended.
        if !current.entries().iter().any(|pause| scope.includes(&pause.scope)) {
            check_exists(caller, scope)?;
        }
    }
    if scopes.is_empty() {
        scopes.push(Scope::All);
    }

    let resumed: BTreeSet<Scope> = scopes.into_iter().collect();
    let mut ended = Vec::new();
    let mut narrowed = Vec::new();
    for pause in current.entries() {
        if resumed.iter().any(|scope| scope.includes(&pause.scope)) {
            ended.push(pause.clone());
        } else if resumed.iter().any(|scope| pause.scope.includes(scope)) {
            ended.push(pause.clone());
            for scope in remainder(broker, group, &pause.scope, &resumed).await? {
                narrowed.push(Pause { scope, until_ms: pause.until_ms });
            }
        }
    }

    // In this order, nothing that stays paused is resumed for a moment.
    if !narrowed.is_empty() {
        edit(caller, group, APPEND, &Pauses::new(narrowed)).await?;
    }
    end(caller, group, &Pauses::new(ended)).await
}

/// What is left of `wide`, which is a topic or everything, without the `resumed` scopes.
async fn remainder(
    broker: &Arc<Broker>,
    group: &str,
    wide: &Scope,
    resumed: &BTreeSet<Scope>,
) -> Result<Vec<Scope>, ServiceError> {
    let topics = match wide.topic() {
        Some(topic) => BTreeSet::from([topic.to_owned()]),
        None if is_queue(broker, group) => BTreeSet::from([group.to_owned()]),
        None => ask_coordinator(broker, group).await?.topics,
    };

    let mut left = Vec::new();
    for topic in topics {
        let Some(count) = partition_count(broker, &topic) else { continue };
        let whole = Scope::Topic(topic.clone());
        if !resumed.iter().any(|scope| whole.includes(scope)) {
            left.push(whole);
        } else if !resumed.contains(&whole) {
            let partitions = (0..count).map(|index| Scope::Partition(topic.clone(), index));
            left.extend(partitions.filter(|partition| !resumed.contains(partition)));
        }
    }
    Ok(left)
}

/// Removes exactly these entries, so that other pauses of the same partitions continue.
pub async fn end(caller: &Caller, group: &str, entries: &Pauses) -> Result<(), ServiceError> {
    edit(caller, group, SUBTRACT, entries).await
}

/// Returns once this node knows the change. Repeating one does no harm, so this retries while the controller fails over.
async fn edit(caller: &Caller, group: &str, kind: ChangeKind, entries: &Pauses) -> Result<(), ServiceError> {
    let change = ConfigChange { name: PAUSED.into(), kind, value: Some(entries.to_string().into()) };
    let attempt = || alter_one(caller, GROUP, group, vec![change.clone()]);
    RetryBackoff::new().retry(attempt).await?;
    caller.confirm_metadata().await
}

async fn ask_coordinator(broker: &Arc<Broker>, group: &str) -> Result<Progress, ServiceError> {
    let call = GetRelease { group: group.to_owned(), metadata_offset: broker.node.metadata().next_offset };
    call.send_with_retries(broker, coordinator_of(group)).await
}

#[derive(Clone, Serialize, Deserialize)]
struct GetRelease {
    group: String,
    /// The coordinator must know the metadata below this offset, or its answer would be about other pauses.
    metadata_offset: i64,
}

#[derive(Serialize, Deserialize)]
struct Progress {
    release: Release,
    /// The topics that the group reads or has offsets in.
    topics: BTreeSet<String>,
    subscribed: BTreeSet<String>,
}

impl Call for GetRelease {
    type Response = Progress;
    const ID: CallId = CallId::Plain(57);

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<Progress, ServiceError> {
        if broker.node.metadata().next_offset < self.metadata_offset {
            let reason = "the group's coordinator does not know its latest settings yet";
            return Err(ServiceError::new(ErrorCode::CoordinatorLoadInProgress, reason));
        }

        let group = &self.group;
        let progress = broker.state::<Groups>().execute(broker, group, |coordinator, now_ms, _| {
            Ok(Progress {
                release: coordinator.release(group, now_ms),
                subscribed: coordinator.subscribed_topics(group),
                topics: coordinator.topics_of(group),
            })
        });
        Ok(progress.await?)
    }
}
