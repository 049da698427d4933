//! `alluvium search`: prints the records of a topic that match a filter. The brokers do the scanning, and return
//! the matches in pages.

mod pages;

use std::{collections::BTreeSet, sync::Arc};

use alluvium_cli_connection::{
    context::Context,
    http::{Api, UrlArgs},
};
use alluvium_cli_records::{
    record_filter::FilterArgs,
    record_output::{PrintArgs, Sink, schema_of},
};
use alluvium_cli_terminal::{
    error::CommandError,
    notice::{note, warn},
    output::{Progress, count_of},
    signals::interrupted,
};
use alluvium_client::{
    Client,
    failure::{Exit, Failure, exit_of},
};
use alluvium_formats::offset_spec::{Bound, OffsetSpec};
use clap::Args;

use self::pages::{Found, Pages};
use crate::commands::consume::{parse_range, select_partitions};

const PROGRESS: &str = "{spinner} searched {human_pos} of {human_len} offsets ({percent}%), {eta} left";
/// The most records that a broker returns at once.
const MAX_PAGE_RECORDS: u64 = 500;
/// A page that looks for first matches is short, because it needs only one record of each partition.
const FIRST_PAGE_RECORDS: u64 = 20;

#[derive(Args)]
#[command(
    after_help = "All conditions must hold. Matches are printed oldest first: by timestamp across partitions, and by \
     offset within each. The search ends at the end offsets seen at startup. With --decode, the conditions apply to the \
     decoded JSON.\nOffsets (-o) and formats (-f) are those of `consume`, such as -o @-2h, -o @2026-02-14:1h or \
     -o 1000:2000.\nExits with 0 if a record matches, and with 7 if none does. Any other status means that the search \
     is incomplete."
)]
pub(crate) struct SearchArgs {
    /// Topic to search
    #[arg(value_name = "TOPIC")]
    topic: String,
    #[command(flatten)]
    filter: FilterArgs,
    /// Start position or range, of offsets or times [default: the whole topic]
    #[arg(short, long, value_name = "SPEC", allow_hyphen_values = true)]
    offset: Option<String>,
    /// Only these partitions
    #[arg(short, long, value_name = "N,..", value_delimiter = ',', value_parser = clap::value_parser!(i32).range(0..))]
    partitions: Vec<i32>,
    /// Print only the earliest match: of each partition's first match, the one with the lowest timestamp
    #[arg(long, conflicts_with_all = ["first_per_partition", "num", "reverse"])]
    first: bool,
    /// Print the first match of each partition, earliest first
    #[arg(long, conflicts_with_all = ["num", "reverse"])]
    first_per_partition: bool,
    /// Search from new to old
    #[arg(long)]
    reverse: bool,
    /// Exit after N matches
    #[arg(short, long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    num: Option<u64>,
    #[command(flatten)]
    print: PrintArgs,
    /// Whether records of open and aborted transactions can match
    #[arg(long, default_value = "read_committed", value_name = "LEVEL",
          value_parser = clap::builder::PossibleValuesParser::new(["read_uncommitted", "read_committed"]))]
    isolation: String,
    #[command(flatten)]
    urls: UrlArgs,
}

pub(crate) async fn run(context: &Context, arguments: SearchArgs) -> Result<Exit, CommandError> {
    // The broker builds its own matcher. This one reports a malformed condition before anything is sent.
    arguments.filter.matcher()?;
    let format = arguments.print.format()?;
    let range = match &arguments.offset {
        Some(text) => parse_range(context, text)?,
        None => OffsetSpec { from: Bound::Start, to: None },
    };

    let mut interrupt = std::pin::pin!(interrupted());
    let pages = tokio::select! {
        pages = open(context, &arguments, range) => pages?,
        () = &mut interrupt => return Ok(Exit::Interrupted),
    };

    let sink = arguments.print.open("search", format, arguments.topic.len(), &context.terminal)?;
    let progress = Progress::start(PROGRESS);
    progress.ends_at(pages.total());
    let mut search = Search {
        arguments: &arguments,
        range,
        pages,
        sink,
        progress,
        printed: 0,
        has_noted_transaction: false,
        has_noted_decoding: false,
    };

    let ended = tokio::select! {
        ended = search.run() => ended,
        () = &mut interrupt => Ok(Exit::Interrupted),
    };
    search.finish(context, ended)
}

/// Connects, and resolves the range to search.
async fn open(context: &Context, arguments: &SearchArgs, range: OffsetSpec) -> Result<Pages, Failure> {
    let client = Client::connect(&context.settings).await?;
    let topic: Arc<str> = arguments.topic.as_str().into();
    let partitions = select_partitions(&client, &[topic], &arguments.partitions).await?;

    let api = Api::connect(context, &arguments.urls).await?;
    let mut pages = Pages::new(context, api, arguments);
    pages.locate(&client, &partitions, range).await?;
    Ok(pages)
}

struct Search<'a> {
    arguments: &'a SearchArgs,
    range: OffsetSpec,
    pages: Pages,
    sink: Sink<'a>,
    progress: Progress,
    printed: u64,
    has_noted_transaction: bool,
    has_noted_decoding: bool,
}

impl Search<'_> {
    async fn run(&mut self) -> Result<Exit, CommandError> {
        if self.arguments.first || self.arguments.first_per_partition {
            self.print_first_matches().await?;
        } else {
            self.print_all_matches().await?;
        }

        if self.printed > 0 {
            return Ok(Exit::Success);
        }
        self.explain_no_match().await;
        Ok(Exit::NoMatch)
    }

    async fn print_all_matches(&mut self) -> Result<(), CommandError> {
        let wanted = self.arguments.num.unwrap_or(u64::MAX);

        // The first request asks for only `--num` records. `next_matches` may drop some, such as those outside the time
        // range, so each further request asks for twice as many. A small `--num` could otherwise take many requests.
        let mut limit = wanted.min(MAX_PAGE_RECORDS);
        while self.printed < wanted && !self.pages.is_done() {
            let matches = self.next_matches(limit).await?;
            self.print(matches, wanted).await?;
            limit = (2 * limit).min(MAX_PAGE_RECORDS);
        }
        Ok(())
    }

    /// Searches each partition up to its first match. The broker's first result need not be the earliest match: it
    /// merges the partitions by timestamp, so one record with a late timestamp holds back the rest of its partition.
    async fn print_first_matches(&mut self) -> Result<(), CommandError> {
        let mut first_matches = Vec::new();
        let mut matched_partitions = BTreeSet::new();
        let mut limit = FIRST_PAGE_RECORDS;
        while !self.pages.is_done() {
            let matches = self.next_matches(limit).await?;
            // If `next_matches` has dropped a whole page, or found nothing, a full page gets further.
            limit = if matches.is_empty() { MAX_PAGE_RECORDS } else { FIRST_PAGE_RECORDS };

            for found in matches {
                if matched_partitions.insert(found.record.partition) {
                    self.pages.leave(found.record.partition);
                    first_matches.push(found);
                }
            }
        }

        first_matches.sort_by_key(|found| (found.record.timestamp, found.record.partition));
        self.print(first_matches, if self.arguments.first { 1 } else { u64::MAX }).await
    }

    async fn next_matches(&mut self, limit: u64) -> Result<Vec<Found>, Failure> {
        let page = self.pages.next(limit).await?;
        self.progress.at(self.pages.searched());

        let mut matches = Vec::new();
        for found in page {
            if !self.wants(&found) {
                continue;
            }
            // The record is too large for the broker to search, so it may or may not match.
            if found.is_unexamined {
                self.pages.report_unexamined(&found.record);
            } else {
                matches.push(found);
            }
        }
        Ok(matches)
    }

    /// Applies the conditions that the broker's search does not have.
    fn wants(&self, found: &Found) -> bool {
        let (from, to) = self.range.times();
        let timestamp = found.record.timestamp;
        let is_in_time = from.is_none_or(|from| timestamp >= from) && to.is_none_or(|to| timestamp < to);
        let is_hidden = found.uncommitted.is_some() && self.arguments.isolation == "read_committed";

        is_in_time && !is_hidden
    }

    /// Prints matches, until `wanted` records have been printed in all.
    async fn print(&mut self, matches: Vec<Found>, wanted: u64) -> Result<(), CommandError> {
        if matches.is_empty() {
            return Ok(());
        }

        for preview in matches {
            if self.printed == wanted {
                break;
            }

            // A page has only the beginning of a large record. `complete` reads the rest, unless it has been deleted.
            let is_large = preview.is_truncated;
            let Some(found) = self.pages.complete(preview).await? else { continue };
            self.remark_on(&found);
            self.progress.hidden(|| self.sink.record(&found.record, &found.notes))?;
            self.printed += 1;

            if is_large {
                self.progress.hidden(|| self.sink.flush())?;
            }
        }
        self.progress.hidden(|| self.sink.flush())
    }

    /// Says what the output does not show about a match, once for each kind of remark.
    fn remark_on(&mut self, found: &Found) {
        let record = &found.record;
        let place = || format!("{}-{}, offset {}", record.topic, record.partition, record.offset);

        if let Some(outcome) = &found.uncommitted
            && !self.has_noted_transaction
        {
            self.has_noted_transaction = true;
            let state = outcome.as_str();
            let remedy = "--isolation read_committed leaves out such records";
            self.progress.hidden(|| note(format!("{} is in an {state} transaction; {remedy}", place())));
        }

        if let Some(reason) = found.notes.value_error.as_ref().or(found.notes.key_error.as_ref())
            && !self.has_noted_decoding
        {
            self.has_noted_decoding = true;
            self.progress.hidden(|| warn(format!("{} is matched and shown as stored: {reason}", place())));
        }
    }

    /// Says so if the topic's records seem to be encoded, or cannot be decoded. A condition on such records finds
    /// nothing, which must not pass for their absence.
    async fn explain_no_match(&self) {
        let Some(sample) = self.pages.sample().await else { return };
        let topic = &self.arguments.topic;

        if let Some(reason) = &sample.notes.value_error {
            self.progress
                .hidden(|| warn(format!("the newest record of '{topic}' cannot be decoded: {reason}")));
        } else if let Some(schema) = schema_of(&sample.record)
            && !self.arguments.print.decode
        {
            let remedy = "--decode searches them as JSON";
            self.progress
                .hidden(|| note(format!("records of '{topic}' seem to be encoded with {schema}; {remedy}")));
        }
    }

    /// Reports why the search is incomplete, if it is, and chooses the exit status.
    fn finish(self, context: &Context, ended: Result<Exit, CommandError>) -> Result<Exit, CommandError> {
        let Self { arguments, pages, sink, progress, .. } = self;
        drop(progress);

        let searched = pages.searched();
        let total = pages.total();
        let mut failures = pages.into_failures();
        let exit = match ended {
            Ok(exit) => exit,
            Err(CommandError::Failure(failure)) => {
                failures.push(failure);
                Exit::Failed
            }
            Err(error) => return Err(error),
        };

        if let Sink::Rows(mut rows, _) = sink {
            for failure in &failures {
                rows.fail(failure.clone());
            }
            rows.finish()?;
        } else {
            for failure in &failures {
                context.terminal.print_failure(failure);
            }
        }

        if exit == Exit::Interrupted {
            warn(format!("the search is incomplete: it was interrupted after {searched} of {total} offsets"));
            return Ok(exit);
        }
        if !failures.is_empty() {
            warn("the search is incomplete: other records may match, also earlier ones");
            return Ok(exit_of(&failures));
        }
        if exit == Exit::NoMatch {
            let offsets = count_of(total as usize, "offset");
            note(format!("no record of '{}' matches; searched {offsets}", arguments.topic));
        }
        Ok(exit)
    }
}
