//! `group pause`, `group resume` and `group seek --live`, with the CLI's own consumer. `tests/clients` has other clients.

use rustix::process::Signal;
use serde_json::{Value, json};

use super::{Broker, CliOutput, Running, history::commit, rows, run_with};
use crate::support::{
    http::{ok, send_json},
    wait::eventually,
};

/// A broker with the topic `orders`, of two partitions.
struct Shop {
    broker: Broker,
}

impl Shop {
    fn open() -> Self {
        let settings = ["--set=group.initial.rebalance.delay.ms=0", "--set=offsets.topic.num.partitions=1"];
        let shop = Self { broker: Broker::ephemeral_with(&settings) };
        shop.ok("topic create orders --partitions 2");
        shop
    }

    fn run(&self, line: &str) -> CliOutput {
        run_with(&self.broker.bootstrap, line, "")
    }

    #[track_caller]
    fn ok(&self, line: &str) -> CliOutput {
        let ran = self.run(line);
        assert_eq!(ran.code, 0, "{line}: {ran:?}");
        ran
    }

    #[track_caller]
    fn fails(&self, line: &str, code: i32, reason: &str) {
        let ran = self.run(line);
        assert!(ran.code == code && ran.stderr.contains(reason), "{line}: {ran:?}");
    }

    fn produce(&self, partition: i32, values: &[&str]) {
        let lines: Vec<String> =
            values.iter().map(|value| json!({"value": value, "partition": partition}).to_string()).collect();
        assert_eq!(run_with(&self.broker.bootstrap, "produce orders --jsonl", &lines.join("\n")).code, 0);
    }

    /// Starts a member of `billing`, and waits until it has committed the two records that each partition gets.
    fn start_billing(&self) -> Running {
        self.produce(0, &["a0", "a1"]);
        self.produce(1, &["b0", "b1"]);
        let mut member =
            Running::start(&self.broker.bootstrap, r"consume orders -g billing -o start -f %v\n");
        assert_eq!(sorted_lines(&mut member, 4), ["a0", "a1", "b0", "b1"]);
        eventually("the commit", || self.run("group export billing").stdout == "orders 0 2\norders 1 2\n");
        member
    }

    fn pauses(&self) -> Value {
        ok(&self.broker.http, "GET /v1/groups/billing/pause", Value::Null)["pauses"].take()
    }

    #[track_caller]
    fn paused_after(&self, line: &str) -> Vec<Value> {
        rows(&self.ok(&format!("{line} -O json"))).iter().map(|row| row["paused"].clone()).collect()
    }
}

fn sorted_lines(member: &mut Running, count: usize) -> Vec<String> {
    let mut lines: Vec<String> = (0..count).map(|_| member.line()).collect();
    lines.sort();
    lines
}

#[test]
fn a_running_group_replays_from_where_it_is_told() {
    let shop = Shop::open();
    let mut member = shop.start_billing();

    shop.fails("group seek billing --to start", 1, "add --live");
    let moved = rows(&shop.ok("group seek billing --to -1 --topics orders:1 --live -O json"));
    assert_eq!(
        moved,
        [json!({"topic": "orders", "partition": 1, "now": 2, "then": 1, "replayed": 1, "skipped": 0})]
    );
    assert_eq!(member.line(), "b1");
    assert_eq!(shop.pauses(), json!([]));

    member.interrupt();
    member.end();
    assert_eq!(shop.ok("group export billing").stdout, "orders 0 2\norders 1 2\n");
}

#[test]
fn a_skip_and_an_undo_do_only_what_their_preview_has_shown() {
    let shop = Shop::open();
    shop.produce(0, &["a0", "a1", "a2"]);
    commit(&shop.broker.bootstrap, "billing", "orders", &[0]);
    let post =
        |path: &str, body| send_json(&shop.broker.http, &format!("POST /v1/groups/billing/{path}"), body);
    let skip = json!({"topic": "orders", "partition": 0, "by": 1});

    let (_, stale) = post("seek/preview", skip.clone());
    assert_eq!(stale["partitions"][0]["next"]["value"], "a0", "{stale}");
    commit(&shop.broker.bootstrap, "billing", "orders", &[1]);
    let (status, refusal) = post("seek", stale["request"].clone());
    assert!(status == 400 && refusal.to_string().contains("has read on in orders-0"), "{refusal}");

    let (_, fresh) = post("seek/preview", skip);
    assert_eq!(post("seek", fresh["request"].clone()).0, 200);
    assert_eq!(post("seek", fresh["request"].clone()).0, 400, "a repeated request skips no second record");
    assert_eq!(shop.ok("group export billing").stdout, "orders 0 2\n");

    // An undo that was shown as the end of a replay does not begin another.
    shop.ok("group seek billing --to start");
    assert_eq!(post("seek", json!({"undo": true})).0, 400);
    let (_, undo) = post("seek/preview", json!({"undo": true}));
    assert_eq!(undo["outcome"], "skips 2 records");
    commit(&shop.broker.bootstrap, "billing", "orders", &[3]);
    assert_eq!(post("seek", undo["request"].clone()).0, 200);
    assert_eq!(shop.ok("group export billing").stdout, "orders 0 3\n");
}

#[test]
#[ignore = ".ci/run long"]
fn a_rest_proxy_consumer_follows_a_live_seek() {
    let shop = Shop::open();
    shop.produce(0, &["1", "2"]);
    let call = |line: &str, body| ok(&shop.broker.http, line, body);
    call(
        "POST /consumers/billing",
        json!({"name": "one", "format": "json", "auto.offset.reset": "earliest"}),
    );
    call("POST /consumers/billing/instances/one/subscription", json!({"topics": ["orders"]}));
    let read_until_committed = || {
        let mut offsets = Vec::new();
        eventually("records", || {
            let records = call("GET /consumers/billing/instances/one/records?timeout=200", Value::Null);
            offsets
                .extend(records.as_array().expect("records").iter().map(|record| record["offset"].clone()));
            !offsets.is_empty()
        });
        call("POST /consumers/billing/instances/one/offsets", Value::Null);
        assert!(shop.ok("group export billing").stdout.starts_with("orders 0 2\n"));
        offsets
    };

    assert_eq!(read_until_committed(), [0, 1]);
    shop.ok("group seek billing --to -1 --live");
    assert_eq!(read_until_committed(), [1]);
}

#[test]
#[ignore = ".ci/run long"]
fn a_paused_partition_is_skipped_and_resumed() {
    let shop = Shop::open();
    let mut member = shop.start_billing();

    assert_eq!(shop.paused_after("group pause billing orders:0"), ["orders:0"]);
    shop.produce(0, &["poison", "a3"]);
    shop.produce(1, &["b2"]);
    assert_eq!(member.line(), "b2");
    assert_eq!(shop.broker.metric("alluvium_consumer_group_paused_partitions{group=\"billing\"}"), 1);
    assert!(!shop.ok("cluster export").stdout.contains("paused"));

    shop.fails("group seek billing --to +1", 1, "add --live");
    let skipped = shop.ok("group seek billing --to +1 --topics orders:0");
    assert!(skipped.stderr.contains("stays paused"), "{skipped:?}");
    assert!(shop.paused_after("group resume billing").is_empty());
    assert_eq!(member.line(), "a3");
}

/// Without offsets, a consumer with `auto.offset.reset=latest` would skip what is written during the pause.
#[test]
#[ignore = ".ci/run long"]
fn a_pause_first_stores_the_offsets_that_a_group_lacks() {
    let shop = Shop::open();
    shop.produce(1, &["old"]);
    let call = |line: &str, body| ok(&shop.broker.http, line, body);
    let settings = json!({"name": "one", "auto.offset.reset": "latest", "auto.commit.enable": "false"});
    call("POST /consumers/billing", settings);
    call("POST /consumers/billing/instances/one/subscription", json!({"topics": ["orders"]}));
    let poll = || call("GET /consumers/billing/instances/one/records?timeout=200", Value::Null);
    assert_eq!(poll(), json!([]));

    shop.fails("group pause billing", 2, "no committed offset in orders:1, so a pause");
    assert_eq!(shop.pauses(), json!([]));

    // A choice that can skip records says so, and a preview tells that one is needed.
    let preview = shop.run("group seek billing --topics orders:0 --to 0 --live --dry-run");
    assert!(
        preview.stderr.contains("orders-1: until it has, a live seek needs --uncommitted"),
        "{preview:?}"
    );
    shop.fails(
        "group seek billing --topics orders:1 --to +1 --live --uncommitted end -y",
        2,
        "to count from",
    );
    let paused = shop.run("group pause billing --uncommitted end");
    assert!(
        paused.code == 0 && paused.stderr.contains("orders-1: it skips what it has not read"),
        "{paused:?}"
    );
    shop.produce(0, &["first"]);
    shop.produce(1, &["new"]);
    shop.ok("group resume billing");

    let mut read = Vec::new();
    eventually("both new records", || {
        for record in poll().as_array().expect("records") {
            read.push(format!("{}:{}", record["partition"], record["offset"]));
        }
        read.len() >= 2
    });
    read.sort();
    assert_eq!(read, ["0:0", "1:1"]);
}

#[test]
#[ignore = ".ci/run cluster"]
fn the_seek_of_a_stopped_group_recalls_its_pause() {
    let shop = Shop::open();
    shop.produce(0, &["a0"]);
    shop.ok("group seek billing --topics orders --to end --create");
    shop.ok("group pause billing");

    let moved = shop.run("group seek billing --to start");
    assert!(moved.code == 0 && moved.stderr.contains("stays paused"), "{moved:?}");
}

#[test]
fn a_seek_that_may_only_go_back_skips_nothing() {
    let shop = Shop::open();
    shop.produce(0, &["a0", "a1", "a2"]);
    shop.produce(1, &["b0", "b1", "b2"]);
    shop.ok("group seek billing --topics orders:0 --to 3 --create");
    shop.ok("group seek billing --topics orders:1 --to 1");

    shop.ok("group seek billing --to 2 --back-only");
    assert_eq!(shop.ok("group export billing").stdout, "orders 0 2\norders 1 1\n");
}

#[test]
fn pauses_add_up_and_mistakes_are_named() {
    let shop = Shop::open();
    shop.ok("topic create refunds --partitions 1");
    shop.ok("group seek billing --topics orders,refunds --to start --create");

    shop.fails("group pause biling", 3, "there is no group 'biling'");
    shop.fails("group resume biling", 3, "there is no group 'biling'");
    shop.fails("group pause billing order", 3, "no such topic");
    shop.fails("group pause billing orders:2", 3, "there is no partition 2");
    shop.fails("group pause billing orders:x", 2, "not a partition number");
    assert!(shop.run("group config billing paused=orders@soon").stderr.contains("'soon' is not a time"));
    assert!(shop.ok("group resume billing").stderr.contains("nothing to resume"));

    assert!(shop.ok("group pause billing").stderr.contains("has no members"));
    assert_eq!(shop.paused_after("group resume billing orders:0"), ["orders:1", "refunds"]);
    shop.fails("group pause billing refunds --for 1h", 2, "already paused in refunds until it is resumed");
    let timed = json!({"partitions": ["refunds"], "duration_ms": 60_000});
    assert_eq!(send_json(&shop.broker.http, "POST /v1/groups/billing/pause", timed).0, 400);

    shop.ok("topic create other");
    assert!(shop.ok("group pause billing other").stderr.contains("does not read topic 'other'"));
    shop.ok("topic delete other --yes");
    assert!(!shop.pauses().to_string().contains("other"), "a pause ends with its topic");

    // A live seek ends only its own pause.
    assert!(shop.ok("group seek billing --to end --live").stderr.contains("stays paused"));
    assert_eq!(shop.paused_after("group resume billing refunds"), ["orders:1"]);
}

#[test]
#[ignore = ".ci/run long"]
fn a_pause_ends_by_itself_and_over_http_a_seek_is_one_request() {
    let shop = Shop::open();
    let mut member = shop.start_billing();
    let seek = |body| send_json(&shop.broker.http, "POST /v1/groups/billing/seek", body);

    assert_eq!(seek(json!({"topic": "orders", "by": -2})).0, 409);
    assert_eq!(seek(json!({"topic": "orders", "by": -2, "to": "start", "live": true})).0, 400);
    assert_eq!(seek(json!({"topic": "orders", "partition": 0, "by": -1, "live": true})).0, 200);
    assert_eq!(member.line(), "a1");

    ok(&shop.broker.http, "POST /v1/groups/billing/pause", json!({"duration_ms": 5000}));
    eventually("the partitions are taken, or the pause is over", || {
        let status = ok(&shop.broker.http, "GET /v1/groups/billing/pause", Value::Null);
        status["released"] == true || status["pauses"] == json!([])
    });
    shop.produce(1, &["b2"]);
    assert_eq!(member.line(), "b2");
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_seek_that_gives_up_moves_nothing_and_leaves_no_pause() {
    let shop = Shop::open();
    let member = shop.start_billing();
    member.signal(Signal::STOP);

    shop.fails(
        "group seek billing --to start --live --max-wait 1s",
        1,
        "waiting for 1 member: alluvium-cli at",
    );
    assert_eq!(shop.pauses(), json!([]));

    let seek = Running::start(&shop.broker.bootstrap, "group seek billing --to start --live");
    eventually("the pause", || shop.pauses() != json!([]));
    seek.interrupt();
    assert_eq!(seek.end().code, 130);
    assert_eq!(shop.pauses(), json!([]));
    assert_eq!(shop.ok("group export billing").stdout, "orders 0 2\norders 1 2\n");
}
