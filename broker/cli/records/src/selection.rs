//! The flags with which `consume`, `search` and `topic copy` select records, by their place and their contents.

use alluvium_api::search::{SearchRequest, Undecided, UndecidedRecord};
use alluvium_cli_terminal::{notice::note, output::count_of};
use alluvium_client::failure::{Exit, Failure};
use alluvium_formats::{
    offset_spec::{Bound, OffsetSpec},
    records::matcher::{IgnoreCase, Matcher, OTHER_TYPE, resolve_times},
    time::UTC_ASSUMED,
};
use clap::Args;

/// All conditions that are given must hold.
#[derive(Args, Clone, Debug, Default)]
pub struct SelectionArgs {
    /// Start position or range, of offsets or times [default: start]
    #[arg(short, long, value_name = "SPEC", allow_hyphen_values = true)]
    pub offset: Option<String>,
    /// Only these partitions
    #[arg(short, long, value_name = "N,..", value_delimiter = ',', value_parser = clap::value_parser!(i32).range(0..))]
    pub partitions: Vec<i32>,
    /// Only records with exactly this key
    #[arg(short, long, value_name = "TEXT", allow_negative_numbers = true)]
    pub key: Option<String>,
    /// Only records with this header, or with this value in it; repeat it to require several
    #[arg(short = 'H', long, value_name = "NAME[=VALUE]")]
    pub header: Vec<String>,
    /// Only records whose JSON value satisfies this, such as 'customer.id = 7 and cents > 4000'; repeat it to require several
    #[arg(long = "where", value_name = "COMPARISON")]
    pub field: Vec<String>,
    /// Only records with this text in the key, the value or a header
    #[arg(long, value_name = "TEXT", allow_negative_numbers = true)]
    pub text: Option<String>,
    /// Only records that do not decode with their schema, or whose value has none and is not JSON
    #[arg(long)]
    pub undecodable: bool,
    /// Only the records that fail a condition, including those without a field that --where compares
    #[arg(long)]
    pub invert: bool,
    /// Distinguish upper and lower case in --text
    #[arg(long)]
    pub match_case: bool,
    /// Ignore upper and lower case in --header, and in the values of --where
    #[arg(long, conflicts_with = "match_case")]
    pub ignore_case: bool,
}

impl SelectionArgs {
    /// Parses `--offset`.
    pub fn range(&self, now_ms: i64) -> Result<OffsetSpec, Failure> {
        let text = self.offset.as_deref().unwrap_or("start");
        let (spec, utc_assumed) = OffsetSpec::parse(text, now_ms).map_err(|reason| {
            Failure::usage("--offset", format!("--offset {text}: {reason}"))
                .hint("start, end, 10, 10:20, +10, -5, :end, @2026-02-14:1h or @-48h:-24h")
        })?;

        if utc_assumed {
            note(format!("--offset {text}: {UTC_ASSUMED}"));
        }
        Ok(spec)
    }

    /// The same selection, with instants in place of the relative times of `--where`.
    pub fn at(&self, now_ms: i64) -> Self {
        let field = self.field.iter().map(|comparisons| resolve_times(comparisons, now_ms)).collect();
        Self { field, ..self.clone() }
    }

    /// Without conditions, the matcher `is_empty` and matches every record.
    ///
    /// # Errors
    /// `--where` is not a comparison, or `--invert` has no condition.
    pub fn matcher(&self) -> Result<Matcher, Failure> {
        let mut matcher = Matcher::new(IgnoreCase::from_flags(self.match_case, self.ignore_case));
        if let Some(key) = &self.key {
            matcher = matcher.with_key(key);
        }
        for header in &self.header {
            matcher = matcher.with_header(header);
        }
        if let Some(text) = &self.text {
            matcher = matcher.with_text(text);
        }
        if self.undecodable {
            matcher = matcher.with_undecodable();
        }

        for field in &self.field {
            matcher = matcher.with_field(field).map_err(|reason| {
                Failure::usage("--where", format!("--where: {reason}"))
                    .hint("--where 'customer.id = 7', in quotes; --text finds any text")
            })?;
        }

        if !self.invert {
            return Ok(matcher);
        }
        matcher.inverted().map_err(|reason| Failure::usage("--invert", format!("--invert: {reason}")))
    }

    /// The same conditions, for a broker's search.
    pub fn conditions(&self) -> SearchRequest {
        SearchRequest {
            key: self.key.clone(),
            headers: self.header.clone(),
            fields: self.field.clone(),
            text: self.text.clone(),
            undecodable: self.undecodable,
            invert: self.invert,
            match_case: self.match_case,
            ignore_case: self.ignore_case,
            ..SearchRequest::default()
        }
    }
}

/// The failure that names a record to which the conditions cannot be applied.
pub fn undecided_record(topic: &str, partition: i32, offset: i64, reason: &str) -> Failure {
    let item = format!("{topic}-{partition}");
    let message = format!("{item}, offset {offset}: the conditions cannot be applied: {reason}");
    Failure::local(Exit::Failed, "UNDECIDED_RECORDS", item, message)
}

/// The failure that says how many of a topic's records are undecided. `None` if none is.
pub fn undecided_total(topic: &str, undecided: &Undecided) -> Option<Failure> {
    if undecided.count == 0 {
        return None;
    }
    let records = count_of(undecided.count as usize, "record");
    let message = format!("the result is incomplete: it leaves out {records} of '{topic}' that may match");
    let failure = Failure::local(Exit::Failed, "UNDECIDED_RECORDS", topic, message);

    let is_undecoded = |record: &UndecidedRecord| !record.held_back && record.reason != OTHER_TYPE;
    Some(if undecided.records.iter().any(is_undecoded) {
        failure.hint("--decode applies the conditions to decoded records, and --undecodable finds those that do not decode")
    } else if undecided.records.iter().all(|record| record.held_back) {
        failure.hint("search again once the transaction has ended, or with --isolation read_uncommitted")
    } else {
        failure
    })
}

/// Names the first undecided records of a topic, and counts them all.
pub fn undecided_failures(topic: &str, undecided: &Undecided) -> Vec<Failure> {
    let named = undecided.records.iter().map(|record| {
        let UndecidedRecord { partition, offset, reason, held_back } = record;
        let failure = undecided_record(topic, *partition, *offset, reason);
        if *held_back {
            failure.with_message(format!("{topic}-{partition}, offset {offset}: {reason}"))
        } else {
            failure
        }
    });

    named.chain(undecided_total(topic, undecided)).collect()
}

/// Where a bounded read stops. Timestamps may be out of order, so a range that ends at a time is read to the end of the
/// log.
pub fn stop_of(range: &OffsetSpec) -> Bound {
    match range.to {
        None | Some(Bound::Time(_)) => Bound::End,
        Some(bound) => bound,
    }
}

/// The timestamps that a range selects, in milliseconds.
#[derive(Clone, Copy, Default)]
pub struct TimeRange {
    pub from: Option<i64>,
    /// Exclusive.
    pub until: Option<i64>,
}

impl TimeRange {
    pub fn of(range: &OffsetSpec) -> Self {
        let (from, until) = range.times();
        Self { from, until }
    }

    pub fn contains(self, timestamp: i64) -> bool {
        self.from.is_none_or(|from| timestamp >= from) && self.until.is_none_or(|until| timestamp < until)
    }
}
