//! A coordinator that others may have replaced does not respond from its own state.

use kafka_protocol::{
    messages::{
        AddOffsetsToTxnRequest, EndTxnRequest, FindCoordinatorRequest, InitProducerIdRequest, ProducerId,
    },
    protocol::StrBytes,
};
use rustix::process::Signal;

use crate::support::{cluster::Cluster, peer::Connection, wait::wait_for};

/// Before Kafka 4 all transactions of a producer have one epoch. The commit of a later one, which began at another coordinator, looks like a
/// retry here. A success would lose that transaction.
///
/// Proves: fault T04.
#[test]
#[ignore = ".ci/run cluster"]
fn a_coordinator_without_a_majority_confirms_no_commit() {
    let cluster = Cluster::start(&mut || vec!["--set=transaction.state.log.num.partitions=1".to_owned()]);
    let id = || StrBytes::from_static_str("writer");
    let (node, mut coordinator, commit) = wait_for(|| {
        let find = FindCoordinatorRequest::default().with_key(id()).with_key_type(1);
        let found = Connection::open(&cluster.bootstrap[0])
            .ok()?
            .call(&find, 3)
            .ok()
            .filter(|it| it.error_code == 0)?;
        let mut coordinator = Connection::open(&format!("{}:{}", found.host, found.port)).ok()?;
        let init = InitProducerIdRequest::default()
            .with_transactional_id(Some(id().into()))
            .with_transaction_timeout_ms(60_000)
            .with_producer_id(ProducerId(-1))
            .with_producer_epoch(-1);
        let producer = coordinator.call(&init, 4).ok().filter(|it| it.error_code == 0)?;
        let add = AddOffsetsToTxnRequest::default()
            .with_transactional_id(id().into())
            .with_producer_id(producer.producer_id)
            .with_producer_epoch(producer.producer_epoch)
            .with_group_id(id().into());
        coordinator.call(&add, 3).ok().filter(|it| it.error_code == 0)?;
        let commit = EndTxnRequest::default()
            .with_transactional_id(id().into())
            .with_producer_id(producer.producer_id)
            .with_producer_epoch(producer.producer_epoch)
            .with_committed(true);
        // the second success is that of a retry, once the markers are written
        for _ in 0..2 {
            let code = wait_for(|| {
                Some(coordinator.call(&commit, 3).expect("a response").error_code).filter(|it| *it != 51)
            });
            (code == 0).then_some(())?;
        }
        Some((found.node_id.0, coordinator, commit))
    });
    for (_, other) in (1..).zip(cluster.nodes.iter().flatten()).filter(|(other, _)| *other != node) {
        other.signal(Signal::STOP);
    }
    assert_eq!(coordinator.call(&commit, 3).expect("a response").error_code, 16);
}
