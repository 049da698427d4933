//! Keeping more stays bounded: what is abandoned gives way under pressure, oldest first, with an event and a metric.

use std::{ops::Range, thread};

use super::{SETTINGS, assert_all, fetch_offset, stop, succeed};
use crate::{
    mqtt::client::{self as mqtt, Connect},
    support::{
        broker::{Broker, http_get},
        wait::poll,
        wire::Wire,
    },
};

const SMALL: &str = "--set=node.memory.bytes=268435456";

/// A kind of state that clients leave behind.
struct Kind {
    label: &'static str,
    event: &'static str,
    /// How many take half of the pool.
    half: usize,
    /// Returns whether the broker has accepted the item with this name.
    add: fn(&Broker, &mut Wire, &str) -> bool,
    has: fn(&Broker, &str) -> bool,
}

/// Long, so that few fill the pool.
fn name(number: usize) -> String {
    format!("{number}-{}", "x".repeat(10_000))
}

const GROUPS: Kind = Kind {
    label: "groups",
    event: "offsets_deleted",
    half: 160,
    add: |_, wire, group| {
        let partition = make!(offset_commit::OffsetCommitRequestPartition { committed_offset: 1 });
        let topic =
            make!(offset_commit::OffsetCommitRequestTopic { name: "t".into(), partitions: vec![partition] });
        let commit =
            make!(offset_commit::OffsetCommitRequest { group_id: group.into(), topics: vec![topic] });
        wire.call(&commit, 8).topics[0].partitions[0].error_code == 0
    },
    has: |broker, group| fetch_offset(broker, group, "t", 0) == 1,
};

const TRANSACTIONAL_IDS: Kind = Kind {
    label: "transactional_ids",
    event: "transactional_ids_expired",
    half: 330,
    add: |_, wire, id| {
        let request = make!(init_producer_id::InitProducerIdRequest {
            transactional_id: Some(id.into()),
            transaction_timeout_ms: 60_000
        });
        wire.call(&request, 1).error_code == 0
    },
    has: |broker, id| {
        let request =
            make!(describe_transactions::DescribeTransactionsRequest { transactional_ids: vec![id.into()] });
        Wire::open(&broker.bootstrap).call(&request, 0).transaction_states[0].error_code == 0
    },
};

const MQTT_SESSIONS: Kind = Kind {
    label: "mqtt_sessions",
    event: "mqtt_sessions_ended",
    half: 32,
    add: |broker, _, name| {
        let Ok(mut client) = resume(broker, name) else { return false };
        for number in 0..32 {
            client.subscribe(&format!("$share/group/{number}/{}", "x".repeat(980)), 1);
        }
        client.disconnect();
        true
    },
    has: |broker, name| resume(broker, name).is_ok_and(|client| client.is_resumed),
};

fn resume(broker: &Broker, name: &str) -> std::io::Result<mqtt::Client> {
    mqtt::Client::try_with(&broker.mqtt, &Connect { id: &name[..10], expiry: u32::MAX, ..Connect::default() })
}

impl Kind {
    fn add_all(&self, broker: &Broker, numbers: Range<usize>) -> bool {
        let mut wire = Wire::open(&broker.bootstrap);
        numbers.map(name).all(|name| poll(|| (self.add)(broker, &mut wire, &name).then_some(())).is_some())
    }

    /// Abandons half a pool of them for `days`, and then adds as many again.
    fn gives_way(&self, days: u32) -> Result<(), &'static str> {
        let data = tempfile::tempdir().expect("a directory");
        let settings = [&SETTINGS[..], &[SMALL]].concat();
        let broker = Broker::on(data.path(), &settings);
        succeed(&broker, "topic create t");
        succeed(&broker, "produce t a --tx first");
        succeed(&broker, "consume t -g first -e");
        assert!(self.add_all(&broker, 0..self.half));
        stop(broker);

        let broker = &Broker::days_later(data.path(), days, &settings);
        let check = |holds: bool, breach| if holds { Ok(()) } else { Err(breach) };
        check(
            poll(|| (self.has)(broker, &name(self.half - 1)).then_some(())).is_some(),
            "gone without pressure",
        )?;
        check(self.add_all(broker, self.half..2 * self.half), "new ones are rejected")?;
        check(
            poll(|| http_get(&broker.admin, "/events").contains(self.event).then_some(())).is_some(),
            "no event",
        )?;
        let counter = format!("alluvium_evicted_total{{kind=\"{}\"}}", self.label);
        check(
            http_get(&broker.admin, "/metrics").contains(&counter) && broker.metric(&counter) > 0,
            "no metric",
        )?;
        check((self.has)(broker, &name(self.half)), "a recent one is gone")?;
        check(!(self.has)(broker, &name(0)), "the oldest is left")
    }
}

#[test]
#[ignore = ".ci/run cluster"]
fn what_is_abandoned_gives_way_oldest_first() {
    let results = thread::scope(|scope| {
        let runs = [(GROUPS, 8), (TRANSACTIONAL_IDS, 1), (MQTT_SESSIONS, 2)]
            .map(|(kind, days)| (kind.label, scope.spawn(move || kind.gives_way(days))));
        runs.map(|(label, run)| (label, run.join().expect("a run")))
    });
    assert_all(Ok::<(), &str>(()), results);
}
