//! The Kafka requests, each sent to its leader or coordinator. `at` is the address of any node.

use alluvium::protocol::messages::share_fetch::{AcknowledgementBatch, FetchPartition, FetchTopic};
use log_store::batch::{BatchBuilder, TRANSACTIONAL_BIT};
use uuid::Uuid;

use super::{Verdict, clients::Delivery};
use crate::{
    conformance::requests::{end_of, produce_to},
    support::{
        batches::decode_all,
        peer,
        wait::{eventually, wait_for},
        wire::Wire,
    },
};

fn leader(at: &str, name: &str) -> Wire {
    Wire::open(&wait_for(|| peer::leader(at, name, 0).ok()))
}

/// A later change of leader would release a Kafka consumer's lock, at a time that the model cannot know.
pub(super) fn wait_for_preferred_leaders(nodes: &[String]) {
    let request = make!(metadata::MetadataRequest { topics: None });
    for at in nodes {
        eventually("the preferred replicas lead", || {
            let topics = Wire::open(at).call(&request, 12).topics;
            topics.iter().flat_map(|it| &it.partitions).all(|it| it.leader_id == it.replica_nodes[0])
        });
    }
}

/// Returns the record's offset.
fn append(at: &str, name: &str, mut batch: BatchBuilder, body: &str, transaction: Option<&str>) -> i64 {
    batch.append(peer::now_ms(), Some(body.as_bytes()), Some(body.as_bytes()), &[]);
    let mut request = produce_to(name, Uuid::nil(), 0, batch.build().to_bytes());
    request.transactional_id = transaction.map(Into::into);
    wait_for(|| {
        let written = leader(at, name).call(&request, 12).responses.remove(0).partitions.remove(0);
        (written.error_code == 0).then_some(written.base_offset)
    })
}

pub(super) fn produce(at: &str, name: &str, body: &str) {
    append(at, name, BatchBuilder::default(), body, None);
}

/// Appends a record and its abort marker.
pub(super) fn abort(at: &str, name: &str) {
    let find = make!(find_coordinator::FindCoordinatorRequest { key: name.into(), key_type: 1 });
    let coordinator = || {
        let found = wait_for(|| Some(Wire::open(at).call(&find, 3)).filter(|it| it.error_code == 0));
        Wire::open(&format!("{}:{}", found.host, found.port))
    };
    let init = make!(init_producer_id::InitProducerIdRequest {
        transactional_id: Some(name.into()),
        transaction_timeout_ms: 60_000
    });
    let producer = wait_for(|| Some(coordinator().call(&init, 5)).filter(|it| it.error_code == 0));
    let batch = BatchBuilder::default().producer(producer.producer_id, producer.producer_epoch, 0);
    let offset = append(at, name, batch.attributes(TRANSACTIONAL_BIT), "aborted", Some(name));
    eventually("the transaction is aborted", || coordinator().call(&init, 5).error_code == 0);
    eventually("the marker is written", || end_of(&mut leader(at, name), name, 0) >= offset + 2);
}

fn topics(topic_id: Uuid, acknowledgement_batches: Vec<AcknowledgementBatch>) -> Vec<FetchTopic> {
    vec![FetchTopic {
        topic_id,
        partitions: vec![FetchPartition { partition_index: 0, acknowledgement_batches }],
    }]
}

/// Acquires one record in a new share session, which its acknowledgement closes.
pub(super) fn receive(at: &str, name: &'static str) -> Delivery {
    let wanted = vec![make!(metadata::MetadataRequestTopic { name: Some(name.into()) })];
    let metadata = make!(metadata::MetadataRequest { topics: Some(wanted) });
    let topic_id = leader(at, name).call(&metadata, 12).topics[0].topic_id;
    let (mut wire, member_id, fetched) = wait_for(|| {
        let fetch = make!(share_fetch::ShareFetchRequest {
            group_id: Some(name.into()),
            member_id: Some(log_store::data_directory::kafka_uuid(Uuid::new_v4()).into()),
            max_wait_ms: 1000,
            min_bytes: 1,
            max_records: 1,
            batch_size: 1,
            share_acquire_mode: 1,
            topics: topics(topic_id, Vec::new())
        });
        let mut wire = leader(at, name);
        let fetched = wire.call(&fetch, 2).responses.pop()?.partitions.pop()?;
        (!fetched.acquired_records.is_empty()).then_some((wire, fetch.member_id, fetched))
    });
    let [acquired] = &fetched.acquired_records[..] else { panic!("more than one range was acquired") };
    let offset = acquired.first_offset;
    assert_eq!(acquired.last_offset, offset);
    let batches = decode_all(fetched.records.into_bytes()).expect("batches");
    let record = batches.into_iter().flat_map(|it| it.records).find(|it| it.offset == offset);
    let settle = move |verdict: Verdict| {
        let batch = AcknowledgementBatch {
            first_offset: offset,
            last_offset: offset,
            acknowledge_types: vec![verdict as i8],
        };
        let request = make!(share_acknowledge::ShareAcknowledgeRequest {
            group_id: Some(name.into()),
            member_id,
            share_session_epoch: -1,
            topics: topics(topic_id, vec![batch])
        });
        let response = wire.call(&request, 1);
        assert_eq!(
            response.responses.first().map_or(response.error_code, |it| it.partitions[0].error_code),
            0
        );
    };
    Delivery {
        body: String::from_utf8_lossy(&record.and_then(|it| it.value).expect("a value")).into_owned(),
        count: acquired.delivery_count.unsigned_abs().into(),
        settle: Box::new(settle),
    }
}
