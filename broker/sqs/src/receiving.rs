//! `ReceiveMessage`: acquires records from a queue's share group, and converts them to messages.

use std::time::Duration;

use alluvium_formats::{
    records::json::{ConsumedRecord, encode_base64},
    sqs::{Attribute, Attributes, Message},
};
use alluvium_service::operations::{
    queues::{Delivery, Receipt, ReceiveOptions, acquire},
    sqs::{self, Queue},
};
use bytes::Bytes;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use crate::{
    attributes::{MAX_VISIBILITY_TIMEOUT, MAX_WAIT},
    batch::MAX_ENTRIES,
    contents,
    digests::{md5_of, md5_of_attributes},
    error::{Kind, Result, check_range},
    request::{Request, queue_name},
    sending::sequence_number,
};

/// The size limit of the records for one response.
const MAX_RECEIVED_BYTES: usize = 4 << 20;
/// The longest list of attribute names in a request.
const MAX_NAMES: usize = 100;
/// The memory of a header as a message attribute in a response, besides its bytes.
const ATTRIBUTE_BYTES: usize = 1200;
/// The message attribute that marks a body which is not UTF-8.
const ENCODING_ATTRIBUTE: &str = "alluvium-encoding";

/// The parameters of `ReceiveMessage`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Receive {
    queue_url: Option<String>,
    /// The older name of `message_system_attribute_names`.
    attribute_names: Option<Vec<String>>,
    message_system_attribute_names: Option<Vec<String>>,
    message_attribute_names: Option<Vec<String>>,
    max_number_of_messages: Option<i64>,
    visibility_timeout: Option<i64>,
    wait_time_seconds: Option<i64>,
}

pub(crate) async fn receive(request: &Request) -> Result<Value> {
    let parameters: Receive = request.parse()?;
    let queue = sqs::find(request, queue_name(&parameters.queue_url)?).await?;

    parameters.check_name_counts()?;
    let visibility_seconds =
        check_range("VisibilityTimeout", parameters.visibility_timeout, 0, MAX_VISIBILITY_TIMEOUT)?
            .unwrap_or(queue.attributes.visibility_timeout);
    let wait_seconds = check_range("WaitTimeSeconds", parameters.wait_time_seconds, 0, MAX_WAIT)?
        .unwrap_or(queue.attributes.receive_wait);
    let max_messages =
        check_range("MaxNumberOfMessages", parameters.max_number_of_messages, 1, MAX_ENTRIES)?.unwrap_or(1);

    let options = ReceiveOptions {
        max_records: max_messages as usize,
        max_bytes: MAX_RECEIVED_BYTES,
        max_wait: Duration::from_secs(wait_seconds.into()),
        lock_ms: Some(i64::from(visibility_seconds.max(1)) * 1000),
    };
    let mut acquired = acquire(request, queue.name().to_owned(), queue.name(), options, || true).await?;
    let attribute_bytes: usize =
        acquired.records.iter().map(|delivery| attributes_memory(&delivery.record)).sum();
    let _memory = request.budget().charge(attribute_bytes);

    let mut messages = Vec::with_capacity(acquired.records.len());
    let mut releases = Vec::new();
    for Delivery { record, delivery_count, receipt } in acquired.records.drain(..) {
        messages.push(message_to_json(request, &queue, &parameters, record, delivery_count, &receipt));
        if visibility_seconds == 0 {
            releases.push((receipt, 0));
        }
    }

    if visibility_seconds == 0 {
        // A timeout of 0 leaves the messages visible, so end their one-second locks. If that fails, the locks expire.
        _ = sqs::change_visibility(request, &queue, &releases).await;
    }

    let mut response = json!({});
    if !messages.is_empty() {
        response["Messages"] = Value::Array(messages);
    }
    Ok(response)
}

impl Receive {
    fn check_name_counts(&self) -> Result<()> {
        let lists =
            [&self.attribute_names, &self.message_system_attribute_names, &self.message_attribute_names];
        if lists.into_iter().flatten().any(|names| names.len() > MAX_NAMES) {
            let message = format!("A request can name at most {MAX_NAMES} attributes.");
            return Err(Kind::InvalidParameterValue.because(message));
        }
        Ok(())
    }

    fn wants_system_attribute(&self, name: &str) -> bool {
        let lists = self.attribute_names.iter().chain(&self.message_system_attribute_names);
        lists.flatten().any(|wanted| wanted == "All" || wanted == name)
    }

    fn wants_attribute(&self, name: &str) -> bool {
        self.message_attribute_names.iter().flatten().any(|pattern| match pattern.strip_suffix(".*") {
            Some(prefix) => name.starts_with(prefix),
            None => pattern == "All" || pattern == "*" || pattern == name,
        })
    }
}

/// The memory that a record's headers take as message attributes in a response. Other protocols can store far more
/// headers than SQS has attributes.
fn attributes_memory(record: &ConsumedRecord) -> usize {
    let mut memory = 0;
    for (name, value) in &record.headers {
        let header_bytes = name.len() + value.as_ref().map_or(0, Bytes::len);
        memory += ATTRIBUTE_BYTES + 3 * header_bytes;
    }
    memory
}

fn message_to_json(
    request: &Request,
    queue: &Queue,
    parameters: &Receive,
    record: ConsumedRecord,
    delivery_count: i16,
    receipt: &Receipt,
) -> Value {
    let offset = record.offset;
    let mut message = Message::of_record(record, queue.id());

    let mut system_attributes = Map::new();
    for (name, value) in take_system_attributes(request, queue, &mut message, offset, delivery_count) {
        if let Some(value) = value
            && parameters.wants_system_attribute(name)
        {
            system_attributes.insert(name.to_owned(), Value::String(value));
        }
    }

    let Message { body, mut attributes, envelope, .. } = message;
    attributes.retain(|name, _| parameters.wants_attribute(name));
    let body = body_as_text(body, &mut attributes);

    let mut fields = json!({
        "MessageId": envelope.id,
        "ReceiptHandle": sqs::receipt_handle(request, receipt),
        "MD5OfBody": md5_of(body.as_bytes()),
    });
    fields["Body"] = body.into();
    if !system_attributes.is_empty() {
        fields["Attributes"] = system_attributes.into();
    }
    if !attributes.is_empty() {
        fields["MD5OfMessageAttributes"] = md5_of_attributes(&attributes).into();
        fields["MessageAttributes"] = contents::attributes_to_json(attributes);
    }
    fields
}

/// Moves the system attributes out of `message`. Returns each name, with a value if the message has that attribute.
fn take_system_attributes(
    request: &Request,
    queue: &Queue,
    message: &mut Message,
    offset: i64,
    delivery_count: i16,
) -> [(&'static str, Option<String>); 9] {
    let is_fifo = queue.attributes.fifo.is_some();
    let sender = message.envelope.sender.take().unwrap_or_else(|| request.account().to_owned());

    // A dead letter's count includes its deliveries from its source queue.
    let (source_arn, earlier_count) = match &message.source {
        Some((source_queue, count)) => (Some(request.arn(source_queue)), *count),
        None => (None, 0),
    };
    let receive_count = i64::from(delivery_count) + earlier_count;

    // The time of the first delivery is not stored, so later deliveries report the time of sending.
    let sent_ms = message.envelope.sent;
    let first_receive_ms =
        sent_ms.map(|sent_ms| if receive_count == 1 { request.broker.clock.now_ms() } else { sent_ms });

    let deduplication_id = match &message.deduplication_id {
        // The stored ID may begin with the group and a space.
        Some(id) if is_fifo => id.rsplit(' ').next().map(str::to_owned),
        _ => None,
    };

    [
        ("SenderId", Some(sender)),
        ("SentTimestamp", sent_ms.map(|time_ms| time_ms.to_string())),
        ("ApproximateReceiveCount", Some(receive_count.to_string())),
        ("ApproximateFirstReceiveTimestamp", first_receive_ms.map(|time_ms| time_ms.to_string())),
        ("AWSTraceHeader", message.envelope.trace.take()),
        ("DeadLetterQueueSourceArn", source_arn),
        ("MessageGroupId", message.group.take()),
        ("MessageDeduplicationId", deduplication_id),
        ("SequenceNumber", is_fifo.then(|| sequence_number(offset))),
    ]
}

/// Returns the body as text. One that is not UTF-8 is encoded in base64, and marked in `attributes`.
fn body_as_text(body: Bytes, attributes: &mut Attributes) -> String {
    match String::from_utf8(body.into()) {
        Ok(text) => text,
        Err(not_utf8) => {
            let encoding = Attribute { data_type: "String".to_owned(), value: "base64".into() };
            attributes.insert(ENCODING_ATTRIBUTE.to_owned(), encoding);
            encode_base64(not_utf8.as_bytes())
        }
    }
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
            let types = Map::from_iter((0..types).map(|name| (name.to_string(), "x".repeat(label).into())));
            let envelope = ("sqs".into(), Some(json!({"types": types}).to_string().into()));
            let headers = (0..count).map(|index| (if is_one_name { 0 } else { index }.to_string().into(), Some("v".into())));
            let headers = headers.chain([envelope]).collect();
            let record = ConsumedRecord { topic: "q".into(), partition: 0, offset: 0, timestamp: 0, key: None, value: None, headers };
            let charge = attributes_memory(&record);
            let real = allocation_counter::measure(|| drop(contents::attributes_to_json(Message::of_record(record, uuid::Uuid::nil()).attributes)));
            prop_assert!(real.bytes_max as usize <= charge, "{real:?} for {charge}");
        }
    }
}
