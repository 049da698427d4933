//! The endpoint that pages through a topic in either direction, and searches it.

use std::ops::Bound;

use alluvium_api::search::{SearchRequest, TransactionOutcome, Undecided};
use alluvium_formats::records::matcher::{IgnoreCase, Matcher, resolve_times};
use alluvium_service::{
    error::ServiceError,
    operations::{
        read::search::{self, Outcome, Search},
        topics::find,
    },
};
use axum::Json;
use serde::Serialize;

use crate::{
    Reply, User,
    body::Sent,
    openapi::routes,
    parameters::Path,
    reading::{Record, json_style, reads_committed},
};

/// The longest text to search for.
const MAX_CONDITION_BYTES: usize = 4096;
/// The most items in `headers`, and in `fields`.
const MAX_LISTED_CONDITIONS: usize = 8;
const DEFAULT_LIMIT: usize = 50;

routes! {
    post "/v1/topics/{topic}/search" => search_records,
}

// The CLI reads this as `alluvium_api::search::SearchPage`.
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
    undecided: Undecided,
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
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    transaction: Option<TransactionOutcome>,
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
    let topic = find(&user, &topic, /* auto_create */ false).await?;
    let search = Search {
        matcher: matcher_of(&request, user.broker.clock.now_ms()).map_err(ServiceError::invalid)?.into(),
        decodes: (request.decode || request.undecodable).then_some(json_style(request.typed)),
        reads_committed: reads_committed(request.isolation.as_deref())?,
        is_backward: !request.forward,
        from: request.from,
        until: request.until,
        partition: request.partition,
        timestamps: (
            request.from_ms.map_or(Bound::Unbounded, Bound::Included),
            request.until_ms.map_or(Bound::Unbounded, Bound::Excluded),
        ),
        limit: request.limit.unwrap_or(DEFAULT_LIMIT),
    };
    let page = search::search(&user, &topic, &search).await?;

    let records = page.records.into_iter().map(|found| FoundRecord {
        record: (found.record, found.notes).into(),
        bytes: found.bytes,
        truncated: found.is_truncated,
        transaction: found.transaction.map(transaction_outcome),
    });
    Ok(Json(SearchPage {
        records: records.collect(),
        next: page.next,
        first: page.first,
        preceding: page.preceding,
        scanned: page.scanned,
        remaining: page.remaining,
        unavailable: page.unavailable,
        undecided: page.undecided,
    }))
}

/// Checks the size and number of the request's conditions, and compiles them.
pub(super) fn matcher_of(request: &SearchRequest, now_ms: i64) -> Result<Matcher, String> {
    let SearchRequest { text, key, header, headers, field, fields, text_or_field, .. } = request;

    let single = [text, key, header, field, text_or_field];
    let mut conditions = single.into_iter().flatten().chain(headers).chain(fields);
    if conditions.any(|condition| condition.len() > MAX_CONDITION_BYTES) {
        return Err(format!("a condition may have at most {MAX_CONDITION_BYTES} bytes"));
    }
    if headers.len().max(fields.len()) > MAX_LISTED_CONDITIONS {
        return Err(format!(
            "a search may list at most {MAX_LISTED_CONDITIONS} conditions on headers, and as many on fields"
        ));
    }

    let mut matcher = Matcher::new(IgnoreCase::from_flags(request.match_case, request.ignore_case));
    if let Some(text) = text {
        matcher = matcher.with_text(text);
    }
    if let Some(key) = key {
        matcher = matcher.with_key(key);
    }
    for condition in header.iter().chain(headers) {
        matcher = matcher.with_header(condition);
    }
    if let Some(condition) = text_or_field {
        matcher = matcher.with_anywhere(condition);
    }
    for condition in field.iter().chain(fields) {
        matcher = matcher.with_field(&resolve_times(condition, now_ms))?;
    }
    if request.undecodable {
        matcher = matcher.with_undecodable();
    }
    if request.invert { matcher.inverted() } else { Ok(matcher) }
}

fn transaction_outcome(outcome: Outcome) -> TransactionOutcome {
    match outcome {
        Outcome::Committed => TransactionOutcome::Committed,
        Outcome::Aborted => TransactionOutcome::Aborted,
        Outcome::Open => TransactionOutcome::Open,
    }
}
