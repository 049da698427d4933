//! Which dead letters a redrive selects, and which it has sent back already.
//!
//! For each partition of the dead-letter topic, the group `GROUP.redrive` commits the offset below which everything has
//! been redriven. The commit metadata lists any later offsets that were redriven selectively, such as `7,10-12`.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use crate::records::json::ConsumedRecord;

/// The default of `offset.metadata.max.bytes`.
const METADATA_BYTES: usize = 4096;

/// Counts of dead-letter records.
#[derive(Default)]
pub struct Totals {
    pub sent: usize,
    /// The number of dead-letter records that were skipped because they do not contain the original record.
    pub omitted: usize,
    /// Skipped because their source topic does not accept them.
    pub rejected: usize,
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
    pub fn check(&self, ends: &BTreeMap<i32, i64>) -> Result<(), String> {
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
    pub fn within(&self, partition: i32, unsent: Range<i64>) -> Range<i64> {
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

    pub fn has(&self, dead_letter: &ConsumedRecord) -> bool {
        let headers = dead_letter.headers.iter().map(|(_, value)| value);
        let mut parts = headers.chain([&dead_letter.key, &dead_letter.value]).flatten();
        (self.dead_letters.is_empty()
            || self
                .dead_letters
                .contains(&Position { partition: dead_letter.partition, offset: dead_letter.offset }))
            && self.filter.as_ref().is_none_or(|text| parts.any(|part| crate::records::has_text(part, text)))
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

    pub fn has(&self, offset: i64) -> bool {
        offset < self.below || self.runs.iter().any(|run| run.contains(&offset))
    }

    /// The first offset from `start` on that has not been redriven.
    pub fn first_missing(&self, start: i64) -> i64 {
        let mut offset = start.max(self.below);
        for run in &self.runs {
            if run.contains(&offset) {
                offset = run.end;
            }
        }
        offset
    }

    /// Keeps only the `dead_letters` that match `selection` and have not been redriven yet, and marks those records as
    /// redriven. They come from the offsets `read`.
    pub fn choose(
        &mut self,
        selection: &Selection,
        dead_letters: &mut Vec<ConsumedRecord>,
        read: Range<i64>,
    ) {
        dead_letters
            .retain(|letter| letter.offset < read.end && selection.has(letter) && !self.has(letter.offset));
        if !selection.is_all() {
            self.add(dead_letters.iter().map(|letter| letter.offset));
        } else if read.start <= self.below {
            self.below = read.end;
            self.runs.retain(|run| run.end > read.end);
        } else {
            // A rejected letter comes before these.
            self.runs.push(read);
            self.add([]);
        }
    }

    pub fn add(&mut self, offsets: impl IntoIterator<Item = i64>) {
        self.runs.extend(offsets.into_iter().map(|it| it..it + 1));
        self.runs.sort_by_key(|run| run.start);
        self.runs.dedup_by(|later, run| {
            later.start <= run.end && {
                run.end = run.end.max(later.end);
                true
            }
        });
    }

    /// Makes a redriven offset one that the next redrive tries again, and that retention keeps.
    pub fn remove(&mut self, offset: i64) {
        if offset < self.below {
            self.runs.insert(0, offset..self.below);
            self.below = offset;
        }
        if let Some(at) = self.runs.iter().position(|run| run.contains(&offset)) {
            let Range { start, end } = self.runs[at];
            let parts = [start..offset, offset + 1..end];
            self.runs.splice(at..=at, parts.into_iter().filter(|part| !part.is_empty()));
        }
    }

    /// Fails if the ranges do not fit into the metadata of a commit.
    pub fn check_size(&self) -> Result<(), &'static str> {
        if self.metadata().len() > METADATA_BYTES {
            return Err(
                "too many non-contiguous dead-letter records to track: select fewer, or redrive all of them. Remove \
                 those that stay rejected with 'alluvium topic trim'",
            );
        }
        Ok(())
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

    #[test]
    fn a_rejected_letter_stays_unsent() {
        let mut sent = Sent::of(10, "12-14");
        for offset in [4, 7, 13] {
            sent.remove(offset);
        }
        sent.choose(&Selection::default(), &mut Vec::new(), 15..20);
        assert_eq!((sent.below, sent.metadata().as_str()), (4, "5-6,8-9,12,14-19"));
    }

    proptest! {
        #[test]
        fn each_record_is_redriven_once(selections in vec(vec(0..20_i64, 1..8), 0..5), noise in "[0-9,-]{0,12}") {
            Sent::of(0, &noise).metadata();
            let dead_letter = |offset| ConsumedRecord { topic: "dead".into(), partition: 0, offset, timestamp: 0, key: None, value: None, headers: Vec::new() };
            let (mut sent, mut all) = (Sent::default(), Vec::new());
            for offsets in selections.into_iter().chain([Vec::new()]) {
                let selection = Selection::parse(&Vec::from_iter(offsets.iter().map(|it| format!("0:{it}"))), None).unwrap();
                let mut dead_letters = selection.within(0, sent.below..20).map(dead_letter).collect();
                sent.choose(&selection, &mut dead_letters, sent.below..20);
                prop_assert!(offsets.is_empty() || dead_letters.iter().all(|it| offsets.contains(&it.offset)));
                all.extend(dead_letters.iter().map(|it| it.offset));
                sent = Sent::of(sent.below, &sent.metadata());
            }
            all.sort_unstable();
            prop_assert_eq!((all, sent), (Vec::from_iter(0..20), Sent::of(20, "")));
        }
    }
}
