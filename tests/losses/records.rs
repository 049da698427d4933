//! One table of the commands that delete or skip records. Each one's preview must equal what is then lost.

use std::thread;

use serde_json::{Value, json};

use super::Bench;
use crate::{
    amqp::client::Client,
    support::{
        cluster::Cluster,
        http::ok,
        peer, toolchain,
        wait::{eventually, poll, wait_for},
    },
};

/// Each case has a topic of its own with this many batches, each in its own segment and object.
const BATCHES: u64 = 3;
const BATCH_RECORDS: u64 = 40;
const RECORDS: u64 = BATCHES * BATCH_RECORDS;
/// Where the topic's consumer group, or its queue, is.
const POSITION: u64 = 30;

/// The exit code for a topic that does not exist.
const NOT_FOUND: i32 = 3;

/// Who reads a case's topic. The topic, the group and the queue have the case's name, which replaces `NAME` in its texts.
#[derive(Clone, Copy, PartialEq)]
enum Reader {
    Group,
    Queue,
    AmqpQueue,
}

/// What happens to the records.
#[derive(Clone, Copy, PartialEq)]
enum Fate {
    /// They leave the disk and the bucket.
    Deleted,
    /// They stay, but the reader's backlog shrinks.
    Skipped,
    /// They are in danger, which the preview says with these words.
    AtRisk(&'static str),
}

struct Case {
    name: &'static str,
    reader: Reader,
    /// The commands that run after the topic is filled.
    setup: &'static [&'static str],
    command: &'static str,
    /// Whether the command needs `--yes` without a terminal.
    always_asks: bool,
    fate: Fate,
    records: u64,
    /// The action in the audit trail.
    trace: &'static str,
}

const DELETES: Case = Case {
    name: "",
    reader: Reader::Group,
    setup: &[],
    command: "",
    always_asks: false,
    fate: Fate::Deleted,
    records: RECORDS,
    trace: "settings_changed",
};
const SKIPS: Case = Case { fate: Fate::Skipped, records: RECORDS - POSITION, ..DELETES };
const RELEASE: &str = "topic config set NAME local.retention.ms=1";
const DEAD_LETTERS: &[&str] = &[
    "topic create NAME.failed -c errors.deadletterqueue.group.enable=true -c retention.ms=-1",
    "queue config NAME errors.deadletterqueue.topic.name=NAME.failed",
];
const UNPOSITIONS: Fate = Fate::AtRisk("has not read");

#[rustfmt::skip]
const CASES: &[Case] = &[
    Case { name: "delete", command: "topic delete NAME", always_asks: true, trace: "topic_deleted", ..DELETES },
    Case { name: "trim", command: "topic trim NAME --before 80", always_asks: true, records: 80, trace: "records_deleted", ..DELETES },
    Case { name: "age", command: "topic config set NAME retention.ms=30", ..DELETES },
    Case { name: "size", command: "topic config set NAME retention.bytes=50kB", records: 40, ..DELETES },
    Case { name: "released", setup: &[RELEASE], command: "topic config set NAME retention.ms=30", ..DELETES },
    Case { name: "policy", setup: &["topic config set NAME cleanup.policy= retention.ms=30"], command: "topic config unset NAME cleanup.policy", ..DELETES },
    Case { name: "awaited", setup: &["topic config set NAME retention.wait.for.groups=NAME retention.ms=30"], command: "topic config unset NAME retention.wait.for.groups", ..DELETES },
    Case { name: "leave", setup: &[RELEASE], command: "topic config set NAME remote.storage.enable=false remote.log.delete.on.disable=true", ..DELETES },
    Case { name: "queue-delete", reader: Reader::Queue, command: "queue delete NAME", always_asks: true, trace: "topic_deleted", ..DELETES },
    Case { name: "seek", command: "group seek NAME --to 31", records: 1, trace: "offsets_reset", ..SKIPS },
    Case { name: "seek-end", command: "group seek NAME --to end", trace: "offsets_reset", ..SKIPS },
    Case { name: "queue-seek", reader: Reader::Queue, command: "queue seek NAME NAME --to 100", records: 70, trace: "offsets_reset", ..SKIPS },
    Case { name: "purge", reader: Reader::Queue, command: "queue purge NAME", always_asks: true, trace: "queue_purged", ..SKIPS },
    Case { name: "ttl", reader: Reader::Queue, command: "queue config NAME share.record.ttl.ms=30", ..SKIPS },
    Case { name: "recreate", reader: Reader::Queue, command: "queue create NAME --ttl 30ms --no-dead-letters", ..SKIPS },
    Case { name: "seconds", reader: Reader::Queue, command: "queue create NAME --ttl 0.03s --no-dead-letters", ..SKIPS },
    Case { name: "length", reader: Reader::AmqpQueue, command: "queue config NAME amqp.max.length=10", records: 80, ..SKIPS },
    Case { name: "group-delete", command: "group delete NAME", always_asks: true, fate: UNPOSITIONS, trace: "group_deleted", ..SKIPS },
    Case { name: "offsets", command: "group delete-offsets NAME --topics NAME", always_asks: true, fate: UNPOSITIONS, trace: "offsets_deleted", ..SKIPS },
    Case { name: "no-dead", reader: Reader::Queue, setup: DEAD_LETTERS, command: "queue config NAME errors.deadletterqueue.topic.name=", fate: Fate::AtRisk("will drop what fails or expires"), ..SKIPS },
    Case { name: "no-copy", reader: Reader::Queue, setup: DEAD_LETTERS, command: "queue config NAME errors.deadletterqueue.copy.record.enable=false", fate: Fate::AtRisk("will lack the contents"), ..SKIPS },
    Case { name: "attempts", reader: Reader::Queue, command: "queue config NAME share.delivery.count.limit=2", fate: Fate::AtRisk("will drop what fails 2 times"), ..SKIPS },
    Case { name: "compact", command: "topic config set NAME cleanup.policy=compact", fate: Fate::AtRisk("compaction will keep only"), ..DELETES },
    Case { name: "target", setup: &["topic config set NAME remote.log.copy.disable=true"], command: "topic config set NAME disk.target.enable=true", fate: Fate::AtRisk("disk target"), ..DELETES },
    Case { name: "backup", command: "topic config set NAME remote.log.copy.disable=true", fate: Fate::AtRisk("stops the uploads"), ..DELETES },
];

/// It runs last, because it concerns every topic without a retention of its own.
const DEFAULT: Case = Case {
    name: "default",
    setup: &["topic config unset NAME retention.ms"],
    command: "cluster config set log.retention.ms=30",
    ..DELETES
};

/// What a case's topic holds, by commands that have nothing to do with the preview.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct Stock {
    records: u64,
    /// On one replica.
    local_bytes: u64,
    remote_bytes: u64,
    backlog: u64,
}

impl Case {
    fn text(&self, template: &str) -> String {
        template.replace("NAME", self.name)
    }

    fn fill(&self, bench: &Bench) {
        let run = |template: &str| bench.site.ok(&self.text(template));
        match self.reader {
            Reader::Group => drop(run("topic create NAME -p 1")),
            Reader::Queue => drop(run("queue create NAME --no-dead-letters")),
            Reader::AmqpQueue => Client::open(&bench.amqp).queue(self.name, []),
        }
        let settings = json!({"internal.segment.bytes": 50_000, "retention.ms": -1});
        ok(&bench.site.urls[0], &self.text("PATCH /v1/topics/NAME/settings"), settings);

        let values = vec!["x".repeat(1000); BATCH_RECORDS as usize];
        for _ in 0..BATCHES {
            let batch =
                log_store::RecordBatch::take_first(&mut peer::batch(&values)).expect("valid").expect("whole");
            assert_eq!(bench.site.produce(self.name, 0, &batch).0, 0);
            run("tier flush NAME");
        }

        match self.reader {
            Reader::Group => run(&format!("group seek NAME --topics NAME --to {POSITION} --create")),
            Reader::Queue | Reader::AmqpQueue => run(&format!("queue seek NAME NAME --to {POSITION}")),
        };
        for template in self.setup {
            run(template);
        }
        if self.setup.contains(&RELEASE) {
            assert!(
                poll(|| (self.stock(bench).local_bytes == 0).then_some(())).is_some(),
                "{} is released",
                self.name
            );
        }
    }

    fn stock(&self, bench: &Bench) -> Stock {
        // The command also fails for a moment while a leader moves.
        let described = wait_for(|| {
            let printed = bench.site.run(&self.text("topic describe NAME -O json"));
            matches!(printed.code, Some(0 | NOT_FOUND)).then_some(printed)
        });
        if described.code == Some(NOT_FOUND) {
            return Stock::default();
        }

        let document: Value = serde_json::from_str(&described.stdout).expect("JSON");
        let partition = &document["data"][0];
        let replicas = partition["replicas"].as_array().map_or(1, Vec::len) as u64;
        let mut stock = Stock {
            records: bench.total(&self.text("topic offsets NAME"), "records"),
            local_bytes: partition["bytes"].as_u64().unwrap_or(0) / replicas,
            remote_bytes: partition["remote_bytes"].as_u64().unwrap_or(0),
            backlog: 0,
        };
        if self.fate == Fate::Skipped {
            stock.backlog = match self.reader {
                Reader::Group => bench.total(&self.text("group lag NAME"), "lag"),
                Reader::Queue | Reader::AmqpQueue => {
                    bench.total(&self.text("queue describe NAME"), "unfinished")
                }
            };
        }
        stock
    }

    fn check(&self, bench: &Bench) {
        self.fill(bench);
        let command = self.text(self.command);
        let before = self.stock(bench);

        let preview = bench.warnings_of(&format!("{command} --dry-run"));
        bench.decline(&command, &preview);
        assert_eq!(self.stock(bench), before, "{command}: a dry run and a \"no\" change nothing");

        let yes = if self.always_asks { " --yes" } else { "" };
        assert_eq!(
            bench.warnings_of(&format!("{command}{yes}")),
            preview,
            "{command}: a script sees the preview"
        );

        let line = preview.iter().find(|line| line.contains(&self.text("topic 'NAME'")));
        let line = line.unwrap_or_else(|| panic!("{command}: {preview:?}"));
        let is_as_previewed =
            || self.expected_parts(before, self.stock(bench)).iter().all(|part| line.contains(part));
        let is_done = poll(|| {
            // The bucket follows the log with its next upload.
            bench.site.run(&self.text("tier flush NAME"));
            is_as_previewed().then_some(())
        });
        let parts = self.expected_parts(before, self.stock(bench));
        assert!(is_done.is_some(), "{command}: the preview said \"{line}\", but the loss is {parts:?}");
        assert!(line.contains(&format!(" {} record", self.records)), "{command}: {line}");

        let resource = if command.starts_with("cluster") { "kafka-cluster" } else { self.name };
        bench.assert_traced(self.trace, resource);
    }

    /// What a preview must have said, if the topic went from `before` to `after`.
    fn expected_parts(&self, before: Stock, after: Stock) -> Vec<String> {
        match self.fate {
            Fate::Deleted => {
                let records = before.records - after.records;
                let local = size(before.local_bytes - after.local_bytes);
                let remote = size(before.remote_bytes - after.remote_bytes);
                vec![
                    format!("deletes {records} records ({local} local, {remote} in the bucket)."),
                    format!("Not read by: '{}' ({}).", self.name, records.saturating_sub(POSITION)),
                ]
            }
            Fate::Skipped => {
                assert_eq!(after.records, before.records, "{}", self.name);
                let records = before.backlog - after.backlog;
                let local = size(before.local_bytes * records / RECORDS);
                let noun = if records == 1 { "record" } else { "records" };
                vec![self.text("group 'NAME': skips "), format!(" {records} {noun} ({local} local, ")]
            }
            Fate::AtRisk(words) => vec![words.to_owned()],
        }
    }
}

fn size(bytes: u64) -> String {
    if bytes < 1000 { format!("{bytes} B") } else { format!("{:.1} kB", bytes as f64 / 1000.0) }
}

fn check_all(bench: &Bench) {
    thread::scope(|scope| {
        for cases in CASES.chunks(4) {
            scope.spawn(move || {
                for case in cases {
                    case.check(bench);
                }
            });
        }
    });
    DEFAULT.check(bench);
}

#[test]
#[ignore = ".ci/run cluster"]
fn each_preview_equals_the_loss() {
    check_all(&Bench::start(Cluster::alone));
}

#[test]
#[ignore = ".ci/run long, not drawn"]
fn each_preview_equals_the_loss_on_three_nodes() {
    // While a leader moves, its groups and its size in the bucket are unknown, so two previews would differ.
    check_all(&Bench::start_with(Cluster::start, &["replica.moves.enable=false"]));
}

/// The likely mistake is the wrong unit.
#[test]
fn lowering_retention_asks_only_if_it_deletes_records() {
    let bench = Bench::start(Cluster::alone);
    bench.site.ok("topic create t -p 1");
    // Of eight offsets or fewer that only the bucket has, the count is an upper bound.
    bench.site.ok("produce t a b c d e f g h i");

    for harmless in ["retention.ms=1d", "retention.ms=30d", "local.retention.ms=30", "max.message.bytes=2MiB"]
    {
        let line = format!("topic config set t {harmless} --timeout 60s");
        let (code, shown) = super::answer_prompt(&bench.site.bootstrap(), &line, String::new);
        assert!(code == Some(0) && !shown.contains("warning"), "{harmless}: {shown}");
    }
    // A release between the previews would change their local size.
    bench.site.ok("tier flush t");
    eventually("the records are released", || bench.total("topic describe t", "bytes") == 0);

    let preview = bench.warnings_of("topic config set t retention.ms=30 --dry-run");
    assert!(preview[0].starts_with("topic 't': deletes 9 records ("), "{preview:?}");
    bench.decline("topic config set t retention.ms=30", &preview);
    assert_eq!(bench.rows("topic config get t retention.ms")[0]["value"], "2592000000");

    let change = json!({"topic_settings": {"topic": "t", "settings": {"retention.ms": "30"}}});
    let for_the_console = ok(&bench.site.urls[0], "POST /v1/preview", json!({"changes": [change]}));
    assert_eq!(for_the_console["lines"], json!(preview));
    assert_eq!(for_the_console["losses"][0]["records"], 9);
}

#[test]
fn records_that_outlast_a_new_limit_only_with_their_segment_are_counted() {
    let bench = Bench::start(Cluster::alone);
    bench.site.ok("topic create t -p 1");
    bench.site.ok("produce t a b c");
    bench.site.ok("produce t d");

    let preview = bench.warnings_of("topic config set t retention.bytes=1");
    let expected = "topic 't': deletes nothing at once. Beyond the new limit, and deleted later with their segment: 3 records.";
    assert_eq!(preview, [expected]);

    // The same goes for an object, of which the next write would make all records a surplus.
    bench.site.ok("topic create released -p 1 -c local.retention.ms=1");
    bench.site.ok("produce released a b c d");
    bench.site.ok("tier flush released");
    eventually("the records are released", || bench.total("topic describe released", "bytes") == 0);
    let preview = bench.warnings_of("topic config set released retention.bytes=1");
    assert_eq!(preview, [expected.replace("'t'", "'released'")]);
}

#[test]
fn a_new_queue_previews_what_it_skips_of_an_existing_topic() {
    let bench = Bench::start(Cluster::alone);
    bench.site.ok("topic create t -p 1");
    bench.site.ok("produce t first second");

    let preview = bench.warnings_of("queue create t --ttl 1s --no-dead-letters").concat();
    assert!(preview.contains("up to 2 records"), "{preview}");
}

#[test]
fn a_file_of_definitions_gets_the_same_previews() {
    let bench = Bench::start(Cluster::alone);
    bench.site.ok("topic create t -p 1");
    bench.site.ok("queue create q --protocol sqs");
    let an_hour_ago = peer::now_ms() - 3_600_000;
    for topic in ["t", "q"] {
        let mut bytes = peer::batch_at(&["a".to_owned(), "b".to_owned()], an_hour_ago);
        let batch = log_store::RecordBatch::take_first(&mut bytes).expect("valid").expect("whole");
        assert_eq!(bench.site.produce(topic, 0, &batch).0, 0);
    }

    let file = r#"
        [[topic]]
        name = "t"
        partitions = 1
        settings = { "retention.ms" = 30 }

        [[sqs_queue]]
        name = "q"
        attributes = { MessageRetentionPeriod = 60 }
    "#;
    let preview = toolchain::run(&mut bench.site.command("cluster apply - --dry-run"), file).stderr;
    assert!(preview.contains("topic 't': deletes 2 records"), "{preview}");
    assert!(preview.contains("group 'q': skips up to 2 records"), "{preview}");
}
