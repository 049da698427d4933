//! OffsetCommit and OffsetFetch with topic IDs. Each group is named after its topic.

use uuid::Uuid;

use super::requests::{create, fresh};
use crate::support::{wait::eventually, wire::Wire};

const UNKNOWN_TOPIC_ID: i16 = 100;

/// Commits offset 7, and returns the error code.
fn commit(wire: &mut Wire, version: i16, group: &str, topic_id: Uuid) -> i16 {
    let partitions = vec![make!(offset_commit::OffsetCommitRequestPartition { committed_offset: 7 })];
    let topics = vec![make!(offset_commit::OffsetCommitRequestTopic { topic_id, partitions })];
    let response =
        wire.call(&make!(offset_commit::OffsetCommitRequest { group_id: group.into(), topics }), version);
    assert_eq!(response.topics[0].topic_id, topic_id);
    response.topics[0].partitions[0].error_code
}

/// The ID, committed offset and error code of each topic.
fn fetch(wire: &mut Wire, version: i16, group: &str, ids: Option<&[Uuid]>) -> Vec<(Uuid, i64, i16)> {
    let topic = |id: &Uuid| {
        make!(offset_fetch::OffsetFetchRequestTopics { topic_id: *id, partition_indexes: vec![0] })
    };
    let topics = ids.map(|ids| ids.iter().map(topic).collect());
    let groups = vec![make!(offset_fetch::OffsetFetchRequestGroup { group_id: group.into(), topics })];
    let topics =
        wire.call(&make!(offset_fetch::OffsetFetchRequest { groups }), version).groups.remove(0).topics;
    topics
        .iter()
        .map(|it| (it.topic_id, it.partitions[0].committed_offset, it.partitions[0].error_code))
        .collect()
}

fn create_and_commit(wire: &mut Wire, version: i16, name: &str) -> Uuid {
    let id = create(wire, name, 1, &[]);
    wire.call(&make!(find_coordinator::FindCoordinatorRequest { key: name.into() }), 3);
    eventually("the offset is committed", || commit(wire, version, name, id) == 0);
    id
}

/// A late commit for a deleted topic does not apply to its successor.
pub(super) fn commits(wire: &mut Wire, version: i16) {
    let name = fresh("recreated");
    let deleted = create_and_commit(wire, version, &name);
    let topic_names = vec![name.as_str().into()];
    wire.call(&make!(delete_topics::DeleteTopicsRequest { topic_names, timeout_ms: 30_000 }), 5);
    let id = create(wire, &name, 1, &[]);
    assert_eq!(commit(wire, version, &name, deleted), UNKNOWN_TOPIC_ID);
    assert_eq!(fetch(wire, version, &name, Some(&[id])), [(id, -1, 0)]);
}

pub(super) fn fetches(wire: &mut Wire, version: i16) {
    let name = fresh("by-id");
    let id = create_and_commit(wire, version, &name);
    let unknown = Uuid::max();
    assert_eq!(fetch(wire, version, &name, None), [(id, 7, 0)]);
    assert_eq!(
        fetch(wire, version, &name, Some(&[id, unknown])),
        [(id, 7, 0), (unknown, -1, UNKNOWN_TOPIC_ID)]
    );
}
