//! Follows a broker's search from page to page, and keeps account of what it could not cover.

use std::{collections::BTreeMap, ops::Range, sync::Arc, time::Duration};

use alluvium_client::{
    BACKOFF, Client, TopicPartition,
    failure::{Exit, Failure},
};
use alluvium_formats::{
    offset_spec::{Bound, OffsetSpec},
    records::json::{ConsumedRecord, json_to_bytes},
};
use alluvium_protocol::ErrorCode;
use alluvium_schemas::Notes;
use hyper::Method;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::SearchArgs;
use crate::{
    Context,
    connection::http::{Api, Request, encoded, items, number, text},
    terminal::notice::note,
};

/// A page normally takes a second, but it may wait for downloads from tiered storage, or for a quota.
const PAGE_TIMEOUT: Duration = Duration::from_secs(60);
/// Further records that are too large to search are not listed.
const MAX_UNEXAMINED: usize = 10;

pub(super) struct Found {
    pub(super) record: ConsumedRecord,
    pub(super) notes: Notes,
    /// Whether `record` holds only the beginning of its key, value or headers.
    pub(super) is_truncated: bool,
    /// The record is too large for the broker to decompress, so it may or may not match.
    pub(super) is_unexamined: bool,
    /// `aborted` or `open`, for a record of such a transaction.
    pub(super) uncommitted: Option<&'static str>,
}

pub(super) struct Pages {
    api: Api,
    topic: Arc<str>,
    /// The fields that all requests share.
    conditions: Value,
    is_backward: bool,
    decodes: bool,
    /// How long to wait for a partition that is unavailable.
    patience: Duration,
    /// The offsets that are left, by partition. No range is empty.
    unsearched: BTreeMap<i32, Range<i64>>,
    total: u64,
    unexamined: usize,
    /// Why the search is incomplete.
    failures: Vec<Failure>,
}

impl Pages {
    pub(super) fn new(context: &Context, api: Api, arguments: &SearchArgs) -> Self {
        let filter = &arguments.filter;
        let mut conditions = json!({
            "key": filter.key,
            "headers": filter.header,
            "fields": filter.field,
            "text": filter.text,
            "match_case": filter.match_case,
            "decode": arguments.print.decode,
            "forward": !arguments.reverse,
        });
        if arguments.isolation == "read_uncommitted" {
            conditions["isolation"] = json!(arguments.isolation);
        }

        Self {
            api,
            topic: arguments.topic.as_str().into(),
            conditions,
            is_backward: arguments.reverse,
            decodes: arguments.print.decode,
            patience: Duration::from_millis(context.settings.timeout_ms),
            unsearched: BTreeMap::new(),
            total: 0,
            unexamined: 0,
            failures: Vec::new(),
        }
    }

    /// Resolves the range to offsets once, so that the search ends although producers continue.
    pub(super) async fn locate(
        &mut self,
        client: &Client,
        partitions: &[TopicPartition],
        range: OffsetSpec,
    ) -> Result<(), Failure> {
        let mut watermarks = BTreeMap::new();
        for (partition, response) in client.each_watermarks(partitions).await? {
            match response {
                Ok(limits) => drop(watermarks.insert(partition, limits)),
                Err(failure) if failure.exit() == Exit::Denied => return Err(failure),
                Err(failure) => self.failures.push(failure),
            }
        }

        // Timestamps may be out of order, so a record of a time range can be anywhere up to the end of the log.
        let last = match range.to {
            None | Some(Bound::Time(_)) => Bound::End,
            Some(bound) => bound,
        };
        let starts = client.resolve(range.from, &watermarks).await?;
        let stops = client.resolve(last, &watermarks).await?;

        for (partition, (log_start, log_end)) in &watermarks {
            let offsets = starts[partition].max(*log_start)..stops[partition].min(*log_end);
            if !offsets.is_empty() {
                self.unsearched.insert(partition.partition, offsets);
            }
        }
        self.total = self.remaining();

        if let Bound::Offset(offset) = range.from
            && let Some((partition, (start, _))) = watermarks.iter().find(|(_, (start, _))| offset < *start)
        {
            note(format!("{partition} begins at offset {start}: earlier records have been deleted"));
        }
        Ok(())
    }

    pub(super) fn total(&self) -> u64 {
        self.total
    }

    pub(super) fn searched(&self) -> u64 {
        self.total.saturating_sub(self.remaining())
    }

    fn remaining(&self) -> u64 {
        self.unsearched.values().map(|offsets| offsets.end.abs_diff(offsets.start)).sum()
    }

    pub(super) fn is_done(&self) -> bool {
        self.unsearched.is_empty()
    }

    /// Searches no further in this partition.
    pub(super) fn leave(&mut self, partition: i32) {
        self.unsearched.remove(&partition);
    }

    pub(super) fn into_failures(self) -> Vec<Failure> {
        self.failures
    }

    /// The next matches, of which there may be none although the search is not done.
    pub(super) async fn next(&mut self, limit: u64) -> Result<Vec<Found>, Failure> {
        let starts = self.cursor(|offsets| offsets.start);
        let ends = self.cursor(|offsets| offsets.end);
        let (from, until) = if self.is_backward { (ends, starts) } else { (starts, ends) };

        let mut body = self.conditions.clone();
        body["from"] = from.into();
        body["until"] = until.into();
        body["limit"] = limit.into();

        // A page that lacks a partition is repeated, because that partition's matches would otherwise come out of order.
        let deadline = Instant::now() + self.patience;
        let mut page = self.request(&body).await?;
        while !items(&page["unavailable"]).is_empty() && Instant::now() < deadline {
            tokio::time::sleep(BACKOFF).await;
            page = self.request(&body).await?;
        }

        self.advance(&page)?;
        items(&page["records"]).iter().map(|record| self.parse(record)).collect()
    }

    /// One offset of each partition, as in `0:12,1:40`.
    fn cursor(&self, offset_of: fn(&Range<i64>) -> i64) -> String {
        let pairs =
            self.unsearched.iter().map(|(partition, offsets)| format!("{partition}:{}", offset_of(offsets)));
        pairs.collect::<Vec<_>>().join(",")
    }

    async fn request(&self, body: &Value) -> Result<Value, Failure> {
        let path = format!("topics/{}/search", encoded(&self.topic));
        let mut request = Request::new(Method::POST, path).body(body.to_string());
        request.timeout = PAGE_TIMEOUT;
        self.api.call(&self.topic, request).await
    }

    fn advance(&mut self, page: &Value) -> Result<(), Failure> {
        for pair in text(&page["next"]).split(',') {
            let Some((partition, offset)) = parse_position(pair) else { return Err(self.malformed()) };
            let Some(offsets) = self.unsearched.get_mut(&partition) else { continue };
            if self.is_backward {
                offsets.end = offset;
            } else {
                offsets.start = offset;
            }
        }
        self.unsearched.retain(|_, offsets| !offsets.is_empty());

        for partition in items(&page["unavailable"]) {
            let partition = number(partition) as i32;
            if let Some(Range { start, end }) = self.unsearched.remove(&partition) {
                let item = format!("{}-{partition}", self.topic);
                let message =
                    format!("{item} is unavailable: offsets {start} to {} were not searched", end - 1);
                let failure = Failure::kafka(ErrorCode::LeaderNotAvailable.number(), item, message);
                self.failures.push(failure.hint("alluvium cluster health"));
            }
        }

        // Retention or a truncation may have removed the rest of a range.
        if page["remaining"] == 0 {
            self.unsearched.clear();
        }
        Ok(())
    }

    pub(super) fn report_unexamined(&mut self, record: &ConsumedRecord) {
        self.unexamined += 1;
        if self.unexamined > MAX_UNEXAMINED {
            return;
        }

        let ConsumedRecord { topic, partition, offset, .. } = record;
        let item = format!("{topic}-{partition}");
        let more = if self.unexamined == MAX_UNEXAMINED { "; further ones are not listed" } else { "" };
        let message =
            format!("{item}, offset {offset}: the record is too large for the broker to search{more}");
        let failure = Failure::kafka(ErrorCode::MessageTooLarge.number(), item, message);
        self.failures.push(failure.hint(format!("alluvium consume {topic} -p {partition} -o {offset} -n 1")));
    }

    /// Reads all of a match of which the search returned the beginning. `None` if it has been deleted since.
    pub(super) async fn complete(&self, preview: Found) -> Result<Option<Found>, Failure> {
        if !preview.is_truncated {
            return Ok(Some(preview));
        }

        let request = Request::new(Method::GET, format!("topics/{}/records", encoded(&self.topic)))
            .with("partition", Some(preview.record.partition))
            .with("offset", Some(preview.record.offset))
            .with("limit", Some(1))
            .with("isolation", Some("read_uncommitted"))
            .with("decode", Some(self.decodes))
            .waiting(self.patience);
        let response = self.api.call(&self.topic, request).await?;

        let Some(record) = items(&response["records"]).first() else {
            let ConsumedRecord { topic, partition, offset, .. } = &preview.record;
            let item = format!("{topic}-{partition}");
            let message = format!("{item}, offset {offset}: the record matches, but can no longer be read");
            return Err(Failure::kafka(ErrorCode::OffsetNotAvailable.number(), item, message));
        };
        let whole = self.parse(record)?;
        if whole.record.offset != preview.record.offset {
            return Ok(None);
        }
        Ok(Some(Found { uncommitted: preview.uncommitted, ..whole }))
    }

    /// The topic's newest record, if it can be read.
    pub(super) async fn sample(&self) -> Option<Found> {
        let page = self.request(&json!({"limit": 1, "decode": self.decodes})).await.ok()?;
        self.parse(items(&page["records"]).first()?).ok()
    }

    fn parse(&self, found: &Value) -> Result<Found, Failure> {
        let record = parse_record(&self.topic, found).ok_or_else(|| self.malformed())?;
        let schema_id = |field: &str| found[field].as_i64().map(|id| id as i32);
        let error = |field: &str| found[field].as_str().map(str::to_owned);
        let notes = Notes {
            key_schema_id: schema_id("key_schema_id"),
            value_schema_id: schema_id("value_schema_id"),
            key_error: error("key_error"),
            value_error: error("value_error"),
        };

        let is_truncated = found["truncated"] == true;
        Ok(Found {
            record,
            notes,
            is_truncated,
            is_unexamined: is_truncated && found["bytes"].is_null(),
            uncommitted: ["aborted", "open"].into_iter().find(|state| found["transaction"] == *state),
        })
    }

    fn malformed(&self) -> Failure {
        Failure::local(Exit::Failed, "HTTP", &*self.topic, "the broker's response to the search is malformed")
    }
}

/// Parses `PARTITION:OFFSET`.
fn parse_position(pair: &str) -> Option<(i32, i64)> {
    let (partition, offset) = pair.split_once(':')?;
    Some((partition.parse().ok()?, offset.parse().ok()?))
}

fn parse_record(topic: &Arc<str>, record: &Value) -> Option<ConsumedRecord> {
    let mut headers = Vec::new();
    for header in items(&record["headers"]) {
        headers.push((json_to_bytes(&header[0])??, json_to_bytes(&header[1])?));
    }

    Some(ConsumedRecord {
        topic: Arc::clone(topic),
        partition: record["partition"].as_i64()?.try_into().ok()?,
        offset: record["offset"].as_i64()?,
        timestamp: record["timestamp"].as_i64()?,
        key: json_to_bytes(&record["key"])?,
        value: json_to_bytes(&record["value"])?,
        headers,
    })
}
