//! Decodes the records that a client reads, with the schemas that this client may see.

use std::{
    collections::BTreeSet,
    ops::{ControlFlow, Range},
    time::{Duration, Instant},
};

use alluvium_formats::records::{bounded, json::ConsumedRecord, matcher::Matcher};
use alluvium_schemas::{
    Decoder, JsonStyle, Notes,
    wire::{Part, SchemaKey},
};
use bytes::Bytes;
use log_store::{RecordBatch, batch::record::Record};

use super::{Schemas, api::Registry, threads::Work};
use crate::{
    broker::BrokerInternals, caller::Caller, error::ServiceError, memory::Share,
    partitions::local_log::corrupt,
};

/// The different schemas that one batch can use.
const MAX_SCHEMAS: usize = 1000;
/// The schemas that a reader keeps between batches. Larger ones stay only in the cache, which can evict them.
const KEPT_BYTES: usize = 64 << 10;
const RESPONSE_TIME: Duration = Duration::from_secs(2);

/// Calls `step` with each record of a batch in `offsets`: as it is stored, as the client sees it, with notes on its
/// schema IDs and errors, and with the decoder. Runs on another thread, until `step` breaks or `time` is up. Returns `state`, and the offset at
/// which the time was up. `kept` holds the reader's schemas from one batch to the next.
///
/// Fails, so that the read is retried, if the registry is needed but unavailable.
pub async fn fold<S: Send + 'static>(
    caller: &Caller,
    kept: &mut Decoder,
    (batch, offsets, time): (&RecordBatch, Range<i64>, Duration),
    mut state: S,
    step: impl Fn(&mut S, Record<'_>, Record<'_>, Notes, &Decoder) -> ControlFlow<()> + Send + 'static,
) -> Result<(S, Option<i64>), ServiceError> {
    let mut decoder = kept.clone();
    let mut keys = BTreeSet::new();
    bounded::for_each(batch, |record| {
        if let Ok(record) = record
            && offsets.contains(&record.offset)
        {
            keys.extend(decoder.missing(record.into()));
        }
        if keys.len() < MAX_SCHEMAS { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    })
    .map_err(corrupt)?;

    let _memory = look_up(caller, &mut decoder, keys).await?;
    if decoder.memory() <= KEPT_BYTES {
        kept.clone_from(&decoder);
    } else {
        kept.clear();
    }

    let batch = batch.clone();
    let decode = move || {
        let started = Instant::now();
        let mut is_first = true;
        let mut stopped_at = None;
        let read = bounded::for_each(&batch, |stored| {
            let Some(stored) = stored.ok().filter(|record| offsets.contains(&record.offset)) else {
                return ControlFlow::Continue(());
            };
            // The first record is always decoded, so that the reader makes progress.
            if !std::mem::take(&mut is_first) && started.elapsed() > time {
                stopped_at = Some(stored.offset);
                return ControlFlow::Break(());
            }

            let ([key, value], notes) = decoder.decode(stored.into());
            let decoded = Record {
                key: key.as_deref().or(stored.key),
                value: value.as_deref().or(stored.value),
                ..stored
            };
            step(&mut state, stored, decoded, notes, &decoder)
        });
        read.map(|()| (state, stopped_at)).map_err(corrupt)
    };
    let threads = &caller.broker.state::<Schemas>().threads;
    threads.run(Work::Decoding, &caller.context.user_or_address(), decode).await?
}

/// Adds the schemas of `keys` to the decoder. They are charged to the user while the result is held.
async fn look_up(
    caller: &Caller,
    decoder: &mut Decoder,
    keys: BTreeSet<SchemaKey>,
) -> Result<Share, ServiceError> {
    let mut memory = caller.budget().charge(0);
    let mut registry = Registry::known(caller);
    if keys.iter().any(|key| registry.entry(*key).is_err()) {
        registry = Registry::current(caller).await?;
    }

    for key in keys {
        let found = match registry.entry(key) {
            _ if decoder.is_full() => break,
            Ok(entry) => registry.parse(&entry).await?.map(|schema| (entry.id, schema)),
            Err(_) => Err(format!("{key} is not registered, or not visible to this user")),
        };
        memory.charge(found.as_ref().map_or(0, |(_, schema)| schema.memory()));
        decoder.insert(key, found);
    }
    Ok(memory)
}

/// Whether the topic has a subject for its values, as far as this node knows.
pub fn has_schema(caller: &Caller, topic: &str) -> bool {
    let subject = Part::Value.subject_of(topic);
    let registry = Registry::known(caller);
    registry.versions(&subject, /* with_deleted */ true).is_ok()
}

/// Fails if no version of the subject for a topic's values has a field that `matcher` compares, or if it compares a
/// numeric field with text. Without such a subject, any field may exist.
pub async fn require_fields(caller: &Caller, topic: &str, matcher: &Matcher) -> Result<(), ServiceError> {
    let subject = Part::Value.subject_of(topic);
    if objection(&Registry::known(caller), &subject, matcher).await?.is_none() {
        return Ok(());
    }

    // The field may be in a version that this node has not seen yet.
    let registry = Registry::current(caller).await?;
    match objection(&registry, &subject, matcher).await? {
        Some(reason) => Err(ServiceError::invalid(reason)),
        None => Ok(()),
    }
}

/// Why one of the comparisons fits no version of the subject.
async fn objection(
    registry: &Registry<'_>,
    subject: &str,
    matcher: &Matcher,
) -> Result<Option<String>, ServiceError> {
    let Ok(versions) = registry.versions(subject, /* with_deleted */ true) else { return Ok(None) };

    let mut lacking: Vec<&[String]> = matcher.paths().collect();
    let mut numeric: Vec<&[String]> = matcher.text_paths().collect();
    for version in versions.into_iter().rev() {
        if lacking.is_empty() && numeric.is_empty() {
            break;
        }
        let Ok(schema) = registry.parse(&version.entry).await? else { return Ok(None) };
        lacking.retain(|path| !schema.may_have_field(path));
        numeric.retain(|path| !schema.may_have_field(path) || schema.has_only_numbers_in(path));
    }

    if let Some(path) = lacking.first() {
        return Ok(Some(format!("no schema of '{subject}' has the field '{:.100}'", path.join("."))));
    }
    Ok(numeric.first().map(|path| {
        format!(
            "the field '{:.100}' of '{subject}' is a number, and cannot be compared with text",
            path.join(".")
        )
    }))
}

/// Decodes records that have been read already. What cannot be decoded stays as it is, with the reason.
pub async fn decode(caller: &Caller, records: Vec<&mut ConsumedRecord>) -> Vec<Notes> {
    if records.is_empty() {
        return Vec::new();
    }
    let mut decoder = Decoder::new(JsonStyle::Plain);
    let copies: Vec<_> = records.iter().map(|record| (**record).clone()).collect();
    let keys: BTreeSet<_> = copies.iter().flat_map(|record| decoder.missing(record.into())).collect();

    let decoded = async {
        let _memory = look_up(caller, &mut decoder, keys.into_iter().take(MAX_SCHEMAS).collect()).await?;
        let decode = move || {
            let started = Instant::now();
            let mut bytes = 0;
            let mut decoded = Vec::new();
            for mut record in copies {
                let notes = decoder.replace(&mut record);
                bytes += [&record.key, &record.value].into_iter().flatten().map(Bytes::len).sum::<usize>();
                decoded.push((record, notes));
                if bytes > bounded::MAX_RECORD_BYTES || started.elapsed() > RESPONSE_TIME {
                    break;
                }
            }
            decoded
        };
        let threads = &caller.broker.state::<Schemas>().threads;
        threads.run(Work::Decoding, &caller.context.user_or_address(), decode).await
    };

    let (mut decoded, reason) = match decoded.await {
        Ok(decoded) => (
            decoded.into_iter(),
            "the response is too large to decode further: ask for fewer records".to_owned(),
        ),
        Err(error) => (Vec::new().into_iter(), error.reason),
    };
    let replace = |record: &mut ConsumedRecord| {
        let Some((new, notes)) = decoded.next() else {
            return Notes { value_error: Some(reason.clone()), ..Notes::default() };
        };
        *record = new;
        notes
    };
    records.into_iter().map(replace).collect()
}
