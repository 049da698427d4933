//! The messages of a shared subscription that a member has acquired, but may not read. They belong to the other members.
//!
//! A group delivers a returned message first. So the member holds these for a while, to get at those behind them, and then returns
//! them and pauses, so that another member gets them. It holds them for longer each time that they come back. The group's
//! limit of locks bounds their number.

use std::time::Duration;

use alluvium_formats::mqtt::shared_filter;
use alluvium_service_core::{access::AccessCheck, caller::Caller, memory::Share};
use tokio::time::{Instant, sleep};

use super::{Claim, may_read};

const MIN_HOLD: Duration = Duration::from_millis(100);
const MAX_HOLD: Duration = Duration::from_secs(30);
const PAUSE: Duration = Duration::from_millis(250);
/// The memory of a `Claim`, which is the lock on one message. Dropping it returns the message to the group.
const CLAIM_BYTES: usize = 256;

pub(super) struct Declined {
    client: Caller,
    claims: Vec<Claim>,
    memory: Share,
    /// How long `claims` are held.
    hold: Duration,
    /// When the first of `claims` was declined.
    since: Instant,
    /// The highest offset that has been declined.
    highest: i64,
}

impl Declined {
    pub(super) fn new(client: &Caller) -> Self {
        Self {
            client: client.clone(),
            claims: Vec::new(),
            memory: client.budget().charge(0),
            hold: MIN_HOLD,
            since: Instant::now(),
            highest: -1,
        }
    }

    /// Returns the claim if the client may read its message.
    pub(super) fn filter(&mut self, subject: &str, offset: i64, claim: Claim) -> Option<Claim> {
        if may_read(&self.client, subject) {
            return Some(claim);
        }

        if self.claims.is_empty() {
            // An offset that is not new has come back.
            self.hold = if offset <= self.highest { MAX_HOLD.min(2 * self.hold) } else { MIN_HOLD };
            self.since = Instant::now();
        }
        self.highest = self.highest.max(offset);
        self.memory.charge(CLAIM_BYTES);
        self.claims.push(claim);
        None
    }

    /// Returns the messages if it is time, and waits while the client may read nothing of the subscription. The result is the
    /// time within which to call this again.
    pub(super) async fn give_back(&mut self, group: &str) -> Duration {
        if self.claims.is_empty() {
            return Duration::MAX;
        }

        let Caller { broker, context } = &self.client;
        let access = AccessCheck::new(broker, context);
        let filter = shared_filter(group).unwrap_or_default();
        let may_read_any = match filter.split_once(['+', '#']) {
            // `a/#` also matches `a`.
            Some((prefix, _)) => {
                access.may_read_any_topic(&format!("mqtt/{prefix}"))
                    || filter.strip_suffix("/#").is_some_and(|parent| may_read(&self.client, parent))
            }
            None => may_read(&self.client, filter),
        };

        let left = self.hold.saturating_sub(self.since.elapsed());
        if may_read_any && !left.is_zero() {
            return left;
        }

        self.claims = Vec::new();
        self.memory.release();
        sleep(PAUSE).await;
        while !may_read_any && !access.is_outdated() {
            sleep(PAUSE).await;
        }
        Duration::MAX
    }
}
