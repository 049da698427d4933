//! `alluvium search`: prints the records of topics that match a filter. The brokers do the scanning, and return
//! the matches in pages.

mod pages;

use std::{
    collections::{BTreeSet, VecDeque},
    rc::Rc,
};

use alluvium_cli_connection::{
    context::Context,
    http::{Api, UrlArgs},
};
use alluvium_cli_records::{
    record_output::{PrintArgs, Sink},
    selection::SelectionArgs,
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
use alluvium_formats::offset_spec::OffsetSpec;
use clap::Args;

use self::pages::{Found, Pages};
use crate::commands::schema::ids::{ExportedGuids, Location};
use crate::commands::{
    consume::{select_partitions, select_topics},
    topic::position::{Watermarks, check_reached},
};

const PROGRESS: &str = "{spinner} searched {human_pos} of {human_len} offsets ({percent}%), {eta} left";
/// The most records that a broker returns at once.
const MAX_PAGE_RECORDS: u64 = 500;
/// The most matches that wait to be merged, of all topics together.
const MAX_WAITING_RECORDS: u64 = 5000;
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
    /// Topics, or patterns such as 'orders.*'
    #[arg(required = true, value_name = "TOPIC")]
    topics: Vec<String>,
    #[command(flatten)]
    selection: SelectionArgs,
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

pub(crate) async fn run(context: &Context, mut arguments: SearchArgs) -> Result<Exit, CommandError> {
    arguments.selection = arguments.selection.at(context.clock.now_ms());
    // The broker builds its own matcher. This one reports a malformed condition before anything is sent.
    arguments.selection.matcher()?;
    let format = arguments.print.format()?;
    let range = arguments.selection.range(context.clock.now_ms())?;

    let mut interrupt = std::pin::pin!(interrupted());
    let topics = tokio::select! {
        topics = open(context, &arguments, range) => topics?,
        () = &mut interrupt => return Ok(Exit::Interrupted),
    };

    let topic_width = topics.iter().map(|pages| pages.topic.len()).max().unwrap_or(0);
    let sink = arguments.print.open("search", format, topic_width, &context.terminal)?;
    let mut search = Search {
        arguments: &arguments,
        topics,
        guids: ExportedGuids::new(Location::new(context, &arguments.urls), sink.is_export()),
        sink,
        progress: Progress::start(PROGRESS),
        printed: 0,
        has_noted_transaction: false,
        has_noted_decoding: false,
    };
    search.progress.ends_at(search.total());

    let ended = tokio::select! {
        ended = search.run() => ended,
        () = &mut interrupt => Ok(Exit::Interrupted),
    };
    search.finish(context, ended)
}

/// Connects, and resolves the range to search in each topic.
async fn open(context: &Context, arguments: &SearchArgs, range: OffsetSpec) -> Result<Vec<Pages>, Failure> {
    let client = Client::connect(&context.settings).await?;
    let names = select_topics(&client, &arguments.topics).await?;
    let partitions = select_partitions(&client, &names, &arguments.selection.partitions).await?;
    let api = Rc::new(Api::connect(context, &arguments.urls).await?);

    let mut topics = Vec::new();
    let mut watermarks = Watermarks::new();
    for name in names {
        let own: Vec<_> = partitions.iter().filter(|partition| partition.topic == name).cloned().collect();
        let mut pages = Pages::new(context, Rc::clone(&api), name, arguments, range);
        watermarks.extend(pages.locate(&client, &own).await?);
        topics.push(pages);
    }

    // An unavailable partition may have reached the offset.
    if watermarks.len() == partitions.len() {
        check_reached("--offset", range.from, &watermarks)?;
    }
    Ok(topics)
}

struct Search<'a> {
    arguments: &'a SearchArgs,
    topics: Vec<Pages>,
    sink: Sink<'a>,
    guids: ExportedGuids<'a>,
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

        if self.printed == 0 {
            return Ok(Exit::NoMatch);
        }
        self.progress.hidden(|| self.sink.flush())?;
        Ok(Exit::Success)
    }

    fn total(&self) -> u64 {
        self.topics.iter().map(Pages::total).sum()
    }

    fn searched(&self) -> u64 {
        self.topics.iter().map(Pages::searched).sum()
    }

    /// Merges the topics' matches by timestamp.
    async fn print_all_matches(&mut self) -> Result<(), CommandError> {
        let wanted = self.arguments.num.unwrap_or(u64::MAX);
        let mut waiting: Vec<VecDeque<Found>> = self.topics.iter().map(|_| VecDeque::new()).collect();

        // The first request asks for only `--num` records. `next_matches` may drop some, such as those outside the time
        // range, so each further request asks for twice as many. A small `--num` could otherwise take many requests.
        let max_limit = (MAX_WAITING_RECORDS / waiting.len().max(1) as u64).clamp(1, MAX_PAGE_RECORDS);
        let mut limit = wanted.min(max_limit);
        while self.printed < wanted {
            for (at, matches) in waiting.iter_mut().enumerate() {
                while matches.is_empty() && !self.topics[at].is_done() {
                    if self.printed > 0 {
                        self.progress.hidden(|| self.sink.flush())?;
                    }
                    matches.extend(self.next_matches(at, limit).await?);
                    limit = (2 * limit).min(max_limit);
                }
            }

            let heads = waiting
                .iter()
                .enumerate()
                .filter_map(|(at, matches)| Some((matches.front()?.record.timestamp, at)));
            let next = if self.arguments.reverse { heads.max() } else { heads.min() };
            let Some((_, at)) = next else { break };
            if let Some(found) = waiting[at].pop_front() {
                self.print(at, found).await?;
            }
        }
        Ok(())
    }

    /// Searches each partition up to its first match. The broker's first result need not be the earliest match: it
    /// merges the partitions by timestamp, so one record with a late timestamp holds back the rest of its partition.
    async fn print_first_matches(&mut self) -> Result<(), CommandError> {
        let mut first_matches = Vec::new();
        for at in 0..self.topics.len() {
            let mut matched_partitions = BTreeSet::new();
            let mut limit = FIRST_PAGE_RECORDS;
            while !self.topics[at].is_done() {
                let matches = self.next_matches(at, limit).await?;
                // If `next_matches` has dropped a whole page, or found nothing, a full page gets further.
                limit = if matches.is_empty() { MAX_PAGE_RECORDS } else { FIRST_PAGE_RECORDS };

                for found in matches {
                    if matched_partitions.insert(found.record.partition) {
                        self.topics[at].leave(found.record.partition);
                        first_matches.push((at, found));
                    }
                }
            }
        }

        first_matches.sort_by_key(|(at, found)| (found.record.timestamp, *at, found.record.partition));
        for (at, found) in first_matches {
            self.print(at, found).await?;
            if self.arguments.first && self.printed > 0 {
                break;
            }
        }
        Ok(())
    }

    /// The next matches of the topic at this position in `topics`.
    async fn next_matches(&mut self, at: usize, limit: u64) -> Result<Vec<Found>, Failure> {
        let matches = self.topics[at].next(limit).await?;
        self.progress.at(self.searched());
        Ok(matches)
    }

    async fn print(&mut self, at: usize, preview: Found) -> Result<(), CommandError> {
        // A page has only the beginning of a large record. `complete` reads the rest, unless it has been deleted.
        let is_large = preview.is_truncated;
        let Some(found) = self.topics[at].complete(preview).await? else { return Ok(()) };
        self.remark_on(&found);
        self.guids.prepare(std::slice::from_ref(&found.record)).await;
        self.progress
            .hidden(|| self.sink.record(&found.record, &found.notes, self.guids.of(&found.record)))?;
        self.printed += 1;

        if is_large {
            self.progress.hidden(|| self.sink.flush())?;
        }
        Ok(())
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
            self.progress.hidden(|| warn(format!("{} is shown as stored: {reason}", place())));
        }
    }

    /// Reports why the search is incomplete, if it is, and chooses the exit status.
    fn finish(self, context: &Context, ended: Result<Exit, CommandError>) -> Result<Exit, CommandError> {
        let searched = self.searched();
        let total = self.total();
        let Self { arguments, topics, sink, progress, .. } = self;
        drop(progress);

        let mut failures: Vec<_> = topics.into_iter().flat_map(Pages::into_failures).collect();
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
            note(format!("no record of '{}' matches; searched {offsets}", arguments.topics.join("', '")));
        }
        Ok(exit)
    }
}
