//! The admin port: metrics and health.
//!
//! | path | reports |
//! | --- | --- |
//! | `/metrics` | all metrics, in Prometheus text format |
//! | `/livez` | 200 unless the client runtime or the disk is stuck; also during recovery, so that probes do not kill it |
//! | `/readyz` | 200 once the broker serves clients, unless a restored cluster has superseded its own |
//! | `/readyz?strict=1` | also requires all replicas of this broker's partitions to be in sync |
//! | `/readyz?caught-up=1` | also requires this broker's replicas to have caught up once since startup |
//! | `/healthz` | node and cluster health checks as JSON, with reasons |
//! | `/events` | this broker's recent leader changes, replica moves, group rebalances and audited changes, with causes |
//!
//! A decommissioned node that does not exit is alive, is not ready, and has no metrics.

pub mod connection;
pub mod pages;
pub mod port;

use std::{
    collections::HashMap,
    sync::{
        Arc, Mutex, OnceLock, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use alluvium_formats::time::Rfc3339;
use alluvium_service::{clock::Clock, operations::monitoring::operator::Operator};
use axum::{
    Router,
    extract::{RawQuery, Request, State},
    http::{StatusCode, header},
    middleware::{self, Next},
    response::{IntoResponse, Response},
    routing::get,
};
use replication::Progress;
use serde_json::{Value, json};
use tokio::{runtime, time::Instant};

use crate::history::audited_change;

/// How often each of the broker's Tokio runtimes records a timestamp to show that it is responsive.
const TICK: Duration = Duration::from_secs(1);
/// A runtime is considered stuck if `Admin::tick` has not run for this long. No request
/// handler blocks the runtime for this long, even on slow hardware.
const RUNTIME_STUCK: Duration = Duration::from_secs(30);

/// `/livez` fails if the disk has completed no write for this long.
const DISK_STUCK: Duration = Duration::from_secs(10);

/// Shared state of the admin endpoints. `operator` is unset until startup completes.
#[derive(Clone)]
pub struct Admin {
    clock: Clock,
    operator: Arc<OnceLock<Operator>>,
    recovery: Arc<Mutex<Option<Progress>>>,
    /// The last tick of each runtime.
    ticked: Arc<Mutex<HashMap<runtime::Id, Instant>>>,
    /// Whether all of this broker's replicas have been in sync at some point since startup.
    has_caught_up: Arc<AtomicBool>,
    is_decommissioned: Arc<AtomicBool>,
}

impl Admin {
    /// Creates the state for a broker that is still starting.
    pub fn new(clock: Clock) -> Self {
        Self {
            clock,
            operator: Arc::default(),
            recovery: Arc::default(),
            ticked: Arc::default(),
            has_caught_up: Arc::default(),
            is_decommissioned: Arc::default(),
        }
    }

    /// Called once the broker serves clients.
    pub fn started(&self, operator: Operator) {
        // This cannot fail, because a server starts only one broker.
        let _ = self.operator.set(operator);
    }

    /// Called when the node has left its cluster, if the process stays.
    pub fn decommissioned(&self) {
        self.is_decommissioned.store(true, Ordering::Relaxed);
    }

    /// Records a timestamp every `TICK`, to show that the calling runtime is responsive. Never returns.
    pub async fn tick(self) {
        let runtime = runtime::Handle::current().id();
        loop {
            self.ticked.lock().unwrap_or_else(PoisonError::into_inner).insert(runtime, self.clock.instant());
            tokio::time::sleep(TICK).await;
        }
    }

    /// Whether `Admin::tick` has recently made progress on every runtime that runs it. Also true before the first tick.
    fn is_responsive(&self) -> bool {
        let ticked = self.ticked.lock().unwrap_or_else(PoisonError::into_inner).values().min().copied();
        ticked.is_none_or(|ticked| self.clock.instant().saturating_duration_since(ticked) < RUNTIME_STUCK)
    }

    /// Returns a callback that records recovery progress. The broker's node owns the callback, so capturing the broker
    /// would create a reference cycle. The callback therefore captures only the `recovery` field.
    pub fn recovery_observer(&self) -> impl Fn(Progress) + Send + Sync + use<> {
        let recovery = Arc::clone(&self.recovery);
        move |progress| *recovery.lock().unwrap_or_else(PoisonError::into_inner) = Some(progress)
    }

    /// Describes the progress of recovery.
    fn recovery(&self) -> String {
        match *self.recovery.lock().unwrap_or_else(PoisonError::into_inner) {
            None => "not begun".to_owned(),
            Some(Progress::Reading(bytes)) => format!("read {bytes} bytes of the write-ahead log"),
            Some(Progress::Comparing { done_bytes, total_bytes }) => {
                format!("compared {done_bytes} of {total_bytes} bytes with segments")
            }
            Some(Progress::Writing { done_bytes, total_bytes }) => {
                format!("wrote {done_bytes} of {total_bytes} bytes into segments")
            }
            Some(Progress::Opening { done_logs, total_logs }) => {
                format!("opened {done_logs} of {total_logs} logs")
            }
            Some(Progress::Syncing) => "making it durable".to_owned(),
        }
    }

    fn state(&self) -> &'static str {
        match self.operator.get() {
            None => "starting",
            Some(operator) if operator.broker().stopping.is_set() => "stopping",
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
        .layer(middleware::from_fn_with_state(admin.clone(), unless_decommissioned))
        .with_state(admin)
}

/// Keeps the probes and alerts from treating a decommissioned node as a failed one.
async fn unless_decommissioned(State(admin): State<Admin>, request: Request, next: Next) -> Response {
    if !admin.is_decommissioned.load(Ordering::Relaxed) {
        return next.run(request).await;
    }

    match request.uri().path() {
        "/livez" => "ok\n".into_response(),
        "/metrics" => "# This node was decommissioned.\n".into_response(),
        "/readyz" => (StatusCode::SERVICE_UNAVAILABLE, "decommissioned\n").into_response(),
        "/healthz" => health_response(vec![check("broker", false, "decommissioned")]),
        _ => next.run(request).await,
    }
}

async fn metrics(State(admin): State<Admin>) -> impl IntoResponse {
    match admin.operator.get() {
        Some(operator) => (
            StatusCode::OK,
            [(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")],
            operator.metrics().await,
        ),
        None => (
            StatusCode::SERVICE_UNAVAILABLE,
            [(header::CONTENT_TYPE, "text/plain; charset=utf-8")],
            "the broker is starting\n".to_owned(),
        ),
    }
}

async fn live(State(admin): State<Admin>) -> impl IntoResponse {
    let stall = admin.operator.get().and_then(Operator::disk_stall);
    if !admin.is_responsive() {
        (StatusCode::SERVICE_UNAVAILABLE, "the runtime is stuck\n")
    } else if stall.is_some_and(|stall| stall >= DISK_STUCK) {
        (StatusCode::SERVICE_UNAVAILABLE, "the disk is stalled\n")
    } else {
        (StatusCode::OK, "ok\n")
    }
}

async fn ready(State(admin): State<Admin>, RawQuery(query): RawQuery) -> impl IntoResponse {
    let state = admin.state();
    if state != "ready" {
        return (StatusCode::SERVICE_UNAVAILABLE, format!("{state}\n"));
    }
    if let Some(reason) = admin.operator.get().and_then(Operator::supersession) {
        return (StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n"));
    }

    let has_param =
        |what: &str| query.as_deref().is_some_and(|query| query.split('&').any(|part| part == what));
    let behind = match admin.operator.get() {
        Some(operator) if has_param("strict=1") => operator.out_of_sync_partitions(),
        // After the caught-up check has passed once, it is not evaluated again. If it were, one broker's failure could
        // make this probe fail on all other brokers and take them out of service.
        Some(operator) if has_param("caught-up=1") && !admin.has_caught_up.load(Ordering::Relaxed) => {
            if let Err(reason) = operator.confirm_caught_up().await {
                return (StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n"));
            }
            admin.has_caught_up.store(true, Ordering::Relaxed);
            0
        }
        _ => 0,
    };
    match behind {
        0 => (StatusCode::OK, format!("{state}\n")),
        behind => {
            let message = format!("{behind} partitions of this broker have replicas that are not in sync\n");
            (StatusCode::SERVICE_UNAVAILABLE, message)
        }
    }
}

async fn health(State(admin): State<Admin>) -> impl IntoResponse {
    let state = admin.state();
    let is_responsive = admin.is_responsive();
    let mut checks = vec![
        check("broker", state == "ready", state),
        check("runtime", is_responsive, if is_responsive { "responsive" } else { "stuck" }),
    ];
    if let Some(operator) = admin.operator.get() {
        checks.extend(operator.health_checks().await.iter().map(|it| check(it.name, it.ok, &it.reason)));
    } else {
        checks.push(check("recovery", false, &admin.recovery()));
    }
    health_response(checks)
}

fn health_response(checks: Vec<Value>) -> Response {
    let healthy = checks.iter().all(|check| check["ok"] == true);
    let code = if healthy { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    let body = json!({ "healthy": healthy, "checks": checks });
    (code, [(header::CONTENT_TYPE, "application/json")], format!("{body}\n")).into_response()
}

/// One line of JSON for each event, oldest first.
async fn events(State(admin): State<Admin>) -> impl IntoResponse {
    let mut rows = Vec::new();
    if let Some(operator) = admin.operator.get() {
        let moves = operator.events().into_iter().map(|event| {
            let row = json!({ "event": event.what, "count": event.count, "partitions": event.partitions });
            (event.at_ms, row)
        });
        rows.extend(moves);
        let rebalances = operator.rebalances().into_iter().map(|(group, rebalance)| {
            let event = format!("a group rebalances: {}", rebalance.cause);
            (
                rebalance.started_ms,
                json!({ "event": event, "group": *group, "generation": rebalance.generation }),
            )
        });
        rows.extend(rebalances);
        for change in operator.changes() {
            let mut row = json!(audited_change(&change));
            row["event"] = change.message().into();
            rows.push((change.at_ms, row));
        }
    }
    rows.sort_by_key(|(at_ms, _)| *at_ms);
    let mut out = String::new();
    for (at_ms, mut row) in rows {
        row["time"] = Rfc3339(at_ms).to_string().into();
        out += &format!("{row}\n");
    }
    ([(header::CONTENT_TYPE, "application/x-ndjson")], out)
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
        let status_and_body = async |response: axum::response::Response| {
            let code = response.status().as_u16();
            let body = axum::body::to_bytes(response.into_body(), 1 << 20).await.unwrap();
            (code, String::from_utf8(body.to_vec()).unwrap())
        };
        for (progress, message) in [
            (None, "not begun"),
            (Some(Progress::Reading(7)), "read 7 bytes of the write-ahead log"),
            (
                Some(Progress::Comparing { done_bytes: 7, total_bytes: 9 }),
                "compared 7 of 9 bytes with segments",
            ),
            (Some(Progress::Writing { done_bytes: 8, total_bytes: 9 }), "wrote 8 of 9 bytes into segments"),
            (Some(Progress::Opening { done_logs: 1, total_logs: 2 }), "opened 1 of 2 logs"),
            (Some(Progress::Syncing), "making it durable"),
        ] {
            if let Some(progress) = progress {
                admin.recovery_observer()(progress);
            }
            let (code, body) = status_and_body(health(State(admin.clone())).await.into_response()).await;
            let body: Value = serde_json::from_str(&body).unwrap();
            let checks = [
                check("broker", false, "starting"),
                check("runtime", true, "responsive"),
                check("recovery", false, message),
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
        tokio::time::sleep(RUNTIME_STUCK * 2).await;
        assert!(admin.is_responsive());
        ticking.abort();
        tokio::time::advance(RUNTIME_STUCK / 2).await;
        assert!(admin.is_responsive());
        tokio::time::advance(RUNTIME_STUCK).await;
        assert!(!admin.is_responsive());
    }
}
