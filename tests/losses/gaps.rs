//! In random logs with gaps, `group lag`, `search` and `group seek --to +N` agree with what a consumer gets.
//!
//! The `writer` builds each log, and the `consumer` is the oracle. `ALLUVIUM_SEED=N` repeats a run.

mod consumer;
mod dice;
mod filter;
mod writer;

use std::collections::BTreeSet;

use kafka_protocol::records::Record;
use serde_json::{Value, json};

use self::{
    consumer::{Consumed, consume},
    dice::Dice,
    filter::Filter,
    writer::{Slot, Writer},
};
use crate::{
    mirrors::site::Site,
    support::{broker::Broker, http::ok, machine::heavy_test, peer::Connection, seed::seed},
};

/// Each `Ending` occurs once with compaction, and once without.
const ROUNDS: usize = 6;
const GROUPS: usize = 6;
const FILTERS: usize = 1;
const SKIPS: usize = 2;
const INCOMPLETE: i32 = 1;
const NO_MATCH: i32 = 7;

/// Why a consumer does not get an offset.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Gap {
    Marker,
    Aborted,
    Open,
    /// A committed record after the first of an open transaction.
    HeldBack,
    Compacted,
    Trimmed,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Ending {
    Stable,
    OpenUntilTrim,
    OpenThroughout,
}

#[test]
#[ignore = ".ci/run cluster"]
fn lag_search_and_skip_agree_with_a_consumer_of_random_logs() {
    let _turn = heavy_test();
    let dice = &mut Dice(seed());
    let broker = Broker::ephemeral_with(&[
        "--set=offsets.topic.num.partitions=1",
        "--set=transaction.state.log.num.partitions=1",
        "--set=log.cleaner.backoff.ms=50",
    ]);
    let mut site = Site::at(&broker.bootstrap);
    site.urls = vec![broker.http.clone()];

    let mut findings = Findings::default();
    for round in 0..ROUNDS {
        let ending = [Ending::Stable, Ending::OpenUntilTrim, Ending::OpenThroughout][round % 3];
        play(&site, &format!("log-{round}"), round % 2 == 1, ending, dice, &mut findings);
    }

    let every_gap = [Gap::Marker, Gap::Aborted, Gap::Open, Gap::HeldBack, Gap::Compacted, Gap::Trimmed];
    assert_eq!(findings.gaps, BTreeSet::from(every_gap));
    assert!(findings.exact_losses > 0, "no loss with gaps was counted in records");
    // A trim can overtake one of the broker's periodic measurements.
    assert!(findings.overstated.len() <= 1, "losses were counted in offsets: {:?}", findings.overstated);
}

#[derive(Default)]
struct Findings {
    gaps: BTreeSet<Gap>,
    /// The losses that included a gap, and did not count it.
    exact_losses: usize,
    /// The topics in which a loss counted a gap, although the broker had examined the offsets.
    overstated: BTreeSet<String>,
}

/// Builds one log, and compares the commands with the consumer before and after a trim.
fn play(
    site: &Site,
    topic: &str,
    is_compacted: bool,
    ending: Ending,
    dice: &mut Dice,
    findings: &mut Findings,
) {
    let mut writer = Writer::new(site, topic, is_compacted);
    writer.write(dice, 30);
    if is_compacted {
        writer.compact();
    }
    writer.write(dice, 10);
    if ending != Ending::Stable {
        writer.begin_lasting(dice);
        writer.write(dice, 8);
    }
    println!("{topic}, compacted: {is_compacted}, {ending:?}: {:?}", writer.slots);

    let connection = Connection::open(&site.bootstrap()).expect("a connection");
    let mut log = Log { site, topic, connection, start: 0 };
    let gaps = log.gaps(&writer.slots);
    assert!(is_compacted || !gaps.contains(&Gap::Compacted), "the consumer misses a record of {topic}");
    findings.gaps.extend(gaps);

    let groups = log.commit_groups("early", dice);
    assert_eq!(log.check_lag(&groups), [Lost::default(); GROUPS], "{topic} has lost nothing");
    log.check_searches(&writer.records, dice);
    log.check_skips(dice);
    if ending == Ending::OpenUntilTrim {
        writer.end_lasting(dice.one_in(2));
        assert_eq!(log.check_lag(&groups), [Lost::default(); GROUPS], "{topic} has lost nothing");
    }

    let before = log.consume(0);
    log.start = 1 + dice.below(before.last_stable);
    site.ok(&format!("topic trim {topic} --before {} --yes", log.start));
    findings.gaps.extend(log.gaps(&writer.slots));

    // The broker has examined these groups' records. With an open transaction, it may count the offsets instead.
    for (group, Lost { exact, offsets: unexamined }) in groups.iter().zip(log.check_lag(&groups)) {
        let lost = exact + unexamined;
        let deleted = group.committed..log.start;
        let records = before.records.iter().filter(|record| deleted.contains(&record.offset)).count() as i64;
        let offsets = (deleted.end - deleted.start).max(0);
        assert!((records..=offsets).contains(&lost), "{group:?} lost {records} in {deleted:?}, not {lost}");
        assert!(exact <= records, "{group:?} lost {records} in {deleted:?}, but {exact} is not marked");

        if lost == records && records < offsets {
            findings.exact_losses += 1;
        } else if lost > records && ending != Ending::OpenThroughout {
            findings.overstated.insert(topic.to_owned());
        }
    }

    // Nobody can tell what the deleted offsets held for groups that commit afterwards.
    let groups = log.commit_groups("late", dice);
    let unexamined = |group: &Group| Lost { exact: 0, offsets: (log.start - group.committed).max(0) };
    let offsets: Vec<Lost> = groups.iter().map(unexamined).collect();
    assert_eq!(log.check_lag(&groups), offsets, "{groups:?}");
    log.check_searches(&writer.records, dice);
    log.check_skips(dice);
}

#[derive(Debug)]
struct Group {
    name: String,
    committed: i64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct Lost {
    exact: i64,
    /// What is marked as an upper bound, or as only possibly lost.
    offsets: i64,
}

impl Lost {
    fn of(row: &Value) -> Self {
        let lost = row["lost"].as_i64().expect("a known loss");
        let exact = if row["lost_upper_bound"] == true { 0 } else { lost };
        Self { exact, offsets: lost - exact + row["possibly_lost"].as_i64().unwrap_or(0) }
    }
}

/// A topic's only partition.
struct Log<'a> {
    site: &'a Site,
    topic: &'a str,
    connection: Connection,
    start: i64,
}

impl Log<'_> {
    /// What a group gets that has committed this offset, with `auto.offset.reset=earliest`.
    fn consume(&mut self, committed: i64) -> Consumed {
        consume(&mut self.connection, self.topic, committed.max(self.start))
    }

    fn gaps(&mut self, slots: &[Slot]) -> BTreeSet<Gap> {
        let Consumed { records, last_stable, .. } = self.consume(0);
        let mut gaps = BTreeSet::new();
        for (offset, slot) in (0_i64..).zip(slots) {
            if records.iter().any(|record| record.offset == offset) {
                assert_eq!(*slot, Slot::Committed, "the consumer gets offset {offset} of {}", self.topic);
                continue;
            }

            gaps.insert(match slot {
                _ if offset < self.start => Gap::Trimmed,
                Slot::Marker => Gap::Marker,
                Slot::Aborted => Gap::Aborted,
                Slot::Open(_) => Gap::Open,
                Slot::Committed if offset >= last_stable => Gap::HeldBack,
                Slot::Committed => Gap::Compacted,
            });
        }
        gaps
    }

    /// The first group is at offset 0, the second has just read the last record, and the others are anywhere.
    fn commit_groups(&mut self, prefix: &str, dice: &mut Dice) -> Vec<Group> {
        let all = self.consume(0);
        let mut offsets = vec![0, all.records.last().map_or(self.start, |record| record.offset + 1)];
        offsets.resize_with(GROUPS, || dice.below(all.high_watermark + 1));

        let mut groups = Vec::new();
        for (index, committed) in offsets.into_iter().enumerate() {
            let name = format!("{}-{prefix}-{index}", self.topic);
            self.site.commit(&name, self.topic, committed);
            groups.push(Group { name, committed });
        }
        groups
    }

    /// The lag is what the consumer gets. Each offset from an open transaction on adds one, and makes the lag an upper
    /// bound. Returns each group's loss.
    fn check_lag(&mut self, groups: &[Group]) -> Vec<Lost> {
        let mut expected = Vec::new();
        for Group { name, committed } in groups {
            let Consumed { records, last_stable, high_watermark } = self.consume(*committed);
            let undecided = high_watermark - last_stable.max(*committed);
            expected.push(json!([name, committed, records.len() as i64 + undecided, undecided > 0]));
        }

        let names: Vec<&str> = groups.iter().map(|group| group.name.as_str()).collect();
        let rows = rows(&self.site.ok(&format!("group lag {} -O json", names.join(" "))));

        let figures =
            |row: &Value| json!([row["group"], row["committed"], row["lag"], row["upper_bound"] == true]);
        assert_eq!(rows.iter().map(figures).collect::<Vec<_>>(), expected, "from offset {}", self.start);
        rows.iter().map(Lost::of).collect()
    }

    /// A search finds what the consumer gets. It counts the matches among the `written` records that an open
    /// transaction holds back, and then fails as incomplete.
    fn check_searches(&mut self, written: &[Record], dice: &mut Dice) {
        for _ in 0..FILTERS {
            let filter = Filter::random(dice);
            let all = self.consume(0);
            let from = if dice.one_in(2) { 0 } else { dice.below(all.high_watermark) };
            let records = self.consume(from).records;
            let held_back = from.max(all.last_stable)..;

            for (is_inverted, flag) in [(false, ""), (true, " --invert")] {
                let matches = records.iter().filter(|record| filter.matches(record) != is_inverted);
                let offsets: Vec<String> = matches.map(|record| format!("{},", record.offset)).collect();
                let waiting = written
                    .iter()
                    .filter(|record| {
                        held_back.contains(&record.offset) && filter.matches(record) != is_inverted
                    })
                    .count();
                let code = match (waiting, offsets.len()) {
                    (0, 0) => NO_MATCH,
                    (0, _) => 0,
                    _ => INCOMPLETE,
                };

                let line = format!("search {} -o {from} {}{flag} -f %o,", self.topic, filter.flags());
                let found = self.site.run(&line);
                let count = format!("leaves out {waiting} record");
                assert!(waiting == 0 || found.stderr.contains(&count), "{line}: {count}: {}", found.stderr);
                assert_eq!(
                    (found.code, found.stdout),
                    (Some(code), offsets.concat()),
                    "{line}: {}",
                    found.stderr
                );
            }
        }
    }

    /// The preview of a seek counts the records that it skips. An open transaction makes that an upper bound.
    fn check_preview(&mut self, group: &str, to: i64, skipped: usize) {
        if skipped == 0 {
            return;
        }
        let Consumed { last_stable, high_watermark, .. } = self.consume(0);
        let is_stable = last_stable == high_watermark;

        let change = json!({"seek": {"group": group, "topic": self.topic, "offsets": {"0": to}}});
        let loss =
            ok(&self.site.urls[0], "POST /v1/preview", json!({"changes": [change]}))["losses"][0].clone();

        assert_eq!(loss["upper_bound"] == true, !is_stable, "{group} to {to}: {loss}");
        if is_stable {
            assert_eq!(loss["records"], skipped, "{group} to {to}: {loss}");
        } else {
            assert!(loss["records"].as_u64() >= Some(skipped as u64), "{group} to {to}: {loss}");
        }
    }

    /// A skip shows the next record, and ends just after the last record that it passes.
    fn check_skips(&mut self, dice: &mut Dice) {
        let group = format!("{}-skipping", self.topic);
        let Consumed { last_stable, high_watermark: end, .. } = self.consume(0);
        for _ in 0..SKIPS {
            let committed = dice.below(end + 1);
            let count: usize = dice.pick(&[1, 1, 2, 5, 20]);
            self.site.commit(&group, self.topic, committed);

            let mut passed = self.consume(committed).records;
            passed.truncate(count);
            let to = passed.last().map_or(committed.max(self.start), |record| record.offset + 1);
            let announcement = match passed.first() {
                Some(next) => format!("{}-0 has offset {},", self.topic, next.offset),
                None => format!("{}-0 has no record to skip", self.topic),
            };

            self.check_preview(&group, to, passed.len());

            let ran = self.site.run(&format!("group seek {group} --to +{count} -O json"));
            let what = format!("{group}, +{count} from {committed}: {}{}", ran.stdout, ran.stderr);
            if passed.len() < count && committed.max(self.start).max(last_stable) < end {
                assert!(ran.code == Some(1) && ran.stdout.contains("OPEN_TRANSACTION"), "{what}");
                assert_eq!(self.site.committed(&group, self.topic).0, committed, "{what}");
                continue;
            }

            assert!(ran.success && ran.stderr.contains(&announcement), "{announcement}: {what}");
            let row = rows(&ran.stdout).remove(0);
            assert_eq!(json!([row["then"], row["skipped"]]), json!([to, passed.len()]), "{what}");
            assert_eq!(self.site.committed(&group, self.topic).0, to, "{what}");
        }
    }
}

fn rows(printed: &str) -> Vec<Value> {
    let mut document: Value = serde_json::from_str(printed).expect("JSON");
    serde_json::from_value(document["data"].take()).expect("rows")
}
