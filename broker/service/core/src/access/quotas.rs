//! Client quotas and throttling (KIP-13, KIP-124, KIP-219, KIP-599, KIP-612).
//!
//! Each broker enforces quotas independently, with token buckets. A bucket refills at the quota rate, up to the burst
//! that Kafka's quota windows allow (ten seconds' worth). A client that overdraws its bucket gets its response
//! immediately, with a throttle time that covers the deficit, and its connection is not read for that long. The first
//! throttle time matches Kafka's. Later ones are steady, whereas Kafka's fluctuate as its windows roll.

use std::{
    collections::HashMap,
    net::IpAddr,
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use replication::metadata::access::{Access, Entity, Part, Quota};
use tokio::time::Instant;

use crate::{
    broker::{Broker, BrokerInternals},
    context::Context,
};

const SECOND: Duration = Duration::from_secs(1);
/// The largest value that fits in `throttle_time_ms`.
const MAX_THROTTLE: Duration = Duration::from_millis(i32::MAX as u64);

/// The token buckets of the clients that have a quota.
#[derive(Debug)]
pub struct Quotas {
    /// The capacity of each token bucket, expressed as a duration. The capacity in tokens is this duration times the
    /// quota rate.
    burst_seconds: AtomicU64,
    buckets: Mutex<Buckets>,
}

#[derive(Debug, Default)]
struct Buckets {
    /// When each bucket will be full again, and the rate used to compute that time. Full buckets need no entry.
    full_at: HashMap<(Entity, Quota), (Instant, f64)>,
    /// When `full_at` reaches this many entries, the entries of token buckets that have refilled completely are
    /// removed.
    sweep_at: usize,
}

/// The token bucket for one quota of one client.
pub struct TokenBucket<'a> {
    quotas: &'a Quotas,
    key: (Entity, Quota),
    rate: f64,
}

impl Quotas {
    pub fn new(burst: Duration) -> Self {
        Self { burst_seconds: burst.as_secs().into(), buckets: Mutex::default() }
    }

    fn burst(&self) -> Duration {
        Duration::from_secs(self.burst_seconds.load(Ordering::Relaxed))
    }

    /// Finds the most specific quota for a client. A user-only quota is shared by all of that user's client IDs, and a
    /// client-ID-only quota by all users.
    fn find(&self, access: &Access, user: &str, client: &str, quota: Quota) -> Option<TokenBucket<'_>> {
        let [users, clients] =
            [user, client].map(|name| [Part::Named(name.into()), Part::Default, Part::Absent]);
        let entity = |user: &Part, client: &Part| {
            (Entity { user: user.clone(), client: client.clone(), ip: Part::Absent }, quota)
        };

        for user in &users {
            for client in &clients {
                let Some(rate) = access.quotas.get(&entity(user, client)) else { continue };

                // Under a default quota, each name has a bucket of its own.
                let user = if *user == Part::Default { &users[0] } else { user };
                let client = if *client == Part::Default { &clients[0] } else { client };
                return Some(TokenBucket { quotas: self, key: entity(user, client), rate: rate.value() });
            }
        }
        None
    }
}

impl<'a> TokenBucket<'a> {
    /// The requesting client's token bucket for this quota type, if it has such a quota.
    pub fn of(broker: &'a Broker, context: &Context, quota: Quota) -> Option<Self> {
        let access = &broker.node.metadata().access;
        if access.quotas.is_empty() || context.is_forwarded {
            return None;
        }
        broker.state::<Quotas>().find(access, context.principal.name(), &context.client_id, quota)
    }

    /// The token bucket for new connections from an IP address, if it has a quota.
    fn of_address(broker: &'a Broker, address: IpAddr) -> Option<Self> {
        let quotas = &broker.node.metadata().access.quotas;
        let of = |ip| (Entity { ip, ..Entity::default() }, Quota::Connection);
        let key = of(Part::Named(address.to_string().into()));
        let rate = quotas.get(&key).or_else(|| quotas.get(&of(Part::Default)))?.value();
        Some(Self { quotas: broker.state::<Quotas>(), key, rate })
    }

    /// The broker-wide token bucket for new connections, if `max.connection.creation.rate` is set.
    fn of_listeners(broker: &'a Broker) -> Option<Self> {
        let rate = broker.config().security.connection_rate?;
        Some(Self { quotas: broker.state::<Quotas>(), key: (Entity::default(), Quota::Connection), rate })
    }

    /// The number of tokens in a full bucket.
    pub fn capacity(&self) -> f64 {
        self.rate * self.quotas.burst().as_secs_f64()
    }

    /// Consumes `amount` tokens. Returns the throttle time needed to cover any deficit.
    pub fn take(&self, amount: f64) -> Duration {
        self.take_within(amount, Duration::MAX).unwrap_or(MAX_THROTTLE)
    }

    /// Consumes `amount` tokens and returns the throttle time. Fails if the throttle time would exceed `timeout`. A
    /// full bucket gains no tokens by waiting, so it grants any amount regardless of `timeout`.
    ///
    /// # Errors
    /// Returns how long the client should wait before retrying. No tokens are consumed in that case.
    pub(crate) fn take_within(&self, amount: f64, timeout: Duration) -> Result<Duration, Duration> {
        let now = Instant::now();
        let buckets = &mut *self.quotas.buckets.lock().unwrap_or_else(PoisonError::into_inner);
        if buckets.full_at.len() >= buckets.sweep_at {
            buckets.full_at.retain(|_, (full_at, _)| *full_at > now);
            buckets.sweep_at = 2 * buckets.full_at.len() + 64;
        }

        let (full_at, rate) = buckets.full_at.entry(self.key.clone()).or_insert((now, self.rate));
        let time_for =
            |amount: f64| Duration::from_secs_f64((amount / self.rate).min(MAX_THROTTLE.as_secs_f64()));
        let used = (*full_at - now).as_secs_f64() * *rate;
        let debt = time_for(used + amount).saturating_sub(self.quotas.burst());
        let is_full = used == 0.0;
        let is_taken = debt <= timeout || is_full;

        *full_at = now + time_for(if is_taken { used + amount } else { used });
        *rate = self.rate;
        if is_taken { Ok(debt) } else { Err(debt.min(time_for(used))) }
    }
}

pub(crate) fn configure(broker: &Broker) {
    let burst = broker.config().security.quota_burst;
    broker.state::<Quotas>().burst_seconds.store(burst.as_secs(), Ordering::Relaxed);
}

/// Charges the `request_percentage` quota for the processing time that the connection has used since its last request.
/// Also sets the next response's throttle time. As in Kafka, the throttle time is capped at one second, so that a
/// client is not throttled for long just because the broker was paused.
pub fn charge_time(broker: &Broker, context: &mut Context) {
    let bucket = TokenBucket::of(broker, context, Quota::Request);
    let percent = 100.0 * context.worked.unwrap_or_default().as_secs_f64();
    context.worked = bucket.is_some().then_some(Duration::ZERO);
    context.delay = bucket
        .map_or(Duration::ZERO, |bucket| bucket.take_within(percent, SECOND).unwrap_or(SECOND).min(SECOND));
}

/// Waits until the connection rate quotas allow a new connection from `address`. Returns false if that would take more
/// than a second; the connection must then be closed.
pub async fn admit(broker: &Broker, address: IpAddr) -> bool {
    for bucket in
        [TokenBucket::of_address(broker, address), TokenBucket::of_listeners(broker)].into_iter().flatten()
    {
        match bucket.take_within(1.0, SECOND) {
            Ok(Duration::ZERO) => {}
            Ok(delay) => tokio::time::sleep(delay).await,
            Err(_) => {
                super::connections::count_rejection(broker, "rate");
                return false;
            }
        }
    }
    true
}

/// Converts a delay to milliseconds for a response, rounding up.
pub fn throttle_time_ms(delay: Duration) -> i32 {
    i32::try_from(delay.as_micros().div_ceil(1_000)).unwrap_or(i32::MAX)
}

#[cfg(test)]
mod tests {
    use replication::metadata::access::{AccessChange, Rate};

    use super::*;

    fn set(access: &mut Access, user: &str, client: &str, rate: f64) {
        let [user, client] = [user, client].map(|name| match name {
            "" => Part::Absent,
            "*" => Part::Default,
            name => Part::Named(name.into()),
        });
        access.apply(AccessChange::Quota(
            Entity { user, client, ip: Part::Absent },
            Quota::Produce,
            Rate::new(rate),
        ));
    }

    #[test]
    fn the_most_specific_quota_counts() {
        let (quotas, mut access) = (Quotas::new(SECOND), Access::default());
        let order =
            [("u", "c"), ("u", "*"), ("u", ""), ("*", "c"), ("*", "*"), ("*", ""), ("", "c"), ("", "*")];
        for (rate, (user, client)) in (1..).map(f64::from).zip(order.into_iter().rev()) {
            set(&mut access, user, client, rate);
            assert_eq!(quotas.find(&access, "u", "c", Quota::Produce).unwrap().rate, rate);
        }
        assert!(quotas.find(&access, "u", "c", Quota::Fetch).is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn throttle_time_follows_the_quota_rate() {
        let (quotas, mut access) = (Quotas::new(10 * SECOND), Access::default());
        set(&mut access, "*", "", 100.0);
        let of = |user: &str, client| quotas.find(&access, user, client, Quota::Produce).unwrap();
        assert_eq!(of("ann", "a").take(1_000.0), Duration::ZERO);
        assert_eq!(of("ann", "b").take(300.0), 3 * SECOND, "her clients share it");
        assert_eq!(of("bob", "a").take_within(1_200.0, Duration::ZERO), Ok(2 * SECOND), "his own is full");
        assert_eq!(of("ann", "a").take_within(100.0, SECOND), Err(4 * SECOND));
        tokio::time::advance(4 * SECOND).await;
        assert_eq!(of("ann", "a").take_within(100.0, Duration::ZERO), Ok(Duration::ZERO));
        for user in 0..10_000 {
            of(&user.to_string(), "a").take(1.0);
            tokio::time::advance(SECOND).await;
        }
        assert!(quotas.buckets.lock().unwrap().full_at.len() < 100, "idle clients are forgotten");
    }
}
