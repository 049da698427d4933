//! `SendMessage` and `SendMessageBatch`: check messages, and append them to their queue's topic as records.

use std::collections::BTreeMap;

use alluvium_formats::{
    records::json::ProducedRecord,
    sqs::{Attributes as MessageAttributes, Message, id_at},
};
use alluvium_service::operations::{
    append::{append, authorize_append, validate_record, wait_for_quota},
    sqs::{self, Attributes, Fifo, MAX_MESSAGE_BYTES, Queue},
};
use serde::Deserialize;
use serde_json::{Value, json};
use uuid::Uuid;

use crate::{
    attributes::MAX_DELAY,
    batch::{self, Batch, EntryChecks},
    contents::{self, GivenAttribute},
    digests::{md5_of, md5_of_attributes, sha256},
    error::{Kind, Result, check_range, invalid, missing},
    request::{Request, parse, queue_name},
};

/// The only system attribute that a sender may set.
const TRACE_ATTRIBUTE: &str = "AWSTraceHeader";
const MAX_TRACE_BYTES: usize = 4096;
/// The longest group ID or deduplication ID.
const MAX_ID_BYTES: usize = 128;
const WRONG_QUEUE_TYPE: &str = "The request includes a parameter that is not valid for this queue type";

/// The parameters of `SendMessage`, or an entry of `SendMessageBatch`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Entry {
    queue_url: Option<String>,
    id: Option<String>,
    message_body: Option<String>,
    delay_seconds: Option<i64>,
    message_attributes: Option<BTreeMap<String, GivenAttribute>>,
    message_system_attributes: Option<BTreeMap<String, GivenAttribute>>,
    message_group_id: Option<String>,
    message_deduplication_id: Option<String>,
}

impl Entry {
    /// The bytes that count against the size limits of a message and of a batch.
    fn size(&self) -> usize {
        let body_bytes = self.message_body.as_ref().map_or(0, String::len);
        let attributes = self.message_attributes.iter().flatten();
        let attribute_bytes: usize = attributes.map(|(name, attribute)| name.len() + attribute.size()).sum();
        body_bytes + attribute_bytes
    }
}

/// A valid entry, ready to be appended.
struct Outgoing {
    record: ProducedRecord,
    answer: PartialAnswer,
}

/// The part of an entry's result that is known before its record has an offset.
struct PartialAnswer {
    /// `None` in a FIFO queue, where the ID follows from the offset.
    message_id: Option<Uuid>,
    /// A JSON object with the checksums.
    fields: Value,
}

pub(crate) async fn send_one(request: &Request) -> Result<Value> {
    let entry: Entry = request.parse()?;
    let queue = sqs::find(request, queue_name(&entry.queue_url)?).await?;

    batch::single_result(send(request, &queue, vec![entry]).await?)
}

pub(crate) async fn send_batch(request: &Request) -> Result<Value> {
    let Batch::<Entry> { queue_url, entries } = request.parse()?;
    let queue = sqs::find(request, queue_name(&queue_url)?).await?;
    let entries = entries.unwrap_or_default();

    let ids = batch::check_ids("SendMessageBatch", entries.iter().map(|entry| &entry.id))?;
    check_whole_batch(&queue, &entries)?;

    batch::response(ids, send(request, &queue, entries).await?)
}

/// The sequence number of a message in a FIFO queue. All have the same length, so that they also sort as text.
pub(crate) fn sequence_number(offset: i64) -> String {
    format!("1{offset:019}")
}

/// Checks any input as a message for a standard queue, and for a FIFO queue.
pub(crate) fn fuzz(input: &[u8]) {
    for fifo in [None, Some(Fifo::default())] {
        if let Ok(entry) = parse(input) {
            _ = prepare(entry, &Attributes { fifo, ..Attributes::default() }, None);
        }
    }
}

/// Checks the rules whose violation fails the whole batch, and not just one entry.
fn check_whole_batch(queue: &Queue, entries: &[Entry]) -> Result<()> {
    let size: usize = entries.iter().map(Entry::size).sum();
    if size > MAX_MESSAGE_BYTES as usize {
        let message = format!(
            "Batch requests cannot be longer than {MAX_MESSAGE_BYTES} bytes. You have sent {size} bytes."
        );
        return Err(Kind::BatchRequestTooLong.because(message));
    }

    if let Some(fifo) = queue.attributes.fifo {
        for entry in entries {
            let group = entry.message_group_id.as_deref().ok_or_else(|| missing("MessageGroupId"))?;
            // Only whether the entry can get an ID matters here, so its body is not hashed.
            deduplication_id(fifo, entry.message_deduplication_id.clone(), group, "")?;
        }
    }
    Ok(())
}

/// Appends the valid entries. Returns a result for each entry.
async fn send(request: &Request, queue: &Queue, entries: Vec<Entry>) -> Result<Vec<Result<Value>>> {
    authorize_append(request, queue.name())?;

    let principal = &request.context.principal;
    let sender = if principal.is_anonymous() { None } else { Some(principal.name()) };
    let now_ms = request.broker.clock.now_ms();
    let prepared = entries.into_iter().map(|entry| -> Result<Outgoing> {
        let outgoing = prepare(entry, &queue.attributes, sender)?;
        validate_record(&request.broker, &queue.topic, &outgoing.record, now_ms)?;
        Ok(outgoing)
    });
    let (checks, valid) = EntryChecks::split(prepared);
    let (records, answers): (Vec<_>, Vec<_>) =
        valid.into_iter().map(|outgoing| (outgoing.record, outgoing.answer)).unzip();

    let within_quota = wait_for_quota(request).await;
    let appended = tokio::select! {
        appended = append(request, within_quota, &queue.topic, &records, None) => appended?,
        error = queue.deleted(request) => return Err(error.into()),
    };

    let results =
        appended.results.into_iter().zip(answers).map(|((partition, offset), answer)| -> Result<Value> {
            Ok(answer.complete(queue, partition, offset?))
        });
    Ok(checks.merge(results))
}

impl PartialAnswer {
    fn complete(self, queue: &Queue, partition: i32, offset: i64) -> Value {
        let Self { message_id, mut fields } = self;

        let message_id = message_id.unwrap_or_else(|| id_at(queue.id(), partition, offset));
        fields["MessageId"] = message_id.to_string().into();
        if queue.attributes.fifo.is_some() {
            fields["SequenceNumber"] = sequence_number(offset).into();
        }
        fields
    }
}

/// Checks an entry, and converts it to a record.
fn prepare(entry: Entry, queue: &Attributes, sender: Option<&str>) -> Result<Outgoing> {
    let size = entry.size();
    let body = entry.message_body.filter(|body| !body.is_empty()).ok_or_else(|| missing("MessageBody"))?;
    contents::check_characters("the message body", &body)?;

    let attributes = contents::parse_attributes(entry.message_attributes)?;
    let system_attributes = contents::parse_attributes(entry.message_system_attributes)?;
    check_size(size, queue.max_message_bytes)?;
    check_system_attributes(&system_attributes)?;

    let given_delay = check_range("DelaySeconds", entry.delay_seconds, 0, MAX_DELAY)?;
    let group = check_id("MessageGroupId", entry.message_group_id)?;
    let given_id = check_id("MessageDeduplicationId", entry.message_deduplication_id)?;

    let (deduplication_id, delay_seconds) = if let Some(fifo) = queue.fifo {
        if let Some(delay @ 1..) = given_delay {
            return Err(invalid("DelaySeconds", delay, WRONG_QUEUE_TYPE));
        }
        let group = group.as_deref().ok_or_else(|| missing("MessageGroupId"))?;
        // The delay of a FIFO queue is a setting of its share group, because a change also affects earlier messages.
        (Some(deduplication_id(fifo, given_id, group, &body)?), 0)
    } else {
        if let Some(id) = given_id {
            return Err(invalid("MessageDeduplicationId", id, WRONG_QUEUE_TYPE));
        }
        (None, given_delay.unwrap_or(queue.delay))
    };

    let answer = PartialAnswer {
        message_id: queue.fifo.is_none().then(Uuid::new_v4),
        fields: checksums(&body, &attributes, &system_attributes),
    };

    let trace = system_attributes.get(TRACE_ATTRIBUTE);
    let mut message =
        Message { body: body.into(), attributes, group, deduplication_id, ..Message::default() };
    message.envelope.id = answer.message_id;
    message.envelope.sender = sender.map(str::to_owned);
    message.envelope.trace = trace.map(|trace| String::from_utf8_lossy(&trace.value).into_owned());

    let mut record = message.into_record();
    if delay_seconds > 0 {
        record.headers.push(("alluvium-delay".into(), Some(format!("{delay_seconds}s").into())));
    }
    Ok(Outgoing { record, answer })
}

fn check_size(size: usize, max_bytes: u32) -> Result<()> {
    if size > max_bytes as usize {
        let message = format!(
            "One or more parameters are invalid. Reason: Message must be shorter than {max_bytes} bytes."
        );
        return Err(Kind::InvalidParameterValue.because(message));
    }
    Ok(())
}

fn check_system_attributes(attributes: &MessageAttributes) -> Result<()> {
    for (name, attribute) in attributes {
        if name != TRACE_ATTRIBUTE
            || attribute.data_type != "String"
            || attribute.value.len() > MAX_TRACE_BYTES
        {
            let reason =
                format!("The only one is {TRACE_ATTRIBUTE}, a String of up to {MAX_TRACE_BYTES} bytes");
            return Err(invalid("MessageSystemAttributes", name, &reason));
        }
    }
    Ok(())
}

/// Checks a group ID or a deduplication ID, if the entry has one.
fn check_id(parameter: &str, id: Option<String>) -> Result<Option<String>> {
    let Some(id) = id else { return Ok(None) };

    let is_valid = (1..=MAX_ID_BYTES).contains(&id.len()) && id.bytes().all(|byte| byte.is_ascii_graphic());
    if !is_valid {
        let reason = "It can only include alphanumeric and punctuation characters, 1 to 128 in length";
        return Err(invalid(parameter, id, reason));
    }
    Ok(Some(id))
}

/// The ID by which a FIFO queue recognizes duplicates. If it counts only within the group, it begins with the group and
/// a space.
fn deduplication_id(fifo: Fifo, given: Option<String>, group: &str, body: &str) -> Result<String> {
    let id = match given {
        Some(id) => id,
        None if fifo.deduplicates_by_content => sha256(body.as_bytes()),
        None => {
            let message = "The queue should either have ContentBasedDeduplication enabled or \
                           MessageDeduplicationId provided explicitly";
            return Err(Kind::InvalidParameterValue.because(message));
        }
    };

    Ok(if fifo.deduplicates_per_group { format!("{group} {id}") } else { id })
}

fn checksums(body: &str, attributes: &MessageAttributes, system_attributes: &MessageAttributes) -> Value {
    let mut fields = json!({"MD5OfMessageBody": md5_of(body.as_bytes())});
    if !attributes.is_empty() {
        fields["MD5OfMessageAttributes"] = md5_of_attributes(attributes).into();
    }
    if !system_attributes.is_empty() {
        fields["MD5OfMessageSystemAttributes"] = md5_of_attributes(system_attributes).into();
    }
    fields
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::request::working_memory;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(16))]

        #[test]
        fn the_densest_requests_fit_their_charge(count in 1..600_usize) {
            let attributes = (0..count).map(|name| format!(r#""{name}":{{}}"#)).collect::<Vec<_>>().join(",");
            for entries in [
                vec!["{}"; count].join(","),
                vec![r#"{"MessageAttributes":{"":{}},"MessageSystemAttributes":{"":[null,null,null]}}"#; count].join(","),
                format!(r#"{{"MessageAttributes":{{{attributes}}}}}"#),
            ] {
                let body = format!(r#"{{"Entries":[{entries}]}}"#);
                let real = allocation_counter::measure(|| assert!(parse::<Batch<Entry>>(body.as_bytes()).is_ok()));
                prop_assert!(real.bytes_max as usize <= working_memory(body.as_bytes()).ok().unwrap(), "{real:?} for {body:.60}");
            }
        }
    }
}
