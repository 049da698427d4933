//! Chooses the broker for a client of HTTP, AMQP or MQTT, and moves on to the next one after an error.

use std::time::Duration;

use alluvium_client::failure::{Exit, Failure};
use tokio::time::{Instant, Interval, MissedTickBehavior};

/// How long one request may take.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_BACKOFF: Duration = Duration::from_millis(200);
/// How long a client may fail without interruption before the demo fails.
const RETRY_TIMEOUT: Duration = Duration::from_secs(120);

pub(super) struct Failover {
    /// Names the client in an error message.
    client: &'static str,
    urls: Vec<String>,
    failing_since: Option<Instant>,
}

impl Failover {
    /// `urls` has an entry for each broker.
    pub(super) fn new(client: &'static str, urls: &[String]) -> Self {
        Self { client, urls: urls.to_vec(), failing_since: None }
    }

    pub(super) fn url(&self) -> &str {
        &self.urls[0]
    }

    /// The current URL's host and port.
    pub(super) fn address(&self) -> &str {
        self.url().split_once("://").map_or(self.url(), |(_, address)| address)
    }

    pub(super) fn succeeded(&mut self) {
        self.failing_since = None;
    }

    /// Prepares the next attempt, or fails if there have been only errors for [`RETRY_TIMEOUT`].
    pub(super) async fn failed(&mut self, error: anyhow::Error) -> Result<(), Failure> {
        if self.failing_since.get_or_insert_with(Instant::now).elapsed() >= RETRY_TIMEOUT {
            let message = format!("{}: {}: {error:#}", self.client, self.url());
            return Err(Failure::local(Exit::Failed, "SERVER", self.client, message));
        }
        self.urls.rotate_left(1);
        tokio::time::sleep(RETRY_BACKOFF).await;
        Ok(())
    }
}

/// A timer that ticks at once and then every `period`, without catching up after an outage.
pub(super) fn ticks(period: Duration) -> Interval {
    let mut ticks = tokio::time::interval(period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks
}
