//! A `read_committed` consumer of partition 0. It drops aborted records as the Java client does, and shares no code with
//! the broker or the CLI.

use std::collections::{BTreeSet, HashSet};

use bytes::{Buf, Bytes};
use kafka_protocol::{messages::fetch_response::PartitionData, records::Record};

use crate::support::{
    batches::decode_all,
    peer::{Connection, fetch_request},
};

const READ_COMMITTED: i8 = 1;
/// Positions in the header of a record batch. The length counts the bytes after its own field.
const LENGTH_POSITION: usize = 8;
const LENGTH_END: usize = 12;
const LAST_OFFSET_DELTA_POSITION: usize = 23;
/// The key of an abort marker: version 0, type 0.
const ABORT: &[u8] = &[0; 4];

pub(super) struct Consumed {
    pub(super) records: Vec<Record>,
    pub(super) last_stable: i64,
    pub(super) high_watermark: i64,
}

/// Reads from an offset to the last stable offset.
pub(super) fn consume(connection: &mut Connection, topic: &str, from: i64) -> Consumed {
    let mut records = Vec::new();
    let mut position = from;
    loop {
        let request = fetch_request(topic, 0, position, 0).with_isolation_level(READ_COMMITTED);
        let data = connection.call(&request, 11).expect("a fetch").responses.remove(0).partitions.remove(0);
        assert_eq!(data.error_code, 0, "{topic} at {position}");

        let next = read_response(&data, position, &mut records);
        if next >= data.last_stable_offset {
            return Consumed {
                records,
                last_stable: data.last_stable_offset,
                high_watermark: data.high_watermark,
            };
        }
        assert!(next > position, "{topic} returns nothing at {position}");
        position = next;
    }
}

/// Adds the committed records from `position` on, and returns the next offset to fetch.
fn read_response(data: &PartitionData, position: i64, records: &mut Vec<Record>) -> i64 {
    let listed = data.aborted_transactions.iter().flatten();
    let mut upcoming: BTreeSet<(i64, i64)> =
        listed.map(|aborted| (aborted.first_offset, aborted.producer_id.0)).collect();
    let mut aborting = HashSet::new();

    let mut bytes = data.records.clone().unwrap_or_default();
    let mut next = position;
    while let Some((batch, after)) = take_batch(&mut bytes) {
        next = after;
        while let Some(&(first_offset, producer_id)) = upcoming.first()
            && first_offset < after
        {
            upcoming.pop_first();
            aborting.insert(producer_id);
        }

        for record in decode_all(batch).expect("a valid batch").into_iter().flat_map(|set| set.records) {
            let is_aborted = record.transactional && aborting.contains(&record.producer_id);
            if record.control {
                if record.key.as_deref() == Some(ABORT) {
                    aborting.remove(&record.producer_id);
                }
            } else if !is_aborted && record.offset >= position {
                records.push(record);
            }
        }
    }
    next
}

/// The first whole batch, and the offset after it. Compaction may have removed its last records, or all.
fn take_batch(bytes: &mut Bytes) -> Option<(Bytes, i64)> {
    let length = LENGTH_END + bytes.get(LENGTH_POSITION..LENGTH_END)?.get_u32() as usize;
    if bytes.len() < length {
        return None;
    }

    let batch = bytes.split_to(length);
    let base_offset = (&batch[..]).get_i64();
    let last_offset_delta = (&batch[LAST_OFFSET_DELTA_POSITION..]).get_i32();
    Some((batch, base_offset + i64::from(last_offset_delta) + 1))
}
