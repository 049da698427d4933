//! How long a client has to wait because of its quotas (KIP-13, KIP-124, KIP-219, KIP-599, KIP-612).
//!
//! Each broker counts for itself. A client's account fills at the quota's rate, up to what Kafka's windows let through at once (ten seconds'
//! worth). A client that has overdrawn it gets its answer at once, with the time until the debt is paid, and its connection is not read for
//! that time. The first delay is Kafka's; later ones are even, where Kafka's rise and fall with its windows.

use std::{
    collections::HashMap,
    net::IpAddr,
    sync::{Mutex, PoisonError},
    time::Duration,
};

use replication::access::{Access, Entity, Part, Quota};
use tokio::time::Instant;

use crate::broker::{Broker, Context};

const SECOND: Duration = Duration::from_secs(1);
/// The longest delay that an answer can name.
const LONGEST: Duration = Duration::from_millis(i32::MAX as u64);

/// The accounts of the clients that have a quota.
#[derive(Debug)]
pub struct Quotas {
    /// For how long a client can save up.
    burst: Duration,
    accounts: Mutex<Accounts>,
}

#[derive(Debug, Default)]
struct Accounts {
    /// When each account is full again, and the rate with which that was calculated. A full account needs no entry.
    full_at: HashMap<(Entity, Quota), (Instant, f64)>,
    /// At this many entries, those of full accounts are removed.
    sweep_at: usize,
}

/// One quota of one client.
pub struct Account<'a> {
    quotas: &'a Quotas,
    key: (Entity, Quota),
    rate: f64,
}

impl Quotas {
    pub fn new(burst: Duration) -> Self {
        Self { burst, accounts: Mutex::default() }
    }

    /// The most specific quota of a client. All clients of a user share a quota that names no client id, and the other way round.
    fn find(&self, access: &Access, user: &str, client: &str, quota: Quota) -> Option<Account<'_>> {
        let [users, clients] =
            [user, client].map(|name| [Part::Named(name.into()), Part::Default, Part::Absent]);
        let entity = |user: &Part, client: &Part| {
            (Entity { user: user.clone(), client: client.clone(), ip: Part::Absent }, quota)
        };
        users.iter().flat_map(|user| clients.iter().map(move |client| (user, client))).find_map(
            |(user, client)| {
                let rate = access.quotas.get(&entity(user, client))?.value();
                let user = if *user == Part::Default { &users[0] } else { user };
                let client = if *client == Part::Default { &clients[0] } else { client };
                Some(Account { quotas: self, key: entity(user, client), rate })
            },
        )
    }
}

impl<'a> Account<'a> {
    /// The account of a request's client, if it has this quota.
    pub fn of(broker: &'a Broker, context: &Context, quota: Quota) -> Option<Self> {
        let access = &broker.node.metadata().access;
        if access.quotas.is_empty() || context.is_passed_on {
            return None;
        }
        broker.quotas.find(access, context.principal.name(), &context.client_id, quota)
    }

    /// The account of the new connections from an address, if it has a quota.
    fn of_address(broker: &'a Broker, address: IpAddr) -> Option<Self> {
        let quotas = &broker.node.metadata().access.quotas;
        let of = |ip| (Entity { ip, ..Entity::default() }, Quota::Connection);
        let key = of(Part::Named(address.to_string().into()));
        let rate = quotas.get(&key).or_else(|| quotas.get(&of(Part::Default)))?.value();
        Some(Self { quotas: &broker.quotas, key, rate })
    }

    /// The account of all new connections, if `max.connection.creation.rate` is set.
    fn of_listeners(broker: &'a Broker) -> Option<Self> {
        let rate = broker.config.security.connection_rate?;
        Some(Self { quotas: &broker.quotas, key: (Entity::default(), Quota::Connection), rate })
    }

    /// What a full account holds.
    pub fn capacity(&self) -> f64 {
        self.rate * self.quotas.burst.as_secs_f64()
    }

    /// Takes an amount. Returns the time until the account is out of debt.
    pub fn take(&self, amount: f64) -> Duration {
        self.take_within(amount, Duration::MAX).unwrap_or(LONGEST)
    }

    /// The same, unless that time would be longer than `patience`. A full account gives any amount, for waiting would not help.
    ///
    /// # Errors
    /// Nothing was taken, and the client should try again after this time.
    pub fn take_within(&self, amount: f64, patience: Duration) -> Result<Duration, Duration> {
        let now = Instant::now();
        let accounts = &mut *self.quotas.accounts.lock().unwrap_or_else(PoisonError::into_inner);
        if accounts.full_at.len() >= accounts.sweep_at {
            accounts.full_at.retain(|_, (full_at, _)| *full_at > now);
            accounts.sweep_at = 2 * accounts.full_at.len() + 64;
        }
        let (full_at, rate) = accounts.full_at.entry(self.key.clone()).or_insert((now, self.rate));
        let time_for = |amount: f64| Duration::from_secs_f64((amount / self.rate).min(LONGEST.as_secs_f64()));
        let used = (*full_at - now).as_secs_f64() * *rate;
        let debt = time_for(used + amount).saturating_sub(self.quotas.burst);
        let is_taken = debt <= patience || used == 0.0;
        (*full_at, *rate) = (now + time_for(if is_taken { used + amount } else { used }), self.rate);
        if is_taken { Ok(debt) } else { Err(debt.min(time_for(used))) }
    }
}

/// Counts the time that the broker has worked for a connection since its last request against `request_percentage`, and sets the delay of
/// the next answer. As in Kafka, that is at most a second, so that one pause of the broker does not hold up a client for long.
pub fn charge_time(broker: &Broker, context: &mut Context) {
    let account = Account::of(broker, context, Quota::Request);
    let percent = 100.0 * context.worked.unwrap_or_default().as_secs_f64();
    context.worked = account.as_ref().map(|_| Duration::ZERO);
    context.delay = account
        .map_or(Duration::ZERO, |account| account.take_within(percent, SECOND).unwrap_or(SECOND).min(SECOND));
}

/// Waits until the rates of new connections allow one from this address. False: that would take longer than a second, so it is closed.
pub async fn admit(broker: &Broker, address: IpAddr) -> bool {
    for account in [Account::of_address(broker, address), Account::of_listeners(broker)].into_iter().flatten()
    {
        match account.take_within(1.0, SECOND) {
            Ok(Duration::ZERO) => {}
            Ok(delay) => tokio::time::sleep(delay).await,
            Err(_) => return false,
        }
    }
    true
}

/// A delay as answers name it: in milliseconds, rounded up.
pub fn throttle_time_ms(delay: Duration) -> i32 {
    i32::try_from(delay.as_micros().div_ceil(1_000)).unwrap_or(i32::MAX)
}

#[cfg(test)]
mod tests {
    use replication::access::{AccessChange, Rate};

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

    /// Proves: Q8.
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

    /// Proves: fault M05.
    #[tokio::test(start_paused = true)]
    async fn a_debt_takes_as_long_as_the_rate_says() {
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
        assert!(quotas.accounts.lock().unwrap().full_at.len() < 100, "idle clients are forgotten");
    }
}
