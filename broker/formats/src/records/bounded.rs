//! Decodes records with bounded memory, because a batch of a few kilobytes can decompress to gigabytes. Callers can
//! stop decoding early. For an oversized record, only the offset and timestamp are returned.

use std::{ops::ControlFlow, sync::Arc};

use bytes::Bytes;
use log_store::{
    RecordBatch,
    batch::{OffsetAndTimestamp, compression::Codec, record::Record},
};

use super::json::ConsumedRecord;

/// Maximum in-memory size of a decoded record. If the batch's stored size plus 1 MiB is larger, that is the limit
/// instead.
pub const MAX_RECORD_BYTES: usize = 16 << 20;
const MAX_SHARED_BYTES: usize = 1 << 20;
/// The in-memory overhead of each record and each header.
const OVERHEAD: usize = 200;

/// A record, or just its offset and timestamp if it is too large.
pub type Bounded<'a> = Result<Record<'a>, OffsetAndTimestamp>;

/// Estimates the memory used by a copy of `record`.
pub fn memory_of(record: &Record<'_>) -> usize {
    let len = |bytes: Option<&[u8]>| bytes.map_or(0, <[u8]>::len);
    let headers: usize = record.headers.map(|(name, value)| OVERHEAD + name.len() + len(value)).sum();
    OVERHEAD + len(record.key) + len(record.value) + headers
}

/// Estimates the memory needed to send `record` as JSON. Each control character expands to six bytes, both in the JSON
/// text and in the connection's buffer.
pub fn memory_as_json(record: &Record<'_>) -> usize {
    let parts =
        record.headers.flat_map(|(name, value)| [Some(name), value]).chain([record.key, record.value]);
    // Non-UTF-8 data is sent as base64, which needs no escapes.
    let texts = parts.flatten().filter(|part| str::from_utf8(part).is_ok());
    memory_of(record) + 10 * texts.map(|text| text.iter().filter(|byte| **byte < b' ').count()).sum::<usize>()
}

/// Calls `visit` for each record in a batch, until it returns `Break`.
pub fn for_each(
    batch: &RecordBatch,
    mut visit: impl FnMut(Bounded<'_>) -> ControlFlow<()>,
) -> Result<(), String> {
    let limit = MAX_RECORD_BYTES.max(batch.size() + (1 << 20));
    let mut visit_within = |record: Bounded<'_>| {
        visit(record.and_then(|record| {
            if memory_of(&record) <= limit {
                Ok(record)
            } else {
                Err(OffsetAndTimestamp { offset: record.offset, timestamp: record.timestamp })
            }
        }))
    };
    if batch.header().codec().is_ok_and(|codec| codec == Codec::None) {
        let mut flow = ControlFlow::Continue(());
        return super::for_each(batch, |record| {
            if flow.is_continue() {
                flow = visit_within(Ok(record));
            }
        });
    }
    let mut records = batch.stream().map_err(|error| error.to_string())?;
    while let Some(length) = records.next_length().map_err(|error| error.to_string())? {
        let record = if length <= limit {
            records.next_record().map(|record| record.map(Ok))
        } else {
            records.next_offset_and_timestamp().map(|record| record.map(Err))
        };
        let Some(record) = record.transpose().map_err(|error| error.to_string())? else { break };
        if visit_within(record).is_break() {
            break;
        }
    }
    Ok(())
}

/// The result of `pick`.
#[derive(Default)]
pub struct DecodedRecords {
    pub records: Vec<ConsumedRecord>,
    /// The estimated memory used by `records`.
    pub memory: usize,
    /// The offsets of requested records that exceed the size limit.
    pub too_large: Vec<i64>,
    /// The first requested offset that was not read because the memory allowance ran out.
    pub rest: Option<i64>,
}

/// Copies the requested records out of the batches, subtracting each record's memory use from `memory_left`. Stops
/// after the record that uses up `memory_left`.
pub fn pick(
    bytes: Bytes,
    (topic, partition): (&Arc<str>, i32),
    memory_left: &mut usize,
    is_wanted: impl Fn(i64) -> bool,
) -> Result<DecodedRecords, String> {
    let mut picked = DecodedRecords::default();
    // Slices keep all of `bytes` in memory, so they are used only if that is little.
    let shared = if bytes.len() <= MAX_SHARED_BYTES { bytes.clone() } else { Bytes::new() };
    let keep = |part: &[u8]| {
        if shared.as_ptr_range().contains(&part.as_ptr()) {
            shared.slice_ref(part)
        } else {
            Bytes::copy_from_slice(part)
        }
    };
    for (batch, _) in super::batches(bytes, Vec::new())?.into_iter().filter(|(_, is_visible)| *is_visible) {
        for_each(&batch, |record| {
            let offset = record.as_ref().map_or_else(|position| position.offset, |it| it.offset);
            match record {
                _ if !is_wanted(offset) => {}
                _ if *memory_left == 0 => picked.rest = Some(offset),
                Ok(record) => {
                    let memory = memory_as_json(&record);
                    (*memory_left, picked.memory) =
                        (memory_left.saturating_sub(memory), picked.memory + memory);
                    picked.records.push(ConsumedRecord::with(topic, partition, record, keep));
                }
                Err(_) => picked.too_large.push(offset),
            }
            if picked.rest.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })?;
        if picked.rest.is_some() {
            break;
        }
    }
    picked.records.shrink_to_fit();
    let overhead: usize = picked.records.iter().map(|it| OVERHEAD * (1 + it.headers.len())).sum();
    picked.memory = picked.memory.max(shared.len() + overhead);
    Ok(picked)
}

#[cfg(test)]
mod tests {
    use allocation_counter::measure;
    use log_store::batch::BatchBuilder;
    use proptest::{prelude::*, sample::select};

    use super::*;
    use crate::{amqp, mqtt};

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn the_densest_stored_records_fit_their_charge(
            records in 1..10_usize,
            headers in prop_oneof![0..6_usize, 250..600_usize],
            part in select(vec![&b""[..], b"a", b"\xff"]),
        ) {
            let mut batch = BatchBuilder::default();
            for _ in 0..records {
                batch.append(0, Some(b"k"), None, &vec![(part, Some(part)); headers]);
            }
            let bytes = batch.build().to_bytes();
            let topic = Arc::from("t");
            let read = || pick(Bytes::copy_from_slice(&bytes), (&topic, 0), &mut (1 << 30), |_| true).unwrap();
            let DecodedRecords { records, memory, .. } = read();

            let mut picked = None;
            let real = measure(|| picked = Some(read()));
            prop_assert!(real.bytes_current as usize <= memory, "{real:?} for {memory}");

            let mut messages = Vec::with_capacity(records.len());
            let real = measure(|| {
                messages.extend(read().records.into_iter().map(|it| amqp::message::Message::of_record(it, "q")));
            });
            prop_assert!(real.bytes_current as usize <= memory, "AMQP: {real:?} for {memory}");

            let mut message = None;
            let real = measure(|| message = mqtt::Message::of_record(Some(b"k"), None, &records[0].headers).map(Box::new));
            prop_assert!(real.bytes_current as usize <= message.unwrap().size(), "MQTT: {real:?}");
        }
    }
}
