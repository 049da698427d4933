//! Sends spans to a collector, from a thread of its own.

use std::{
    sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use percent_encoding::percent_decode_str;
use prometheus::IntCounterVec;
use ureq::{
    Agent,
    config::ConfigBuilder,
    http::{HeaderName, HeaderValue, Uri},
    typestate::AgentScope,
};

use crate::{Span, Value, otlp};

const MAX_BUFFERED_SPANS: usize = 8192;
const MAX_REQUEST_SPANS: usize = 1024;
/// How long a span waits for others to share its request.
const LINGER: Duration = Duration::from_millis(250);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// A request is sent again after each of these pauses, and then dropped.
const BACKOFFS: [Duration; 3] = [Duration::from_millis(500), Duration::from_secs(2), Duration::from_secs(5)];
const SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(500);

pub struct Collector {
    url: Uri,
    headers: Vec<(HeaderName, HeaderValue)>,
}

impl Collector {
    /// Takes the values of `otlp.endpoint` and `otlp.headers`. An error names the setting, and shows no secret.
    pub fn parse(endpoint: &str, headers: &str) -> Result<Self, (&'static str, &'static str)> {
        let base = endpoint.trim_end_matches('/').trim_end_matches("/v1/traces");
        let is_valid = |url: &Uri| {
            matches!(url.scheme_str(), Some("http" | "https"))
                && url.query().is_none()
                && url.authority().is_some_and(|it| !it.as_str().contains('@'))
        };
        let url = format!("{base}/v1/traces").parse().ok().filter(is_valid);
        let url = url.ok_or((
            "otlp.endpoint",
            "expected a URL such as http://collector:4318, without a user or a query",
        ))?;
        let header = |pair: &str| {
            let (name, value) = pair.split_once('=')?;
            Some((
                name.trim().parse().ok()?,
                percent_decode_str(value.trim()).collect::<Vec<_>>().try_into().ok()?,
            ))
        };
        let headers =
            headers.split(',').filter(|it| !it.trim().is_empty()).map(header).collect::<Option<_>>();
        Ok(Self {
            url,
            headers: headers.ok_or(("otlp.headers", "expected NAME=VALUE pairs, separated by commas"))?,
        })
    }

    /// An error also says whether the request may be sent again.
    fn send(&self, agent: &Agent, body: &[u8]) -> Result<(), (String, bool)> {
        let request = agent.post(&self.url).content_type("application/x-protobuf");
        let request = self.headers.iter().fold(request, |request, (name, value)| request.header(name, value));
        let mut response = request.send(body).map_err(|error| (error.to_string(), true))?;
        // The connection can be used again only after its response is read.
        let _ = response.body_mut().with_config().limit(64 << 10).read_to_vec();
        match response.status().as_u16() {
            200..300 => Ok(()),
            status => Err((format!("HTTP status {status}"), [429, 502, 503, 504].contains(&status))),
        }
    }
}

struct State {
    spans: Vec<Span>,
    /// When the current second began, and the spans admitted in it.
    second: (Instant, u32),
    is_stopping: bool,
    has_stopped: bool,
}

struct Shared {
    state: Mutex<State>,
    changed: Condvar,
    /// Spans by result.
    counters: IntCounterVec,
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn wait(&self, limit: Duration, is_over: impl Fn(&State) -> bool) -> MutexGuard<'_, State> {
        self.changed
            .wait_timeout_while(self.lock(), limit, |it| !is_over(it))
            .unwrap_or_else(PoisonError::into_inner)
            .0
    }

    fn count(&self, result: &str, spans: usize) {
        self.counters.with_label_values(&[result]).inc_by(spans as u64);
    }
}

pub struct Exporter {
    shared: Arc<Shared>,
    max_per_second: u32,
}

impl Exporter {
    /// `client` is called on the new thread, because it loads certificates.
    pub fn start(
        collector: Collector,
        client: fn() -> ConfigBuilder<AgentScope>,
        resource: Vec<(&'static str, Value)>,
        max_per_second: u32,
        counters: IntCounterVec,
    ) -> std::io::Result<Self> {
        let state =
            State { spans: Vec::new(), second: (Instant::now(), 0), is_stopping: false, has_stopped: false };
        let shared = Arc::new(Shared { state: state.into(), changed: Condvar::new(), counters });
        let own = Arc::clone(&shared);
        std::thread::Builder::new().name("otlp".to_owned()).spawn(move || {
            // A redirect would take the secret headers to another server.
            let config =
                client().timeout_global(Some(REQUEST_TIMEOUT)).http_status_as_error(false).max_redirects(0);
            export(&own, &collector, &config.build().into(), &resource);
            own.lock().has_stopped = true;
            own.changed.notify_all();
        })?;
        Ok(Self { shared, max_per_second })
    }

    /// Whether another span may be made. Clients choose what is sampled, so the broker limits the rate.
    pub fn admit(&self) -> bool {
        let second = &mut self.shared.lock().second;
        if second.0.elapsed() >= Duration::from_secs(1) {
            *second = (Instant::now(), 0);
        }
        if second.1 >= self.max_per_second {
            self.shared.count("rate_limited", 1);
            return false;
        }
        second.1 += 1;
        true
    }

    /// Takes a span that `admit` has allowed.
    pub fn record(&self, span: Span) {
        let spans = &mut self.shared.lock().spans;
        if spans.len() >= MAX_BUFFERED_SPANS {
            return self.count_overflow();
        }
        spans.push(span);
        if [1, MAX_REQUEST_SPANS].contains(&spans.len()) {
            self.shared.changed.notify_all();
        }
    }

    /// Counts a span for which there was no room.
    pub fn count_overflow(&self) {
        self.shared.count("buffer_full", 1);
    }

    /// Ends the thread. Blocks for a moment, so that it can send the last spans.
    pub fn stop(&self) {
        self.signal_stop();
        drop(self.shared.wait(SHUTDOWN_TIMEOUT, |it| it.has_stopped));
    }

    fn signal_stop(&self) {
        self.shared.lock().is_stopping = true;
        self.shared.changed.notify_all();
    }
}

impl Drop for Exporter {
    fn drop(&mut self) {
        self.signal_stop();
    }
}

fn export(shared: &Shared, collector: &Collector, agent: &Agent, resource: &[(&str, Value)]) {
    let mut is_failing = false;
    loop {
        drop(shared.wait(Duration::from_secs(3600), |it| it.is_stopping || !it.spans.is_empty()));
        let mut state = shared.wait(LINGER, |it| it.is_stopping || it.spans.len() >= MAX_REQUEST_SPANS);
        let (count, is_stopping) = (state.spans.len().min(MAX_REQUEST_SPANS), state.is_stopping);
        let spans: Vec<_> = state.spans.drain(..count).collect();
        drop(state);
        match count {
            0 if is_stopping => return,
            0 => continue,
            _ => {}
        }
        let (body, mut backoffs) = (otlp::request(resource, spans), BACKOFFS.into_iter());
        loop {
            let Err((reason, is_retriable)) = collector.send(agent, &body) else {
                if std::mem::take(&mut is_failing) {
                    tracing::info!("the OpenTelemetry collector accepts spans again");
                }
                break shared.count("exported", count);
            };
            if !std::mem::replace(&mut is_failing, true) {
                tracing::warn!(url = %collector.url, "failed to export spans (otlp.endpoint needs OTLP over HTTP, usually on port 4318): {reason}");
            }
            let backoff = if is_retriable { backoffs.next() } else { None };
            if shared.wait(backoff.unwrap_or_default(), |it| it.is_stopping).is_stopping {
                return;
            }
            if backoff.is_none() {
                break shared.count("failed", count);
            }
        }
    }
}
