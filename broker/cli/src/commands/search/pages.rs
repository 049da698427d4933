//! Follows a broker's search from page to page, and keeps account of what it could not cover.

use std::{collections::BTreeMap, ops::Range, rc::Rc, sync::Arc, time::Duration};

use alluvium_api::search::{
    FoundRecord, Record, Records, SearchPage, SearchRequest, TransactionOutcome, Undecided,
};
use alluvium_cli_connection::{
    context::Context,
    http::{Api, Request, encoded},
};
use alluvium_cli_records::selection::{TimeRange, stop_of, undecided_failures};
use alluvium_cli_terminal::notice::{note, warn};
use alluvium_client::{
    BACKOFF, Client, TopicPartition,
    failure::{Exit, Failure},
};
use alluvium_formats::{
    offset_spec::{Bound, OffsetSpec},
    records::json::{ConsumedRecord, json_to_bytes},
};
use alluvium_protocol::ErrorCode;
use alluvium_schemas::{JsonStyle, Notes};
use hyper::Method;
use serde::de::DeserializeOwned;
use serde_json::json;
use tokio::time::Instant;

use super::SearchArgs;
use crate::commands::topic::position::Watermarks;

/// A page normally takes a second, but it may wait for downloads from tiered storage, or for a quota.
const PAGE_TIMEOUT: Duration = Duration::from_secs(60);
/// How many of the records that are too large to search are reported.
const MAX_UNEXAMINED: usize = 10;

/// A record that the search has returned.
pub(super) struct Found {
    pub(super) record: ConsumedRecord,
    /// The schemas with which the key and value were decoded, or why that failed.
    pub(super) notes: Notes,
    /// Whether `record` holds only the beginning of its key, value or headers.
    pub(super) is_truncated: bool,
    /// The record is too large for the broker to decompress, so it may or may not match.
    is_unexamined: bool,
    /// `Aborted` or `Open`, for a record of such a transaction.
    pub(super) uncommitted: Option<TransactionOutcome>,
}

pub(super) struct Pages {
    api: Rc<Api>,
    pub(super) topic: Arc<str>,
    /// The fields that all requests share.
    conditions: SearchRequest,
    range: OffsetSpec,
    /// Whether only the first match of each partition matters.
    wants_first_only: bool,
    /// How long to wait for a partition that is unavailable.
    patience: Duration,
    /// The offsets that are left, by partition. No range is empty.
    unsearched: BTreeMap<i32, Range<i64>>,
    /// The number of offsets in the whole range.
    total: u64,
    /// How many records were too large to search.
    unexamined: usize,
    undecided: Undecided,
    /// Whether a page came from a broker that does not report undecided records.
    has_older_broker: bool,
    /// Why the search is incomplete.
    failures: Vec<Failure>,
}

impl Pages {
    pub(super) fn new(
        context: &Context,
        api: Rc<Api>,
        topic: Arc<str>,
        arguments: &SearchArgs,
        range: OffsetSpec,
    ) -> Self {
        let conditions = SearchRequest {
            decode: arguments.print.decode,
            typed: arguments.print.style() == JsonStyle::Typed,
            forward: !arguments.reverse,
            isolation: (arguments.isolation == "read_uncommitted").then(|| arguments.isolation.clone()),
            ..arguments.selection.conditions()
        };

        Self {
            api,
            topic,
            conditions,
            range,
            wants_first_only: arguments.first || arguments.first_per_partition,
            patience: Duration::from_millis(context.settings.timeout_ms),
            unsearched: BTreeMap::new(),
            total: 0,
            unexamined: 0,
            undecided: Undecided::default(),
            has_older_broker: false,
            failures: Vec::new(),
        }
    }

    /// Resolves the range to offsets once, so that the search ends although producers continue. Returns the
    /// watermarks of the available partitions.
    pub(super) async fn locate(
        &mut self,
        client: &Client,
        partitions: &[TopicPartition],
    ) -> Result<Watermarks, Failure> {
        let range = self.range;
        let mut watermarks = BTreeMap::new();
        for (partition, response) in client.each_watermarks(partitions).await? {
            match response {
                Ok(offsets) => {
                    watermarks.insert(partition, offsets);
                }
                Err(failure) if failure.exit() == Exit::Denied => return Err(failure),
                Err(failure) => self.failures.push(failure),
            }
        }

        let starts = client.resolve(range.from, &watermarks).await?;
        let stops = client.resolve(stop_of(&range), &watermarks).await?;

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
        Ok(watermarks)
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

    pub(super) fn into_failures(mut self) -> Vec<Failure> {
        self.failures.extend(undecided_failures(&self.topic, &self.undecided));
        self.failures
    }

    /// The next matches, of which there may be none although the search is not done.
    pub(super) async fn next(&mut self, limit: u64) -> Result<Vec<Found>, Failure> {
        let starts = self.cursor(|offsets| offsets.start);
        let ends = self.cursor(|offsets| offsets.end);
        let (from, until) = if self.conditions.forward { (starts, ends) } else { (ends, starts) };
        let mut body = SearchRequest {
            from: Some(from),
            until: Some(until),
            limit: Some(limit as usize),
            ..self.conditions.clone()
        };

        let mut page = self.fetch_complete_page(&body).await?;
        if self.exclude_irrelevant(&mut body, &page) {
            page = self.fetch_complete_page(&body).await?;
        }

        self.advance(&page)?;
        match page.undecided {
            Some(undecided) => self.undecided.append(undecided),
            None => self.warn_of_older_broker(),
        }

        let mut matches = Vec::new();
        for found in page.records {
            let found = self.parse_match(found)?;
            if !self.wants(&found) {
                continue;
            }
            if found.is_unexamined {
                self.report_unexamined(&found.record);
            } else {
                matches.push(found);
            }
        }
        Ok(matches)
    }

    /// Narrows the request if its page may have counted undecided records that are outside the time range, or after a
    /// first match. Returns whether it has. The times are not sent at once, because a broker of 0.3.0 rejects them.
    fn exclude_irrelevant(&mut self, body: &mut SearchRequest, page: &SearchPage) -> bool {
        if page.undecided.as_ref().is_none_or(|undecided| undecided.count == 0) {
            return false;
        }

        let times = self.range.times();
        let lacks_times = (body.from_ms, body.until_ms) != times;
        (body.from_ms, body.until_ms) = times;
        (self.conditions.from_ms, self.conditions.until_ms) = times;
        if self.wants_first_only {
            body.limit = Some(1);
        }
        lacks_times || (self.wants_first_only && !page.records.is_empty())
    }

    /// Repeats a page that lacks a partition, because that partition's matches would otherwise come out of order.
    async fn fetch_complete_page(&self, body: &SearchRequest) -> Result<SearchPage, Failure> {
        let deadline = Instant::now() + self.patience;
        let mut page = self.fetch_page(body).await?;
        while !page.unavailable.is_empty() && Instant::now() < deadline {
            tokio::time::sleep(BACKOFF).await;
            page = self.fetch_page(body).await?;
        }
        Ok(page)
    }

    /// Applies the conditions that the broker's search may not have.
    fn wants(&self, found: &Found) -> bool {
        let is_hidden = found.uncommitted.is_some() && self.conditions.isolation.is_none();
        TimeRange::of(&self.range).contains(found.record.timestamp) && !is_hidden
    }

    fn warn_of_older_broker(&mut self) {
        if !std::mem::replace(&mut self.has_older_broker, true) {
            warn(
                "a broker of version 0.3.0 is searching: it ignores case, and takes a record that does not decode for no match",
            );
        }
    }

    /// Notes that the search is incomplete, because the broker could not examine this record.
    fn report_unexamined(&mut self, record: &ConsumedRecord) {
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

    /// Reads all of a match of which the search returned the beginning, or a form that only `--undecodable` made it
    /// decode. `None` if it has been deleted since.
    pub(super) async fn complete(&self, preview: Found) -> Result<Option<Found>, Failure> {
        let is_decoded = preview.notes.key_schema_id.is_some() || preview.notes.value_schema_id.is_some();
        if !preview.is_truncated && (self.conditions.decode || !is_decoded) {
            return Ok(Some(preview));
        }

        let request = Request::new(Method::GET, format!("topics/{}/records", encoded(&self.topic)))
            .with("partition", Some(preview.record.partition))
            .with("offset", Some(preview.record.offset))
            .with("limit", Some(1))
            .with("isolation", Some("read_uncommitted"))
            .with("decode", Some(self.conditions.decode))
            .with("typed", self.conditions.typed.then_some(true))
            .waiting(self.patience);
        let response: Records = self.call(request).await?;

        let Some(record) = response.records.into_iter().next() else {
            let ConsumedRecord { topic, partition, offset, .. } = &preview.record;
            let item = format!("{topic}-{partition}");
            let message = format!("{item}, offset {offset}: the record matches, but can no longer be read");
            return Err(Failure::kafka(ErrorCode::OffsetNotAvailable.number(), item, message));
        };

        let whole = self.parse_record(record)?;
        if whole.record.offset != preview.record.offset {
            return Ok(None);
        }
        Ok(Some(Found { uncommitted: preview.uncommitted, ..whole }))
    }

    /// One offset of each partition, as in `0:12,1:40`.
    fn cursor(&self, offset_of: fn(&Range<i64>) -> i64) -> String {
        let pairs =
            self.unsearched.iter().map(|(partition, offsets)| format!("{partition}:{}", offset_of(offsets)));
        pairs.collect::<Vec<_>>().join(",")
    }

    /// Takes what a page has covered out of the unsearched offsets, and gives up its unavailable partitions.
    fn advance(&mut self, page: &SearchPage) -> Result<(), Failure> {
        for pair in page.next.split(',') {
            let Some((partition, offset)) = parse_position(pair) else { return Err(self.malformed()) };
            let Some(offsets) = self.unsearched.get_mut(&partition) else { continue };
            if self.conditions.forward {
                offsets.start = offset;
            } else {
                offsets.end = offset;
            }
        }
        self.unsearched.retain(|_, offsets| !offsets.is_empty());

        for partition in &page.unavailable {
            if let Some(Range { start, end }) = self.unsearched.remove(partition) {
                let item = format!("{}-{partition}", self.topic);
                let message =
                    format!("{item} is unavailable: offsets {start} to {} were not searched", end - 1);
                let failure = Failure::kafka(ErrorCode::LeaderNotAvailable.number(), item, message);
                self.failures.push(failure.hint("alluvium cluster health"));
            }
        }

        // Retention or a truncation may have removed the rest of a range.
        if page.remaining == 0 {
            self.unsearched.clear();
        }
        Ok(())
    }

    async fn fetch_page(&self, body: &SearchRequest) -> Result<SearchPage, Failure> {
        let path = format!("topics/{}/search", encoded(&self.topic));
        let mut request = Request::new(Method::POST, path).body(json!(body).to_string());
        request.timeout = PAGE_TIMEOUT;
        self.call(request).await
    }

    async fn call<T: DeserializeOwned>(&self, request: Request) -> Result<T, Failure> {
        let response = self.api.call(&self.topic, request).await?;
        serde_json::from_value(response).map_err(|_| self.malformed())
    }

    fn parse_match(&self, found: FoundRecord) -> Result<Found, Failure> {
        let uncommitted = found
            .transaction
            .filter(|outcome| matches!(outcome, TransactionOutcome::Aborted | TransactionOutcome::Open));
        Ok(Found {
            is_truncated: found.truncated,
            is_unexamined: found.truncated && found.bytes.is_none(),
            uncommitted,
            ..self.parse_record(found.record)?
        })
    }

    /// Converts a record that has been read whole.
    fn parse_record(&self, record: Record) -> Result<Found, Failure> {
        let consumed = decode_bytes(&self.topic, &record).ok_or_else(|| self.malformed())?;

        let Record { key_schema_id, value_schema_id, key_error, value_error, .. } = record;
        let notes = Notes { key_schema_id, value_schema_id, key_error, value_error };
        Ok(Found { record: consumed, notes, is_truncated: false, is_unexamined: false, uncommitted: None })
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

/// Turns the JSON of a record's key, value and headers back into bytes. `None` if one of them is malformed.
fn decode_bytes(topic: &Arc<str>, record: &Record) -> Option<ConsumedRecord> {
    let mut headers = Vec::new();
    for [name, value] in &record.headers {
        // A header's value may be null, but its name may not.
        headers.push((json_to_bytes(name)??, json_to_bytes(value)?));
    }

    Some(ConsumedRecord {
        topic: Arc::clone(topic),
        partition: record.partition,
        offset: record.offset,
        timestamp: record.timestamp,
        key: json_to_bytes(&record.key)?,
        value: json_to_bytes(&record.value)?,
        headers,
    })
}
