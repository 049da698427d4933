//! The transaction coordinator after a second election, after a restore, with a wrong clock, and beside an operator.

use std::{thread::sleep, time::Duration};

use alluvium::protocol::{ErrorCode, messages::init_producer_id::InitProducerIdRequest};

use super::Site;
use crate::{
    conformance::{
        requests::{create, describe},
        transactions::{Transactional, write_marker},
    },
    support::{
        broker::Broker,
        cluster::{StopMode, copy},
        peer,
        wait::eventually,
        wire::Wire,
    },
};

impl Site {
    /// Starts three nodes, with the topic `ledger` on the third.
    fn with_a_ledger() -> Self {
        let site = Self::of(3);
        site.create_on("ledger", &[3]);
        site.run("produce ledger first --tx=other").succeeds();
        site
    }

    fn wire(&self, node: usize) -> Wire {
        Wire::open(&self.hosts[&node].client)
    }

    /// Makes the first of these nodes the coordinator of all transactional IDs.
    fn move_coordinators(&self, nodes: [usize; 3]) {
        let list = nodes.map(|it| it.to_string()).join(",");
        let assignments: String = (0..5).map(|partition| format!(" {partition}:{list}")).collect();
        self.run(&format!("cluster reassign __transaction_state{assignments}")).succeeds();
        for partition in 0..5 {
            self.wait_for_leader("__transaction_state", partition, nodes[0]);
        }
    }

    fn write(&self, producer: &mut Transactional, value: &str) {
        let mut leader = self.wire(3);
        let id = describe(&mut leader, "ledger").topic_id;
        eventually("the record is written", || producer.produce(&mut leader, 12, ("ledger", id), value) == 0);
    }
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_former_coordinator_times_out_a_transaction_without_a_request() {
    let mut site = Site::with_a_ledger();
    for nodes in [[3, 1, 2], [1, 3, 2], [2, 1, 3]] {
        site.move_coordinators(nodes);
    }
    let mut producer = Transactional::with_timeout(&mut site.wire(2), "silent", 5000);
    site.write(&mut producer, "aborted");
    site.end(&[2], StopMode::Killed);
    let mut leader = peer::Connection::open(&site.hosts[&3].client).expect("a connection");
    eventually("the abort marker is written", || {
        peer::end_offset(&mut leader, "ledger").is_ok_and(|it| it.1 >= 4)
    });
}

#[test]
#[ignore = ".ci/run cluster"]
fn neither_an_operator_nor_a_wrong_clock_ends_a_live_transaction() {
    let mut site = Site::with_a_ledger();
    site.move_coordinators([1, 2, 3]);
    assert_an_operator_cannot_abort_a_live_transaction(&site);
    assert_a_clock_that_is_ahead_expires_nothing_early(&mut site);
}

fn assert_an_operator_cannot_abort_a_live_transaction(site: &Site) {
    let mut producer = Transactional::begin(&mut site.wire(1), "live");
    site.write(&mut producer, "committed");
    assert_eq!(
        write_marker(&mut site.wire(3), 1, "ledger", &producer, 0),
        ErrorCode::InvalidTxnState.number()
    );
    assert_eq!(producer.end(&mut site.wire(1), 5, true), 0);
    producer.ended(&mut site.wire(1));
    assert_eq!(site.committed("ledger"), ["first", "committed"]);
}

fn assert_a_clock_that_is_ahead_expires_nothing_early(site: &mut Site) {
    let [idle, mut open] = ["idle", "open"].map(|id| Transactional::begin(&mut site.wire(1), id));
    site.write(&mut open, "committed");

    // Node 2 can compare its clock only with that of node 3.
    site.end(&[2, 1], StopMode::Stopped);
    let thirty_days_ahead = ["--simulate-clock-offset=2592000000", "--set=log.cleaner.backoff.ms=100"];
    let node = site.try_start(2, &thirty_days_ahead).unwrap_or_else(|it| panic!("{}", it.log));
    site.nodes.insert(2, node);
    site.start(&[1]);
    site.move_coordinators([2, 1, 3]);
    let lag = "-c cleanup.policy=compact -c min.compaction.lag.ms=86400000 -c internal.segment.bytes=1024";
    site.run(&format!("topic create table -p 1 -r 3 {lag}")).succeeds();
    site.run("cluster reassign table 0:3,2,1").succeeds();
    site.wait_for_leader("table", 0, 3);
    for number in 0..5 {
        site.run(&format!("produce table -k key {number:0600}")).succeeds();
    }
    sleep(Duration::from_secs(2));
    let compactions = site.nodes[&2].metric("alluvium_compaction_runs_total");
    let codes = [idle.add(&mut site.wire(2), 3, "ledger", 0), open.end(&mut site.wire(2), 5, true)];
    assert_eq!((compactions, codes), (0, [0, 0]));
    site.nodes[&2].wait_for_log("the system clock differs");

    // Only the lag kept the cleaner from running.
    site.run("topic config set table min.compaction.lag.ms=1").succeeds();
    eventually("node 2 compacts", || site.nodes[&2].metric("alluvium_compaction_runs_total") > 0);
}

#[test]
fn a_restore_gives_out_no_producer_id_or_epoch_twice() {
    let folder = tempfile::tempdir().expect("a directory");
    let [data, backup] = ["data", "backup"].map(|name| folder.path().join(name));
    let start = || {
        let broker = Broker::on(
            &data,
            &["--set=transaction.state.log.num.partitions=1", "--set=wal.file.bytes=4194304"],
        );
        let mut wire = Wire::open(&broker.bootstrap);
        let idempotent = InitProducerIdRequest { transactional_id: None, ..Default::default() };
        (wire.call(&idempotent, 5).producer_id, Transactional::begin(&mut wire, "writer"), broker)
    };
    drop(start());
    copy(&data, &backup);
    let (lost_id, zombie, broker) = start();
    drop(broker);
    copy(&backup, &data);
    let (new_id, producer, broker) = start();
    let is_repeated =
        [lost_id == new_id, (zombie.producer_id, zombie.epoch) == (producer.producer_id, producer.epoch)];
    assert_eq!(is_repeated, [false; 2]);
    let mut wire = Wire::open(&broker.bootstrap);
    create(&mut wire, "ledger", 1, &[]);
    assert_ne!(zombie.add(&mut wire, 3, "ledger", 0), 0);
    assert_eq!(producer.add(&mut wire, 3, "ledger", 0), 0);
}
