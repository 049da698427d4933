//! The endpoint that pages through a topic in either direction, and searches it.

use alluvium_formats::records::matcher::Matcher;
use alluvium_service::{
    error::ServiceError,
    operations::{
        read::search::{self, Outcome, Search},
        topics::find,
    },
};
use axum::Json;
use serde::{Deserialize, Serialize};

use super::{
    Reply, User,
    body::Sent,
    reading::{Record, reads_committed},
};
use crate::{openapi::routes, parameters::Path};

/// The longest text to search for.
const MAX_CONDITION_BYTES: usize = 4096;
/// The most items in `headers`, and in `fields`.
const MAX_LISTED_CONDITIONS: usize = 8;

routes! {
    post "/v1/topics/{topic}/search" => search_records,
}

/// All conditions that are given must hold. Text is compared in any case, unless `match_case` is set.
#[derive(Default, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default, deny_unknown_fields)]
struct SearchRequest {
    /// Search from old to new. The default is from new to old.
    forward: bool,
    /// Where to begin, like `offset` for reading records. A backward search returns the records before it.
    from: Option<String>,
    /// Where to stop.
    until: Option<String>,
    partition: Option<i32>,
    /// The most records to return (default 50, at most 500).
    limit: Option<usize>,
    /// Text in the key, the value or a header. Escapes in JSON strings are decoded.
    text: Option<String>,
    /// The whole key.
    key: Option<String>,
    /// `NAME` or `NAME=VALUE`.
    header: Option<String>,
    /// Up to 8 further conditions like `header`.
    headers: Vec<String>,
    /// A comparison on the JSON value, with `=`, `!=`, `<`, `<=`, `>` or `>=`. Join several with `and` and `or`.
    #[cfg_attr(feature = "openapi", schema(example = "customer.id = 7"))]
    field: Option<String>,
    /// Up to 8 further conditions like `field`.
    fields: Vec<String>,
    /// Matches the records that either `text` or `field` would.
    text_or_field: Option<String>,
    match_case: bool,
    /// Match and show keys and values that name a schema as JSON text.
    decode: bool,
    /// `read_committed` (the default), or `read_uncommitted` to include the records of open and aborted transactions.
    isolation: Option<String>,
}

impl SearchRequest {
    fn matcher(&self) -> Result<Matcher, String> {
        let conditions = [&self.text, &self.key, &self.header, &self.field, &self.text_or_field];
        let mut conditions = conditions.into_iter().flatten().chain(&self.headers).chain(&self.fields);
        if conditions.any(|condition| condition.len() > MAX_CONDITION_BYTES) {
            return Err(format!("a condition may have at most {MAX_CONDITION_BYTES} bytes"));
        }
        if self.headers.len().max(self.fields.len()) > MAX_LISTED_CONDITIONS {
            return Err(format!(
                "a search may list at most {MAX_LISTED_CONDITIONS} conditions on headers, and as many on fields"
            ));
        }

        let matcher = Matcher::new(self.match_case);
        let matcher = self.text.iter().fold(matcher, |matcher, it| matcher.with_text(it));
        let matcher = self.key.iter().fold(matcher, |matcher, it| matcher.with_key(it));
        let matcher = self
            .header
            .iter()
            .chain(&self.headers)
            .fold(matcher, |matcher, header| matcher.with_header(header));
        let matcher = self.text_or_field.iter().fold(matcher, |matcher, it| matcher.with_text_or_field(it));
        self.field.iter().chain(&self.fields).try_fold(matcher, |matcher, field| matcher.with_field(field))
    }
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct SearchPage {
    /// In the order of the search: by timestamp across partitions, and by offset within each.
    records: Vec<FoundRecord>,
    /// Pass this as `from` to continue, as long as `remaining` is not 0.
    next: String,
    /// Where this page began. Pass it as `from` to search in the other direction.
    first: String,
    /// The number of offsets before this page, in it, and after it.
    preceding: i64,
    scanned: i64,
    remaining: i64,
    /// Partitions that could not be read, whose records are missing. One that was unavailable when the search began is
    /// listed on every page, and has `?` for its offset in `next` and `first`.
    unavailable: Vec<i32>,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct FoundRecord {
    #[serde(flatten)]
    record: Record,
    /// The size of the key, value and headers; null if the record is too large to read over HTTP.
    bytes: Option<usize>,
    /// Whether only the beginning of the record is here, as for a value over 4 KiB. Read it by its offset for the rest.
    truncated: bool,
    /// `committed`, `aborted`, or `open` if this or an earlier transaction has not ended; null outside transactions.
    transaction: Option<&'static str>,
}

/// Page through a topic's records, or search them
///
/// A response takes about a second at most, so it may hold fewer records than `limit` although more match.
#[cfg_attr(feature = "openapi", utoipa::path(post, path = "/v1/topics/{topic}/search", request_body = Option<SearchRequest>,
    responses((status = 200, body = SearchPage), (status = "default", body = crate::Failure))))]
async fn search_records(
    user: User,
    Path(topic): Path<String>,
    Sent(request): Sent<SearchRequest>,
) -> Reply<SearchPage> {
    let topic = find(&user, &topic, false).await?;
    let search = Search {
        matcher: request.matcher().map_err(ServiceError::invalid)?.into(),
        decodes: request.decode,
        reads_committed: reads_committed(request.isolation.as_deref())?,
        is_backward: !request.forward,
        from: request.from,
        until: request.until,
        partition: request.partition,
        limit: request.limit.unwrap_or(50),
    };
    let page = search::search(&user, &topic, &search).await?;
    let records = page.records.into_iter().map(|it| FoundRecord {
        record: (it.record, it.notes).into(),
        bytes: it.bytes,
        truncated: it.is_truncated,
        transaction: it.transaction.map(|it| match it {
            Outcome::Committed => "committed",
            Outcome::Aborted => "aborted",
            Outcome::Open => "open",
        }),
    });
    Ok(Json(SearchPage {
        records: records.collect(),
        next: page.next,
        first: page.first,
        preceding: page.preceding,
        scanned: page.scanned,
        remaining: page.remaining,
        unavailable: page.unavailable,
    }))
}
