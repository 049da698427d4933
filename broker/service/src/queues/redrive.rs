//! Redrive: sends dead-letter records back to their source partitions.
//!
//! For each partition of the dead-letter topic, the group `GROUP.redrive` commits the offset below which everything has
//! been redriven. The commit metadata lists any later offsets that were redriven selectively, such as `7,10-12`.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use alluvium_formats::records::json::{ConsumedRecord, ProducedRecord};

use super::dead_letters::{RedriveAction, redrive_action};

/// The default of `offset.metadata.max.bytes`.
const METADATA_BYTES: usize = 4096;

/// The cluster access needed for a redrive, which sends dead-letter records back to their source topics. A broker
/// implements this trait with its service layer, and the CLI implements it with a Kafka client.
pub trait Transport {
    type Error;

    fn invalid(&self, reason: String) -> Self::Error;

    /// Whether records may be redriven to `topic`. The group must consume the topic, and the topic must not be
    /// compacted.
    fn accepts(&self, topic: &str) -> bool;

    /// Prepares to redrive one partition of the dead-letter topic, and returns the offsets already redriven from it.
    fn begin(&mut self, partition: i32) -> impl Future<Output = Result<Sent, Self::Error>>;

    /// Reads dead-letter records, and returns them with the offset for the next call.
    fn read(
        &mut self,
        partition: i32,
        offset: i64,
    ) -> impl Future<Output = Result<(Vec<ConsumedRecord>, i64), Self::Error>>;

    /// Appends the records that are valid for the topic, and returns their number.
    fn append(
        &self,
        topic: &str,
        records: Vec<ProducedRecord>,
    ) -> impl Future<Output = Result<usize, Self::Error>>;

    fn commit(&self, partition: i32, progress: &Sent) -> impl Future<Output = Result<(), Self::Error>>;
}

/// Counts of dead-letter records.
#[derive(Default)]
pub struct Totals {
    pub sent: usize,
    /// The number of dead-letter records that were skipped because they do not contain the original record.
    pub omitted: usize,
    /// Skipped because their source topic does not accept them.
    pub rejected: usize,
}

/// Sends the selected dead-letter records back to their source topics. Stops at `ends`, the end offsets of the
/// dead-letter topic. Progress is committed only after the records are appended, so an interruption loses no records.
pub async fn run<T: Transport>(
    mut transport: T,
    group: &str,
    selection: &Selection,
    ends: BTreeMap<i32, i64>,
) -> Result<Totals, T::Error> {
    selection.check(&ends).map_err(|reason| transport.invalid(reason))?;
    let mut totals = Totals::default();
    for (partition, end) in ends {
        let mut progress = transport.begin(partition).await?;
        let mut unread = selection.within(partition, progress.below..end);
        while !unread.is_empty() {
            let (mut records, next) = transport.read(partition, unread.start).await?;
            unread.start = next.min(unread.end);
            let mut partial = progress.clone();
            progress.choose(selection, &mut records, unread.start).map_err(|reason| {
                transport.invalid(format!("after {} were sent back: {reason}", totals.sent))
            })?;
            let mut by_partition: BTreeMap<_, (Vec<_>, Vec<_>)> = BTreeMap::new();
            for record in records {
                let offset = record.offset;
                match redrive_action(group, record, |topic| transport.accepts(topic)) {
                    RedriveAction::To(topic, record) => {
                        by_partition.entry((topic, record.partition)).or_default().extend([(offset, record)])
                    }
                    RedriveAction::Omitted => totals.omitted += 1,
                    RedriveAction::Rejected => totals.rejected += 1,
                    RedriveAction::Foreign => {}
                }
            }
            for ((topic, _), (offsets, records)) in by_partition {
                match transport.append(&topic, records).await {
                    Ok(appended) => {
                        totals.sent += appended;
                        totals.rejected += offsets.len() - appended;
                        partial.add(offsets);
                    }
                    Err(error) => {
                        // One partition may stay full. The next redrive must not repeat the records of the others.
                        if partial.metadata().len() <= METADATA_BYTES {
                            let _ = transport.commit(partition, &partial).await;
                        }
                        return Err(error);
                    }
                }
            }
            transport.commit(partition, &progress).await?;
        }
    }
    Ok(totals)
}

/// Where a record is in the dead-letter topic.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Position {
    partition: i32,
    offset: i64,
}

impl Position {
    /// Parses `PARTITION:OFFSET`.
    fn parse(text: &str) -> Option<Self> {
        let (partition, offset) = text.split_once(':')?;
        let position = Self { partition: partition.parse().ok()?, offset: offset.parse().ok()? };
        let is_valid = position.partition >= 0 && (0..i64::MAX).contains(&position.offset);
        is_valid.then_some(position)
    }
}

/// The dead-letter records to redrive. An empty selection means all of them.
#[derive(Debug, Default)]
pub struct Selection {
    dead_letters: BTreeSet<Position>,
    /// A substring that must occur in the key, the value or a header value.
    filter: Option<String>,
    /// The queue that holds them, if a dead-letter exchange routes to several.
    pub from: Option<String>,
}

impl Selection {
    /// Parses a selection. Each listed record has the form `PARTITION:OFFSET`.
    pub fn parse(dead_letters: &[String], filter: Option<String>) -> Result<Self, String> {
        let position = |text: &String| {
            Position::parse(text).ok_or_else(|| {
                format!("'{text:.100}' is not a valid position: expected PARTITION:OFFSET in the dead-letter topic, such as 0:12")
            })
        };
        if filter.as_deref() == Some("") {
            return Err("the filter is empty: omit it to redrive all dead-letter records".to_owned());
        }
        Ok(Self {
            dead_letters: dead_letters.iter().map(position).collect::<Result<_, _>>()?,
            filter,
            from: None,
        })
    }

    fn is_all(&self) -> bool {
        self.dead_letters.is_empty() && self.filter.is_none()
    }

    /// Fails if a selected record does not exist yet. `ends` has the end offset of each partition.
    fn check(&self, ends: &BTreeMap<i32, i64>) -> Result<(), String> {
        let is_missing =
            |position: &&Position| ends.get(&position.partition).is_none_or(|end| position.offset >= *end);
        match self.dead_letters.iter().find(is_missing) {
            Some(Position { partition, offset }) => {
                Err(format!("there is no dead-letter record at {partition}:{offset}"))
            }
            None => Ok(()),
        }
    }

    /// Returns the part of `unsent` that must be read to find the selected dead-letter records. `unsent` is the range
    /// of offsets that have not been redriven yet.
    fn within(&self, partition: i32, unsent: Range<i64>) -> Range<i64> {
        if self.dead_letters.is_empty() {
            return unsent;
        }
        let named = self
            .dead_letters
            .iter()
            .filter(|position| position.partition == partition && unsent.contains(&position.offset));
        let named: Vec<i64> = named.map(|position| position.offset).collect();
        named.first().zip(named.last()).map_or(0..0, |(first, last)| *first..last + 1)
    }

    pub(crate) fn has(&self, dead_letter: &ConsumedRecord) -> bool {
        let headers = dead_letter.headers.iter().map(|(_, value)| value);
        let mut parts = headers.chain([&dead_letter.key, &dead_letter.value]).flatten();
        (self.dead_letters.is_empty()
            || self
                .dead_letters
                .contains(&Position { partition: dead_letter.partition, offset: dead_letter.offset }))
            && self
                .filter
                .as_ref()
                .is_none_or(|text| parts.any(|part| alluvium_formats::records::has_text(part, text)))
    }
}

/// The offsets already redriven from one dead-letter partition.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Sent {
    /// Everything below this offset has been redriven.
    pub below: i64,
    /// The redriven offset ranges that come after the offset `below`, in order.
    pub runs: Vec<Range<i64>>,
}

impl Sent {
    /// Parses a committed offset and its metadata. Metadata in another format, such as from another tool, is ignored.
    pub fn of(below: i64, metadata: &str) -> Self {
        let run = |text: &str| {
            let (first, last) = text.split_once('-').unwrap_or((text, text));
            Some(first.parse().ok()?..last.parse::<i64>().ok()?.checked_add(1)?)
        };
        let mut runs: Vec<Range<i64>> =
            metadata.split(',').map(run).collect::<Option<_>>().unwrap_or_default();
        runs.sort_by_key(|run| run.start);
        Self { below, runs }
    }

    /// Keeps only the `dead_letters` that match `selection` and have not been redriven yet, and marks those records as
    /// redriven. The log was read up to offset `next`.
    ///
    /// # Errors
    /// The list of offset ranges already redriven has grown too long for the committed offset's metadata.
    fn choose(
        &mut self,
        selection: &Selection,
        dead_letters: &mut Vec<ConsumedRecord>,
        next: i64,
    ) -> Result<(), String> {
        dead_letters.retain(|it| {
            it.offset < next && selection.has(it) && !self.runs.iter().any(|run| run.contains(&it.offset))
        });
        if selection.is_all() {
            self.below = next;
            self.runs.retain(|run| run.end > next);
            return Ok(());
        }
        self.add(dead_letters.iter().map(|it| it.offset));
        if self.metadata().len() > METADATA_BYTES {
            return Err(
                "too many non-contiguous dead-letter records to track: select fewer, or redrive all of them"
                    .to_owned(),
            );
        }
        Ok(())
    }

    fn add(&mut self, offsets: impl IntoIterator<Item = i64>) {
        self.runs.extend(offsets.into_iter().map(|it| it..it + 1));
        self.runs.sort_by_key(|run| run.start);
        self.runs.dedup_by(|later, run| {
            later.start <= run.end && {
                run.end = run.end.max(later.end);
                true
            }
        });
    }

    pub fn metadata(&self) -> String {
        let run = |run: &Range<i64>| match run.end - run.start {
            1 => run.start.to_string(),
            _ => format!("{}-{}", run.start, run.end - 1),
        };
        self.runs.iter().map(run).collect::<Vec<_>>().join(",")
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    proptest! {
        #[test]
        fn each_record_is_redriven_once(selections in vec(vec(0..20_i64, 1..8), 0..5), noise in "[0-9,-]{0,12}") {
            Sent::of(0, &noise).metadata();
            let dead_letter = |offset| ConsumedRecord { topic: "dead".into(), partition: 0, offset, timestamp: 0, key: None, value: None, headers: Vec::new() };
            let (mut sent, mut all) = (Sent::default(), Vec::new());
            for offsets in selections.into_iter().chain([Vec::new()]) {
                let selection = Selection::parse(&Vec::from_iter(offsets.iter().map(|it| format!("0:{it}"))), None).unwrap();
                let mut dead_letters = selection.within(0, sent.below..20).map(dead_letter).collect();
                sent.choose(&selection, &mut dead_letters, 20).unwrap();
                prop_assert!(offsets.is_empty() || dead_letters.iter().all(|it| offsets.contains(&it.offset)));
                all.extend(dead_letters.iter().map(|it| it.offset));
                sent = Sent::of(sent.below, &sent.metadata());
            }
            all.sort_unstable();
            prop_assert_eq!((all, sent), (Vec::from_iter(0..20), Sent::of(20, "")));
        }
    }
}
