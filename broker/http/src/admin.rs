//! The admin port: metrics and health.
//!
//! | path | reports |
//! | --- | --- |
//! | `/metrics` | all metrics, in Prometheus text format |
//! | `/livez` | 200 unless the client runtime or the disk is stuck; also during recovery, so that probes do not kill it |
//! | `/readyz` | 200 once the broker serves clients |
//! | `/readyz?strict=1` | also requires all replicas of this broker's partitions to be in sync |
//! | `/readyz?caught-up=1` | also requires this broker's replicas to have caught up once since startup |
//! | `/healthz` | node and cluster health checks as JSON, with reasons |
//! | `/events` | this broker's recent leader changes, replica moves and group rebalances, with causes |

pub mod connection;
pub mod pages;
pub mod port;

use std::{
    sync::{
        Arc, Mutex, OnceLock, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use alluvium_formats::time::Rfc3339;
use alluvium_service::{broker::Broker, clock::Clock, health, health::Check, metrics, topics};
use axum::{
    Router,
    extract::{RawQuery, State},
    http::{StatusCode, header},
    response::IntoResponse,
    routing::get,
};
use log_store::{
    disk::RealDisk,
    recovery::{self, UNCLAIMED},
};
use replication::{Assessment, Progress, metadata::TopicInfo};
use serde_json::{Value, json};
use tokio::time::Instant;

/// Interval between liveness ticks of the runtime that serves clients.
const TICK: Duration = Duration::from_secs(1);
/// The runtime is considered stuck after this long without a tick. No handler blocks it this long, even on slow
/// hardware.
const STUCK: Duration = Duration::from_secs(30);

/// `/livez` fails if the disk has completed no write for this long.
const DISK_STUCK: Duration = Duration::from_secs(10);

/// Shared state of the admin endpoints. `broker` is unset until startup completes.
#[derive(Clone)]
pub struct Admin {
    clock: Clock,
    broker: Arc<OnceLock<Arc<Broker>>>,
    recovery: Arc<Mutex<Option<Progress>>>,
    ticked: Arc<Mutex<Option<Instant>>>,
    /// Whether all of this broker's replicas have been in sync at some point since startup.
    has_caught_up: Arc<AtomicBool>,
}

impl Admin {
    /// Creates the state for a broker that is still starting.
    pub fn new(clock: Clock) -> Self {
        Self {
            clock,
            broker: Arc::default(),
            recovery: Arc::default(),
            ticked: Arc::default(),
            has_caught_up: Arc::default(),
        }
    }

    /// Called once the broker serves clients.
    pub fn started(&self, broker: Arc<Broker>) {
        // This cannot fail, because a server starts only one broker.
        let _ = self.broker.set(broker);
    }

    /// Records a timestamp every `TICK`, to show that the calling runtime is responsive. Never returns.
    pub async fn tick(self) {
        loop {
            *self.ticked.lock().unwrap_or_else(PoisonError::into_inner) = Some(self.clock.instant());
            tokio::time::sleep(TICK).await;
        }
    }

    /// Whether the runtime that runs `Admin::tick` has ticked recently. True before the first tick.
    fn is_responsive(&self) -> bool {
        let ticked = *self.ticked.lock().unwrap_or_else(PoisonError::into_inner);
        ticked.is_none_or(|ticked| self.clock.instant().saturating_duration_since(ticked) < STUCK)
    }

    /// Returns a callback that records recovery progress. The node owns the callback, so capturing the broker would
    /// create a reference cycle.
    pub fn recovery_observer(&self) -> impl Fn(Progress) + Send + Sync + use<> {
        let recovery = Arc::clone(&self.recovery);
        move |progress| *recovery.lock().unwrap_or_else(PoisonError::into_inner) = Some(progress)
    }

    /// Describes the progress of recovery.
    fn recovery(&self) -> String {
        match *self.recovery.lock().unwrap_or_else(PoisonError::into_inner) {
            None => "not begun".to_owned(),
            Some(Progress::Reading(bytes)) => format!("read {bytes} bytes of the write-ahead log"),
            Some(Progress::Comparing(bytes, of)) => format!("compared {bytes} of {of} bytes with segments"),
            Some(Progress::Writing(bytes, of)) => format!("wrote {bytes} of {of} bytes into segments"),
            Some(Progress::Opening(logs, of)) => format!("opened {logs} of {of} logs"),
            Some(Progress::Syncing) => "making it durable".to_owned(),
        }
    }

    fn state(&self) -> &'static str {
        match self.broker.get() {
            None => "starting",
            Some(broker) if broker.stopping.is_set() => "stopping",
            Some(_) => "ready",
        }
    }
}

pub fn router(admin: Admin) -> Router {
    Router::new()
        .route("/metrics", get(metrics))
        .route("/livez", get(live))
        .route("/readyz", get(ready))
        .route("/healthz", get(health))
        .route("/events", get(events))
        .with_state(admin)
}

async fn metrics(State(admin): State<Admin>) -> impl IntoResponse {
    match admin.broker.get() {
        Some(broker) => (
            StatusCode::OK,
            [(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")],
            metrics::render(broker).await,
        ),
        None => (
            StatusCode::SERVICE_UNAVAILABLE,
            [(header::CONTENT_TYPE, "text/plain; charset=utf-8")],
            "the broker is starting\n".to_owned(),
        ),
    }
}

async fn live(State(admin): State<Admin>) -> impl IntoResponse {
    let stall = admin.broker.get().and_then(|broker| broker.node.disk_stall());
    match admin.is_responsive() {
        true if stall.is_some_and(|stall| stall >= DISK_STUCK) => {
            (StatusCode::SERVICE_UNAVAILABLE, "the disk is stalled\n")
        }
        true => (StatusCode::OK, "ok\n"),
        false => (StatusCode::SERVICE_UNAVAILABLE, "the runtime is stuck\n"),
    }
}

async fn ready(State(admin): State<Admin>, RawQuery(query): RawQuery) -> impl IntoResponse {
    let state = admin.state();
    if state != "ready" {
        return (StatusCode::SERVICE_UNAVAILABLE, format!("{state}\n"));
    }
    let has_param =
        |what: &str| query.as_deref().is_some_and(|query| query.split('&').any(|part| part == what));
    let behind = match admin.broker.get() {
        Some(broker) if has_param("strict=1") => {
            not_in_sync(broker, |topic, index, in_sync| match broker.node.metadata().moves_are_paused() {
                true => in_sync.len() + topic.moving(index).0.len() >= topics::replicas(topic, index),
                false => in_sync.len() >= topics::replicas(topic, index) && !topic.is_moving(index),
            })
        }
        // Latch after the first success. Otherwise one broker's failure could fail this probe on all the others and
        // take them out of service.
        Some(broker) if has_param("caught-up=1") && !admin.has_caught_up.load(Ordering::Relaxed) => {
            let own = broker.config.node_id;
            let behind = not_in_sync(broker, |topic, index, in_sync| {
                in_sync.contains(&own) || topic.moving(index).0.contains(&own)
            });
            admin.has_caught_up.fetch_or(behind == 0, Ordering::Relaxed);
            behind
        }
        _ => 0,
    };
    match behind {
        0 => (StatusCode::OK, format!("{state}\n")),
        behind => {
            let words = format!("{behind} partitions of this broker have replicas that are not in sync\n");
            (StatusCode::SERVICE_UNAVAILABLE, words)
        }
    }
}

/// Counts this broker's partitions whose ISR fails `is_enough`. While there are any, it is unsafe to stop another
/// broker. Single-replica partitions are ignored, because waiting would not help them.
fn not_in_sync(broker: &Broker, is_enough: impl Fn(&TopicInfo, i32, &[i32]) -> bool) -> usize {
    let partitions = broker.node.partitions();
    let behind = partitions.iter().filter(|(topic, index, _)| {
        let in_sync = broker.node.leader(topic, *index).map(|leader| leader.in_sync).unwrap_or_default();
        (topics::replicas(topic, *index) > 1 || topic.is_moving(*index))
            && !is_enough(topic, *index, &in_sync)
    });
    behind.count()
}

async fn health(State(admin): State<Admin>) -> impl IntoResponse {
    let state = admin.state();
    let is_responsive = admin.is_responsive();
    let mut checks = vec![
        check("broker", state == "ready", state),
        check("runtime", is_responsive, if is_responsive { "it turns" } else { "it is stuck" }),
    ];
    if let Some(broker) = admin.broker.get() {
        let assessment = health::assess(broker).await;
        checks.push(partitions(broker, &assessment));
        checks.extend(unclaimed(broker));
        let mut failed: Vec<_> =
            health::checks(&assessment, |_| true).iter().filter_map(Check::failure).collect();
        if broker.node.is_out_of_touch() {
            failed.push("this broker is cut off from the others, and its metadata may be stale".to_owned());
        }
        checks.extend((!failed.is_empty()).then(|| check("cluster", false, &failed.join("; "))));
        checks
            .extend(broker.node.metadata_failure().map(|error| check("metadata", false, &error.to_string())));
        // Check for a stall first, because querying a stalled disk for free space could block forever.
        checks.push(match broker.node.disk_stall().map_or_else(|| Ok(broker.node.disk_space()), Err) {
            Err(stall) => {
                check("disk", false, &format!("it is stalled: no write has completed for {stall:?}"))
            }
            Ok(Ok(space)) => {
                let refused = if space.full { "; produce requests are rejected" } else { "" };
                let reason = format!(
                    "{} bytes are free, {} of them reserved{refused}",
                    space.free_bytes, space.reserve_bytes
                );
                check("disk", !space.full, &reason)
            }
            Ok(Err(error)) => check("disk", false, &format!("failed to read the free space: {error}")),
        });
    } else {
        checks.push(check("recovery", false, &admin.recovery()));
    }
    let healthy = checks.iter().all(|check| check["ok"] == true);
    let code = if healthy { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    let body = json!({ "healthy": healthy, "checks": checks });
    (code, [(header::CONTENT_TYPE, "application/json")], format!("{body}\n"))
}

/// One line of JSON for each event, oldest first.
async fn events(State(admin): State<Admin>) -> impl IntoResponse {
    let mut rows = Vec::new();
    if let Some(broker) = admin.broker.get() {
        let moves = broker.node.events().into_iter().map(|event| {
            let row = json!({ "event": event.what, "count": event.count, "partitions": event.partitions });
            (event.at_ms, row)
        });
        rows.extend(moves);
        let rebalances = broker.groups.rebalances(broker).into_iter().map(|(group, rebalance)| {
            let event = format!("a group rebalances: {}", rebalance.cause);
            (
                rebalance.started_ms,
                json!({ "event": event, "group": *group, "generation": rebalance.generation }),
            )
        });
        rows.extend(rebalances);
    }
    rows.sort_by_key(|(at_ms, _)| *at_ms);
    let mut out = String::new();
    for (at_ms, mut row) in rows {
        row["time"] = Rfc3339(at_ms).to_string().into();
        out += &format!("{row}\n");
    }
    ([(header::CONTENT_TYPE, "application/x-ndjson")], out)
}

/// The health check that lists offline partitions and those in which a read found corruption.
fn partitions(broker: &Broker, assessment: &Assessment) -> Value {
    let offline: Vec<String> = broker
        .node
        .partitions()
        .iter()
        .filter_map(|(topic, index, partition)| {
            let reason = match partition.offsets() {
                Err(_) if partition.is_led_elsewhere() => match broker.node.leader(topic, *index) {
                    Some(_) => partition.damage()?,
                    None => "no replica leads".to_owned(),
                },
                Err(error) => error.to_string(),
                Ok(_) => partition.damage()?,
            };
            Some(format!("{}-{index}: {reason}", topic.name))
        })
        .collect();
    if offline.is_empty() {
        return match assessment.offline.len() {
            0 => check("partitions", true, "all partitions are served"),
            count => check("partitions", false, &format!("{count} partitions of the cluster are offline")),
        };
    }
    let (named, rest) = offline.split_at(offline.len().min(100));
    let more = if rest.is_empty() { String::new() } else { format!("; and {} more", rest.len()) };
    let remedy = match broker.node.metadata().brokers.len() {
        0 | 1 => recovery::doctor(&broker.config.data_dir),
        _ => "The cluster replaces a corrupt replica automatically if a majority of the others is in sync; `alluvium \
         doctor` repairs a sole replica, and `alluvium cluster recover` continues without a majority".to_owned(),
    };
    check("partitions", false, &format!("{}{more}. {remedy}", named.join("; ")))
}

/// The health check that lists files that recovery set aside because their partition is not in the metadata.
fn unclaimed(broker: &Broker) -> Option<Value> {
    let names = recovery::unclaimed(&RealDisk, &broker.config.data_dir);
    (!names.is_empty()).then(|| {
        let dir = broker.config.data_dir.join(UNCLAIMED);
        let reason = format!(
            "{} holds {}, which no replica serves and which may hold acknowledged records: move them out of the data \
             directory, or restore the metadata that referred to them",
            dir.display(),
            names.join(", ")
        );
        check("unclaimed", false, &reason)
    })
}

fn check(name: &str, ok: bool, reason: &str) -> Value {
    json!({ "check": name, "ok": ok, "reason": reason })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The admin port reports recovery progress, and the liveness probe passes during recovery.
    #[tokio::test]
    async fn startup_progress_is_reported() {
        let admin = Admin::new(Clock::starting_at(0));
        let status_and_body = async |answer: axum::response::Response| {
            let code = answer.status().as_u16();
            let body = axum::body::to_bytes(answer.into_body(), 1 << 20).await.unwrap();
            (code, String::from_utf8(body.to_vec()).unwrap())
        };
        for (progress, words) in [
            (None, "not begun"),
            (Some(Progress::Reading(7)), "read 7 bytes of the write-ahead log"),
            (Some(Progress::Comparing(7, 9)), "compared 7 of 9 bytes with segments"),
            (Some(Progress::Writing(8, 9)), "wrote 8 of 9 bytes into segments"),
            (Some(Progress::Opening(1, 2)), "opened 1 of 2 logs"),
            (Some(Progress::Syncing), "making it durable"),
        ] {
            if let Some(progress) = progress {
                admin.recovery_observer()(progress);
            }
            let (code, body) = status_and_body(health(State(admin.clone())).await.into_response()).await;
            let body: Value = serde_json::from_str(&body).unwrap();
            let checks = [
                check("broker", false, "starting"),
                check("runtime", true, "it turns"),
                check("recovery", false, words),
            ];
            assert_eq!((code, body), (503, json!({ "healthy": false, "checks": checks })));
        }
        let ready = status_and_body(ready(State(admin.clone()), RawQuery(None)).await.into_response()).await;
        assert_eq!(ready, (503, "starting\n".to_owned()));
        assert_eq!(status_and_body(live(State(admin)).await.into_response()).await, (200, "ok\n".to_owned()));
    }

    #[tokio::test(start_paused = true)]
    async fn stuck_runtime_is_detected() {
        let admin = Admin::new(Clock::starting_at(0));
        assert!(admin.is_responsive(), "it starts");
        let ticking = tokio::spawn(admin.clone().tick());
        tokio::time::sleep(STUCK * 2).await;
        assert!(admin.is_responsive());
        ticking.abort();
        tokio::time::advance(STUCK / 2).await;
        assert!(admin.is_responsive());
        tokio::time::advance(STUCK).await;
        assert!(!admin.is_responsive());
    }
}
