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
    fmt::Display,
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use alluvium_formats::time::Rfc3339;
use alluvium_service::{clock::Clock, lock, operations::monitoring::operator::Operator};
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
    last_ticks: Arc<Mutex<HashMap<runtime::Id, Instant>>>,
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
            last_ticks: Arc::default(),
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
            lock(&self.last_ticks).insert(runtime, self.clock.instant());
            tokio::time::sleep(TICK).await;
        }
    }

    /// Whether `Admin::tick` has recently made progress on every runtime that runs it. Also true before the first tick.
    fn is_responsive(&self) -> bool {
        let oldest_tick = lock(&self.last_ticks).values().min().copied();
        oldest_tick
            .is_none_or(|ticked| self.clock.instant().saturating_duration_since(ticked) < RUNTIME_STUCK)
    }

    /// Returns a callback that records recovery progress. It captures only `recovery`: the broker owns the callback, so
    /// capturing `self` would create a reference cycle.
    pub fn recovery_observer(&self) -> impl Fn(Progress) + Send + Sync + use<> {
        let recovery = Arc::clone(&self.recovery);
        move |progress| *lock(&recovery) = Some(progress)
    }

    fn describe_recovery(&self) -> String {
        match *lock(&self.recovery) {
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

    fn phase(&self) -> Phase<'_> {
        match self.operator.get() {
            None => Phase::Starting,
            Some(operator) if operator.broker().stopping.is_set() => Phase::Stopping,
            Some(operator) => Phase::Ready(operator),
        }
    }
}

/// Where the broker is between its start and its exit.
enum Phase<'a> {
    Starting,
    Ready(&'a Operator),
    Stopping,
}

impl Phase<'_> {
    fn name(&self) -> &'static str {
        match self {
            Self::Starting => "starting",
            Self::Ready(_) => "ready",
            Self::Stopping => "stopping",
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
        "/readyz" => unavailable("decommissioned"),
        "/healthz" => health_response(vec![check("broker", false, "decommissioned")]),
        _ => next.run(request).await,
    }
}

async fn metrics(State(admin): State<Admin>) -> Response {
    let Some(operator) = admin.operator.get() else {
        return unavailable("the broker is starting");
    };

    let content_type = [(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")];
    (content_type, operator.metrics().await).into_response()
}

async fn live(State(admin): State<Admin>) -> Response {
    let stall = admin.operator.get().and_then(Operator::disk_stall);
    if !admin.is_responsive() {
        unavailable("the runtime is stuck")
    } else if stall.is_some_and(|stall| stall >= DISK_STUCK) {
        unavailable("the disk is stalled")
    } else {
        "ok\n".into_response()
    }
}

async fn ready(State(admin): State<Admin>, RawQuery(query): RawQuery) -> Response {
    let phase = admin.phase();
    let Phase::Ready(operator) = phase else { return unavailable(phase.name()) };
    // A cluster that was restored from this one's bucket has taken over, so this one rejects all writes.
    if let Some(reason) = operator.supersession() {
        return unavailable(reason);
    }

    let has_parameter =
        |wanted: &str| query.as_deref().is_some_and(|query| query.split('&').any(|pair| pair == wanted));
    if has_parameter("strict=1") {
        let behind = operator.out_of_sync_partitions();
        if behind != 0 {
            return unavailable(format!(
                "{behind} partitions of this broker have replicas that are not in sync"
            ));
        }
    } else if has_parameter("caught-up=1") && !admin.has_caught_up.load(Ordering::Relaxed) {
        if let Err(reason) = operator.confirm_caught_up().await {
            return unavailable(reason);
        }
        // After the caught-up check has passed once, it is not evaluated again. If it were, one broker's failure could
        // make this probe fail on all other brokers and take them out of service.
        admin.has_caught_up.store(true, Ordering::Relaxed);
    }

    "ready\n".into_response()
}

/// Status 503, with one line of text.
fn unavailable(reason: impl Display) -> Response {
    (StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n")).into_response()
}

async fn health(State(admin): State<Admin>) -> Response {
    let phase = admin.phase();
    let is_responsive = admin.is_responsive();
    let mut checks = vec![
        check("broker", matches!(phase, Phase::Ready(_)), phase.name()),
        check("runtime", is_responsive, if is_responsive { "responsive" } else { "stuck" }),
    ];

    if let Some(operator) = admin.operator.get() {
        let results = operator.health_checks().await;
        checks.extend(results.iter().map(|result| check(result.name, result.ok, &result.reason)));
    } else {
        checks.push(check("recovery", false, &admin.describe_recovery()));
    }
    health_response(checks)
}

fn check(name: &str, ok: bool, reason: &str) -> Value {
    json!({ "check": name, "ok": ok, "reason": reason })
}

fn health_response(checks: Vec<Value>) -> Response {
    let healthy = checks.iter().all(|check| check["ok"] == true);
    let code = if healthy { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };

    let body = json!({ "healthy": healthy, "checks": checks });
    (code, [(header::CONTENT_TYPE, "application/json")], format!("{body}\n")).into_response()
}

/// One line of JSON for each event, oldest first.
async fn events(State(admin): State<Admin>) -> impl IntoResponse {
    let mut events = admin.operator.get().map(events_of).unwrap_or_default();
    events.sort_by_key(|event| event.at_ms);

    let mut lines = String::new();
    for Event { at_ms, mut fields } in events {
        fields["time"] = Rfc3339(at_ms).to_string().into();
        lines += &format!("{fields}\n");
    }
    ([(header::CONTENT_TYPE, "application/x-ndjson")], lines)
}

struct Event {
    at_ms: i64,
    fields: Value,
}

fn events_of(operator: &Operator) -> Vec<Event> {
    let mut events = Vec::new();
    for event in operator.events() {
        let fields = json!({ "event": event.what, "count": event.count, "partitions": event.partitions });
        events.push(Event { at_ms: event.at_ms, fields });
    }

    for (group, rebalance) in operator.rebalances() {
        let message = format!("a group rebalances: {}", rebalance.cause);
        let fields = json!({ "event": message, "group": *group, "generation": rebalance.generation });
        events.push(Event { at_ms: rebalance.started_ms, fields });
    }

    for change in operator.changes() {
        let mut fields = json!(audited_change(&change));
        fields["event"] = change.message().into();
        events.push(Event { at_ms: change.at_ms, fields });
    }
    events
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
