//! The admin port: metrics and health.
//!
//! | path | says |
//! | --- | --- |
//! | `/metrics` | everything counted, in Prometheus' text format |
//! | `/livez` | neither the runtime that serves clients nor the disk is stuck; ignores recovery, so that no probe kills a recovering broker |
//! | `/readyz` | 200 once clients are served; with `?strict=1` only while all copies of what is here are in sync; with `?caught-up=1` from the moment on when its own were |
//! | `/healthz` | this node's checks and the cluster's (`health`) as JSON, with reasons |
//! | `/events` | the last moves of leaders and replicas that this broker made, and the last rebalances of its groups, with causes |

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

/// How often the clients' runtime reports that it runs.
const TICK: Duration = Duration::from_secs(1);
/// A runtime that reported nothing for so long is stuck: no handler keeps it that long, on any disk or machine.
const STUCK: Duration = Duration::from_secs(30);

/// A disk that completed no write for so long fails `/livez`.
const DISK_STUCK: Duration = Duration::from_secs(10);

/// What the admin port knows: the broker, once it has started.
#[derive(Clone)]
pub struct Admin {
    clock: Clock,
    broker: Arc<OnceLock<Arc<Broker>>>,
    recovery: Arc<Mutex<Option<Progress>>>,
    ticked: Arc<Mutex<Option<Instant>>>,
    /// Whether all replicas here were in sync at some time since the start.
    has_caught_up: Arc<AtomicBool>,
}

impl Admin {
    /// The admin port of a broker that is starting.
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
        // It is not set yet: a server starts one broker.
        let _ = self.broker.set(broker);
    }

    /// Reports, again and again, that the runtime on which it is called still runs.
    pub async fn tick(self) {
        loop {
            *self.ticked.lock().unwrap_or_else(PoisonError::into_inner) = Some(self.clock.instant());
            tokio::time::sleep(TICK).await;
        }
    }

    /// Whether the runtime that calls [`Admin::tick`] still runs; true before the first tick, when nothing is known.
    fn turns(&self) -> bool {
        let ticked = *self.ticked.lock().unwrap_or_else(PoisonError::into_inner);
        ticked.is_none_or(|ticked| self.clock.instant().saturating_duration_since(ticked) < STUCK)
    }

    /// Returns what stores how far recovery is. The node keeps it, so it must not hold the broker: neither would ever be dropped.
    pub fn recovery_observer(&self) -> impl Fn(Progress) + Send + Sync + use<> {
        let recovery = Arc::clone(&self.recovery);
        move |progress| *recovery.lock().unwrap_or_else(PoisonError::into_inner) = Some(progress)
    }

    /// Recovery in words.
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

/// The routes.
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
    match admin.turns() {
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
    let asks = |what: &str| query.as_deref().is_some_and(|query| query.split('&').any(|part| part == what));
    let behind = match admin.broker.get() {
        Some(broker) if asks("strict=1") => {
            not_in_sync(broker, |topic, index, in_sync| match broker.node.metadata().moves_are_paused() {
                true => in_sync.len() + topic.moving(index).0.len() >= topics::replicas(topic, index),
                false => in_sync.len() >= topics::replicas(topic, index) && !topic.is_moving(index),
            })
        }
        // Once is enough: a probe that failed with every other broker would take all of them out of service.
        Some(broker) if asks("caught-up=1") && !admin.has_caught_up.load(Ordering::Relaxed) => {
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

/// The number of partitions with a replica here whose nodes in sync are not enough: another broker must not be stopped now. A
/// partition with a single replica never counts, because waiting would not help it.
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
    let turns = admin.turns();
    let mut checks = vec![
        check("broker", state == "ready", state),
        check("runtime", turns, if turns { "it turns" } else { "it is stuck" }),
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
        // asking a stalled disk for its free space might never return
        checks.push(match broker.node.disk_stall().map_or_else(|| Ok(broker.node.disk_space()), Err) {
            Err(stall) => {
                check("disk", false, &format!("it is stalled: no write has completed for {stall:?}"))
            }
            Ok(Ok(space)) => {
                let refused = if space.full { "; produce is refused" } else { "" };
                let reason = format!(
                    "{} bytes are free, {} of them reserved{refused}",
                    space.free_bytes, space.reserve_bytes
                );
                check("disk", !space.full, &reason)
            }
            Ok(Err(error)) => check("disk", false, &format!("its free space is not known: {error}")),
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

/// Lists the partitions that are offline, and those in which a reader found damage.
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
        _ => "The cluster replaces a corrupt replica by itself if a majority of the others is in sync; `alluvium doctor` repairs a sole replica, and `alluvium cluster recover` continues without a majority".to_owned(),
    };
    check("partitions", false, &format!("{}{more}. {remedy}", named.join("; ")))
}

/// Lists the files that recovery set aside because no metadata names their partition.
fn unclaimed(broker: &Broker) -> Option<Value> {
    let names = recovery::unclaimed(&RealDisk, &broker.config.data_dir);
    (!names.is_empty()).then(|| {
        let dir = broker.config.data_dir.join(UNCLAIMED);
        let reason = format!(
            "{} holds {}, which no replica serves and which may hold acknowledged records: move them out of the data directory, or \
             restore what told of them",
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

    /// The progress of a recovery can be read, and no probe kills the broker for it.
    #[tokio::test]
    async fn a_start_is_told_in_words() {
        let admin = Admin::new(Clock::starting_at(0));
        let told = async |answer: axum::response::Response| {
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
            let (code, body) = told(health(State(admin.clone())).await.into_response()).await;
            let body: Value = serde_json::from_str(&body).unwrap();
            let checks = [
                check("broker", false, "starting"),
                check("runtime", true, "it turns"),
                check("recovery", false, words),
            ];
            assert_eq!((code, body), (503, json!({ "healthy": false, "checks": checks })));
        }
        let ready = told(ready(State(admin.clone()), RawQuery(None)).await.into_response()).await;
        assert_eq!(ready, (503, "starting\n".to_owned()));
        assert_eq!(told(live(State(admin)).await.into_response()).await, (200, "ok\n".to_owned()));
    }

    #[tokio::test(start_paused = true)]
    async fn a_runtime_that_does_not_turn_is_seen() {
        let admin = Admin::new(Clock::starting_at(0));
        assert!(admin.turns(), "it starts");
        let ticking = tokio::spawn(admin.clone().tick());
        tokio::time::sleep(STUCK * 2).await;
        assert!(admin.turns());
        ticking.abort();
        tokio::time::advance(STUCK / 2).await;
        assert!(admin.turns());
        tokio::time::advance(STUCK).await;
        assert!(!admin.turns());
    }
}
