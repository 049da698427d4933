//! `ReceiveMessage`, and the actions that take its receipt handles.

use std::time::Duration;

use alluvium_formats::{
    records::json::{ConsumedRecord, encode_base64},
    sqs::{Attribute, Message},
};
use alluvium_protocol::ErrorCode;
use alluvium_service::{
    error::ServiceError,
    operations::{
        queues::{Delivery, Receipt, ReceiveOptions, acquire},
        sqs::{self, Queue},
    },
};
use serde::Deserialize;
use serde_json::{Map, Value, json};

use crate::{
    attributes::{MAX_VISIBILITY_TIMEOUT, MAX_WAIT},
    batch::{self, Batch, MAX_ENTRIES},
    contents::{self, md5_of, md5_of_attributes},
    error::{Error, Kind, Result, invalid, missing, within},
    request::{Request, queue_name},
    sending::sequence_number,
};

const MAX_BYTES: usize = 4 << 20;
const MAX_NAMES: usize = 100;
/// The memory of a header as a message attribute in a response, besides its bytes.
const ATTRIBUTE_BYTES: usize = 1200;
/// The message attribute that marks a body which is not UTF-8.
const ENCODING: &str = "alluvium-encoding";

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Receive {
    queue_url: Option<String>,
    attribute_names: Option<Vec<String>>,
    message_system_attribute_names: Option<Vec<String>>,
    message_attribute_names: Option<Vec<String>>,
    max_number_of_messages: Option<i64>,
    visibility_timeout: Option<i64>,
    wait_time_seconds: Option<i64>,
}

impl Receive {
    fn wants_system(&self, name: &str) -> bool {
        self.attribute_names
            .iter()
            .chain(&self.message_system_attribute_names)
            .flatten()
            .any(|it| it == "All" || it == name)
    }

    fn wants(&self, name: &str) -> bool {
        self.message_attribute_names.iter().flatten().any(|it| match it.strip_suffix(".*") {
            Some(prefix) => name.starts_with(prefix),
            None => it == "All" || it == "*" || it == name,
        })
    }
}

pub(crate) async fn receive(request: &Request) -> Result<Value> {
    let wanted: Receive = request.parse()?;
    let queue = sqs::find(request, queue_name(&wanted.queue_url)?).await?;
    let names =
        [&wanted.attribute_names, &wanted.message_system_attribute_names, &wanted.message_attribute_names];
    if names.into_iter().flatten().any(|it| it.len() > MAX_NAMES) {
        return Err(Kind::InvalidParameterValue
            .because(format!("A request can name at most {MAX_NAMES} attributes.")));
    }
    let defaults = &queue.attributes;
    let timeout = within("VisibilityTimeout", wanted.visibility_timeout, 0, MAX_VISIBILITY_TIMEOUT)?
        .unwrap_or(defaults.visibility_timeout);
    let wait =
        within("WaitTimeSeconds", wanted.wait_time_seconds, 0, MAX_WAIT)?.unwrap_or(defaults.receive_wait);
    let options = ReceiveOptions {
        max_records: within("MaxNumberOfMessages", wanted.max_number_of_messages, 1, MAX_ENTRIES)?
            .unwrap_or(1) as usize,
        max_bytes: MAX_BYTES,
        max_wait: Duration::from_secs(wait.into()),
        lock_ms: Some(i64::from(timeout.max(1)) * 1000),
    };
    let mut acquired = acquire(request, queue.name().to_owned(), queue.name(), options, || true).await?;
    let _memory =
        request.budget().charge(acquired.records.iter().map(|it| attributes_memory(&it.record)).sum());
    let (messages, receipts): (Vec<_>, Vec<_>) = acquired
        .records
        .drain(..)
        .map(|it| to_json(request, &queue, &wanted, it))
        .map(|(json, it)| (json, (it, 0)))
        .unzip();
    if timeout == 0 {
        // If this fails, the messages are visible a second later.
        let _ = sqs::change_visibility(request, &queue, &receipts).await;
    }
    Ok(Value::from_iter((!messages.is_empty()).then_some(("Messages", messages))))
}

/// Other protocols can store far more headers than SQS has attributes.
fn attributes_memory(record: &ConsumedRecord) -> usize {
    let bytes =
        record.headers.iter().map(|(name, value)| name.len() + value.as_ref().map_or(0, |it| it.len()));
    bytes.map(|bytes| ATTRIBUTE_BYTES + 3 * bytes).sum()
}

fn to_json(
    request: &Request,
    queue: &Queue,
    wanted: &Receive,
    Delivery { record, delivery_count, receipt }: Delivery,
) -> (Value, Receipt) {
    let offset = record.offset;
    let is_fifo = queue.attributes.fifo.is_some();
    let Message { body, mut attributes, group, deduplication_id, envelope, source } =
        Message::of_record(record, queue.id());
    let count = i64::from(delivery_count) + source.as_ref().map_or(0, |(_, count)| *count);
    let system = [
        ("SenderId", Some(envelope.sender.unwrap_or_else(|| request.account().to_owned()))),
        ("SentTimestamp", envelope.sent.map(|it| it.to_string())),
        ("ApproximateReceiveCount", Some(count.to_string())),
        (
            "ApproximateFirstReceiveTimestamp",
            envelope
                .sent
                .map(|sent| if count == 1 { request.broker.clock.now_ms() } else { sent }.to_string()),
        ),
        ("AWSTraceHeader", envelope.trace),
        ("DeadLetterQueueSourceArn", source.map(|(queue, _)| request.arn(&queue))),
        ("MessageGroupId", group),
        (
            "MessageDeduplicationId",
            match deduplication_id {
                Some(id) if is_fifo => id.rsplit(' ').next().map(str::to_owned),
                _ => None,
            },
        ),
        ("SequenceNumber", is_fifo.then(|| sequence_number(offset))),
    ];
    let system = system.into_iter().filter(|(name, _)| wanted.wants_system(name));
    let system: Map<_, _> =
        system.filter_map(|(name, value)| Some((name.to_owned(), value?.into()))).collect();
    attributes.retain(|name, _| wanted.wants(name));
    let body = String::from_utf8(body.into()).unwrap_or_else(|bytes| {
        attributes.insert(
            ENCODING.to_owned(),
            Attribute { data_type: "String".to_owned(), value: "base64".into() },
        );
        encode_base64(bytes.as_bytes())
    });
    let handle = sqs::receipt_handle(request, &receipt);
    let mut message =
        json!({"MessageId": envelope.id, "ReceiptHandle": handle, "MD5OfBody": md5_of(body.as_bytes())});
    message["Body"] = body.into();
    if !system.is_empty() {
        message["Attributes"] = system.into();
    }
    if !attributes.is_empty() {
        message["MD5OfMessageAttributes"] = md5_of_attributes(&attributes).into();
        message["MessageAttributes"] = contents::to_json(attributes);
    }
    (message, receipt)
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Entry {
    queue_url: Option<String>,
    id: Option<String>,
    receipt_handle: Option<String>,
    visibility_timeout: Option<i64>,
}

fn invalid_handle() -> Error {
    Kind::ReceiptHandleIsInvalid.because("The input receipt handle is invalid.")
}

impl Entry {
    fn receipt(&self) -> Result<Receipt> {
        let handle = self.receipt_handle.as_deref().ok_or_else(|| missing("ReceiptHandle"))?;
        Receipt::parse(handle).ok_or_else(invalid_handle)
    }
}

/// `ended` is the error for a message that is no longer in flight.
fn results(
    checked: Vec<Result<()>>,
    settled: Vec<std::result::Result<(), ServiceError>>,
    ended: &Error,
) -> Vec<Result<Value>> {
    let error = |error: ServiceError| match error.error {
        ErrorCode::InvalidRequest => invalid_handle(),
        ErrorCode::InvalidRecordState => ended.clone(),
        _ => error.into(),
    };
    batch::merge(checked, settled.into_iter().map(|it| it.map(|()| json!({})).map_err(error)))
}

async fn delete(request: &Request, url: &Option<String>, entries: &[Entry]) -> Result<Vec<Result<Value>>> {
    let queue = sqs::find(request, queue_name(url)?).await?;
    let (checked, receipts) = batch::split(entries.iter().map(Entry::receipt));
    let ended = invalid("ReceiptHandle", "given", "The receipt handle has expired");
    Ok(results(checked, sqs::delete_messages(request, &queue, receipts).await?, &ended))
}

async fn change(request: &Request, url: &Option<String>, entries: &[Entry]) -> Result<Vec<Result<Value>>> {
    let queue = sqs::find(request, queue_name(url)?).await?;
    let (checked, receipts) = batch::split(entries.iter().map(|entry| {
        let timeout = within("VisibilityTimeout", entry.visibility_timeout, 0, MAX_VISIBILITY_TIMEOUT)?;
        Ok((entry.receipt()?, timeout.ok_or_else(|| missing("VisibilityTimeout"))?))
    }));
    let ended = Kind::MessageNotInflight
        .because("The message is not in flight: it was deleted, or its visibility timeout has ended.");
    Ok(results(checked, sqs::change_visibility(request, &queue, &receipts).await?, &ended))
}

pub(crate) async fn delete_one(request: &Request) -> Result<Value> {
    let entry: [Entry; 1] = [request.parse()?];
    batch::only(delete(request, &entry[0].queue_url, &entry).await?)
}

pub(crate) async fn change_one(request: &Request) -> Result<Value> {
    let entry: [Entry; 1] = [request.parse()?];
    batch::only(change(request, &entry[0].queue_url, &entry).await?)
}

pub(crate) async fn delete_batch(request: &Request) -> Result<Value> {
    let Batch::<Entry> { queue_url, entries } = request.parse()?;
    let entries = entries.unwrap_or_default();
    let ids = batch::ids("DeleteMessageBatch", entries.iter().map(|it| &it.id))?;
    batch::response(ids, delete(request, &queue_url, &entries).await?)
}

pub(crate) async fn change_batch(request: &Request) -> Result<Value> {
    let Batch::<Entry> { queue_url, entries } = request.parse()?;
    let entries = entries.unwrap_or_default();
    let ids = batch::ids("ChangeMessageVisibilityBatch", entries.iter().map(|it| &it.id))?;
    batch::response(ids, change(request, &queue_url, &entries).await?)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        #[test]
        fn the_headers_that_kafka_can_store_fit_their_charge(
            count in prop_oneof![5..9_usize, 9..300_usize],
            is_one_name: bool,
            (types, label) in prop_oneof![(1..2_usize, 0..250_usize), (1..2_usize, 5000..9000_usize), (500..900_usize, 0..1_usize)],
        ) {
            let types = Map::from_iter((0..types).map(|it| (it.to_string(), "x".repeat(label).into())));
            let envelope = ("sqs".into(), Some(json!({"types": types}).to_string().into()));
            let headers = (0..count).map(|it| (if is_one_name { 0 } else { it }.to_string().into(), Some("v".into())));
            let headers = headers.chain([envelope]).collect();
            let record = ConsumedRecord { topic: "q".into(), partition: 0, offset: 0, timestamp: 0, key: None, value: None, headers };
            let charge = attributes_memory(&record);
            let real = allocation_counter::measure(|| drop(contents::to_json(Message::of_record(record, uuid::Uuid::nil()).attributes)));
            prop_assert!(real.bytes_max as usize <= charge, "{real:?} for {charge}");
        }
    }
}
