//! `SendMessage` and `SendMessageBatch`.

use std::collections::BTreeMap;

use alluvium_formats::{
    records::json::ProducedRecord,
    sqs::{Message, id_at},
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
    batch::{self, Batch},
    contents::{self, GivenAttribute, md5_of, md5_of_attributes},
    error::{Kind, Result, invalid, missing, within},
    request::{Request, parse, queue_name},
    signature::sha256,
};

const TRACE: &str = "AWSTraceHeader";
const MAX_TRACE_BYTES: usize = 4096;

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
    /// What counts against the size limits.
    fn size(&self) -> usize {
        let attributes = self.message_attributes.iter().flatten().map(|(name, it)| name.len() + it.size());
        self.message_body.as_ref().map_or(0, String::len) + attributes.sum::<usize>()
    }
}

/// A valid entry.
struct Outgoing {
    record: ProducedRecord,
    id: Option<Uuid>,
    /// The checksums for the response.
    fields: Value,
}

pub(crate) async fn send_one(request: &Request) -> Result<Value> {
    let entry: Entry = request.parse()?;
    let queue = sqs::find(request, queue_name(&entry.queue_url)?).await?;
    batch::only(send(request, &queue, vec![entry]).await?)
}

pub(crate) async fn send_batch(request: &Request) -> Result<Value> {
    let Batch::<Entry> { queue_url, entries } = request.parse()?;
    let (queue, entries) = (sqs::find(request, queue_name(&queue_url)?).await?, entries.unwrap_or_default());
    let ids = batch::ids("SendMessageBatch", entries.iter().map(|it| &it.id))?;
    let size: usize = entries.iter().map(Entry::size).sum();
    if size > MAX_MESSAGE_BYTES as usize {
        let message = format!(
            "Batch requests cannot be longer than {MAX_MESSAGE_BYTES} bytes. You have sent {size} bytes."
        );
        return Err(Kind::BatchRequestTooLong.because(message));
    }
    if let Some(fifo) = queue.attributes.fifo {
        for entry in &entries {
            let group = entry.message_group_id.as_deref().ok_or_else(|| missing("MessageGroupId"))?;
            deduplication_id(fifo, entry.message_deduplication_id.clone(), group, "")?;
        }
    }
    batch::response(ids, send(request, &queue, entries).await?)
}

async fn send(request: &Request, queue: &Queue, entries: Vec<Entry>) -> Result<Vec<Result<Value>>> {
    authorize_append(request, queue.name())?;
    let (principal, now_ms) = (&request.context.principal, request.broker.clock.now_ms());
    let sender = (!principal.is_anonymous()).then(|| principal.name());
    let (checked, valid) = batch::split(entries.into_iter().map(|entry| {
        let outgoing = outgoing(entry, &queue.attributes, sender)?;
        Ok(validate_record(&request.broker, &queue.topic, &outgoing.record, now_ms).map(|()| outgoing)?)
    }));
    let (records, rest): (Vec<_>, Vec<_>) =
        valid.into_iter().map(|it| (it.record, (it.id, it.fields))).unzip();
    let appended = tokio::select! {
        appended = append(request, wait_for_quota(request).await, &queue.topic, &records, None) => appended?,
        error = queue.deleted(request) => return Err(error.into()),
    };
    let results = appended.results.into_iter().zip(rest).map(|((partition, offset), (id, mut fields))| {
        let offset = offset?;
        fields["MessageId"] = id.unwrap_or_else(|| id_at(queue.id(), partition, offset)).to_string().into();
        if queue.attributes.fifo.is_some() {
            fields["SequenceNumber"] = sequence_number(offset).into();
        }
        Ok(fields)
    });
    Ok(batch::merge(checked, results))
}

/// All have the same length, so that they also sort as text.
pub(crate) fn sequence_number(offset: i64) -> String {
    format!("1{offset:019}")
}

fn token(parameter: &str, value: Option<String>) -> Result<Option<String>> {
    match value {
        Some(it) if !(1..=128).contains(&it.len()) || !it.bytes().all(|it| it.is_ascii_graphic()) => {
            Err(invalid(
                parameter,
                it,
                "It can only include alphanumeric and punctuation characters, 1 to 128 in length",
            ))
        }
        value => Ok(value),
    }
}

fn deduplication_id(fifo: Fifo, given: Option<String>, group: &str, body: &str) -> Result<String> {
    let id = given.or_else(|| fifo.deduplicates_by_content.then(|| sha256(body.as_bytes()))).ok_or_else(|| {
        Kind::InvalidParameterValue.because("The queue should either have ContentBasedDeduplication enabled or MessageDeduplicationId provided explicitly")
    })?;
    Ok(if fifo.deduplicates_per_group { format!("{group} {id}") } else { id })
}

fn outgoing(entry: Entry, queue: &Attributes, sender: Option<&str>) -> Result<Outgoing> {
    const WRONG_TYPE: &str = "The request includes a parameter that is not valid for this queue type";
    let size = entry.size();
    let body = entry.message_body.filter(|it| !it.is_empty()).ok_or_else(|| missing("MessageBody"))?;
    contents::check_characters("the message body", &body)?;
    let (attributes, system) = (
        contents::attributes(entry.message_attributes)?,
        contents::attributes(entry.message_system_attributes)?,
    );
    if size > queue.max_message_bytes as usize {
        let message = format!(
            "One or more parameters are invalid. Reason: Message must be shorter than {} bytes.",
            queue.max_message_bytes
        );
        return Err(Kind::InvalidParameterValue.because(message));
    }
    if let Some((name, _)) = system
        .iter()
        .find(|(name, it)| *name != TRACE || it.data_type != "String" || it.value.len() > MAX_TRACE_BYTES)
    {
        return Err(invalid(
            "MessageSystemAttributes",
            name,
            format!("The only one is {TRACE}, a String of up to {MAX_TRACE_BYTES} bytes"),
        ));
    }
    let delay = within("DelaySeconds", entry.delay_seconds, 0, MAX_DELAY)?;
    let (group, given_id) = (
        token("MessageGroupId", entry.message_group_id)?,
        token("MessageDeduplicationId", entry.message_deduplication_id)?,
    );
    let (deduplication_id, delay) = match (queue.fifo, given_id, delay) {
        (None, Some(id), _) => return Err(invalid("MessageDeduplicationId", id, WRONG_TYPE)),
        (None, None, delay) => (None, delay.unwrap_or(queue.delay)),
        (Some(_), _, Some(delay @ 1..)) => return Err(invalid("DelaySeconds", delay, WRONG_TYPE)),
        // The delay of a FIFO queue is a setting of its share group, because a change also affects earlier messages.
        (Some(fifo), id, _) => (
            Some(deduplication_id(
                fifo,
                id,
                group.as_deref().ok_or_else(|| missing("MessageGroupId"))?,
                &body,
            )?),
            0,
        ),
    };
    let mut fields = json!({"MD5OfMessageBody": md5_of(body.as_bytes())});
    for (name, attributes) in
        [("MD5OfMessageAttributes", &attributes), ("MD5OfMessageSystemAttributes", &system)]
    {
        if !attributes.is_empty() {
            fields[name] = md5_of_attributes(attributes).into();
        }
    }
    let mut message =
        Message { body: body.into(), attributes, group, deduplication_id, ..Message::default() };
    let id = queue.fifo.is_none().then(Uuid::new_v4);
    (message.envelope.id, message.envelope.sender) = (id, sender.map(str::to_owned));
    message.envelope.trace = system.get(TRACE).map(|it| String::from_utf8_lossy(&it.value).into_owned());
    let mut record = message.into_record();
    record.headers.extend((delay > 0).then(|| ("alluvium-delay".into(), Some(format!("{delay}s").into()))));
    Ok(Outgoing { record, id, fields })
}

pub(crate) fn fuzz(input: &[u8]) {
    for fifo in [None, Some(Fifo::default())] {
        let _ = parse(input)
            .and_then(|entry| outgoing(entry, &Attributes { fifo, ..Attributes::default() }, None));
    }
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
            let attributes = Vec::from_iter((0..count).map(|it| format!(r#""{it}":{{}}"#))).join(",");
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
