//! Lets a full pool borrow what the other pools do not use.
//!
//! A lender's own limit never shrinks. So only state that can be dropped may borrow, and its module must drop it when
//! the lenders need their memory. Half of each pool is not lent, which leaves time for that. `requests` lends nothing,
//! because it fills faster than memory can be returned.

use std::{sync::Mutex, time::Duration};

use tokio::time::Instant;

use super::Broker;
use crate::{broker::BrokerInternals, lock, memory::pools::Pool};

/// Some meters visit all partitions, so a measurement is used for this long.
const MEASUREMENT_LIFETIME: Duration = Duration::from_millis(500);
const BORROWERS: [Pool; 4] =
    [Pool::Connections, Pool::MqttSubscriptions, Pool::MqttShared, Pool::MqttRetained];

#[derive(Default)]
pub(super) struct Lending(Mutex<Option<Measurement>>);

struct Measurement {
    at: Instant,
    pools: Vec<Usage>,
}

struct Usage {
    pool: Pool,
    used: usize,
    limit: usize,
}

/// The pool's limit, plus what it may borrow now. It takes the locks of all pools.
pub fn limit_with_loan(broker: &Broker, borrower: Pool) -> usize {
    let mut last = lock(&broker.lending.0);
    last.take_if(|measurement| measurement.at.elapsed() >= MEASUREMENT_LIFETIME);
    let measurement = last.get_or_insert_with(|| {
        let pools =
            broker.memory_usage().map(|(pool, used)| Usage { pool, used, limit: broker.pools.limit(pool) });
        Measurement { pools: pools.collect(), at: Instant::now() }
    });

    broker.pools.limit(borrower).saturating_add(loan(&measurement.pools, borrower))
}

fn loan(pools: &[Usage], borrower: Pool) -> usize {
    let mut spare = 0_usize;
    let mut lent = 0;
    for Usage { pool, used, limit } in pools {
        if *pool == borrower || *pool == Pool::Requests {
            continue;
        }
        spare = spare.saturating_add(limit.saturating_sub(*used).min(limit / 2));
        if BORROWERS.contains(pool) {
            lent += used.saturating_sub(*limit);
        }
    }
    spare.saturating_sub(lent)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pool_lends_its_unused_memory_once_and_keeps_half() {
        let loan_with = |coordinators, subscriptions| {
            let pools = [
                Usage { pool: Pool::Requests, used: 0, limit: 1000 },
                Usage { pool: Pool::Connections, used: 0, limit: 1000 },
                Usage { pool: Pool::Coordinators, used: coordinators, limit: 100 },
                Usage { pool: Pool::MqttSubscriptions, used: subscriptions, limit: 20 },
            ];
            loan(&pools, Pool::Connections)
        };
        assert_eq!(loan_with(0, 0), 60);
        assert_eq!(loan_with(80, 0), 30);
        assert_eq!(loan_with(150, 0), 10);
        assert_eq!(loan_with(0, 50), 20);
        assert_eq!(loan_with(80, 50), 0);
    }
}
