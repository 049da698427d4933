//! `queue pause` and `queue resume`, with the consumers of every protocol.

use std::{
    collections::BTreeSet,
    process::{Child, Stdio},
    sync::mpsc,
    thread,
    time::{Duration, Instant},
};

use serde_json::{Value, json};

use super::{run, run_ok, start};
use crate::{
    amqp::client::{AUTO_DELETE, Client as Amqp, Field},
    grpc,
    mqtt::client::{Client as Mqtt, Connect, PUBACK, QOS_1},
    sqs,
    support::{
        broker::{Broker, client_command},
        cluster::StopMode,
        http::{each, ok, send_json},
        nodes::{Nodes, leader_of},
        wait::{DEADLINE, eventually, wait_for},
    },
};

/// How long a test watches for a delivery that must not come.
const QUIET: Duration = Duration::from_secs(1);
const SHARED: &str = "$share/g/jobs";

fn start_all_protocols() -> Broker {
    start(&["http.listen=127.0.0.1:0", "amqp.listen=127.0.0.1:0", "mqtt.listen=127.0.0.1:0"])
}

fn cli(broker: &Broker, line: &str) -> String {
    run_ok(&broker.bootstrap, line, "")
}

fn describe(base: &str, queue: &str) -> Value {
    let queue = queue.replace('$', "%24").replace('/', "%2F");
    ok(base, &format!("GET /v1/queues/{queue}"), Value::Null)
}

fn is_paused(base: &str, queue: &str) -> bool {
    !describe(base, queue)["pauses"].as_array().expect("pauses").is_empty()
}

fn append(base: &str, topic: &str, value: &str) {
    ok(base, &format!("POST /v1/topics/{topic}/records"), json!([{"key": value, "value": value}]));
}

fn receive(base: &str, queue: &str, wait_seconds: u32) -> Value {
    ok(base, &format!("POST /v1/queues/{queue}/receive?wait={wait_seconds}"), Value::Null)["records"].take()
}

/// Waits for one record, and acknowledges it.
type Consumer = Box<dyn FnMut() + Send>;

/// Each consumes the queue that has its name.
fn consumers(broker: &Broker) -> Vec<(&'static str, Consumer)> {
    let at = broker.bootstrap.clone();
    let kafka = move || drop(run_ok(&at, "consume kafka --share-group kafka -n 1 --ack", ""));

    let base = broker.http.clone();
    let http = move || {
        let record = wait_for(|| receive(&base, "http", 20).get(0).cloned());
        ok(&base, "POST /v1/queues/http/ack", json!({"receipts": [record["receipt"]]}));
    };

    let mut stream = grpc::client::Client::open(&broker.http).start("Queues/Work").expect("a call");
    stream.send(json!({"queue": "grpc", "credit": 10}));
    let grpc = move || {
        let delivery = stream.until("deliveries")[0].take();
        stream.send(json!({"verdicts": [{"receipt": delivery["receipt"], "action": "ACK"}]}));
        stream.until("settled");
    };

    let mut channel = Amqp::open(&broker.amqp);
    channel.consume("amqp", 0).expect("a consumer");
    let amqp = move || {
        let tag = channel.receive().tag;
        channel.ack(tag, false).and_then(|()| channel.sync()).expect("an acknowledgement");
    };

    let queue = sqs::Queue::at(&broker.http, "sqs");
    let sqs = move || drop(queue.delete(&wait_for(|| queue.poll().pop())).expect("a deletion"));

    let mut device = Mqtt::open(&broker.mqtt, "worker");
    device.subscribe(SHARED, 1);
    let mqtt = move || drop(device.take());

    vec![
        ("kafka", Box::new(kafka)),
        ("http", Box::new(http)),
        ("grpc", Box::new(grpc)),
        ("amqp", Box::new(amqp)),
        ("sqs", Box::new(sqs)),
        (SHARED, Box::new(mqtt)),
    ]
}

#[test]
fn waiting_consumers_of_every_protocol_get_nothing_until_the_resume() {
    let broker = start_all_protocols();
    for options in ["kafka", "http", "grpc", "amqp --protocol amqp", "sqs --protocol sqs"] {
        cli(&broker, &format!("queue create {options}"));
    }

    let (sender, deliveries) = mpsc::channel();
    let mut queues = BTreeSet::new();
    let mut threads = Vec::new();
    for (queue, mut consume) in consumers(&broker) {
        let sender = sender.clone();
        queues.insert(queue);
        threads.push(thread::spawn(move || {
            for _ in 0..2 {
                consume();
                sender.send(queue).expect("the test");
            }
        }));
    }
    let mut device = Mqtt::open(&broker.mqtt, "publisher");
    let mut publish = |value: &str| {
        for queue in &queues {
            if *queue == SHARED {
                device.publish(QOS_1, "jobs", value)
            } else {
                append(&broker.http, queue, value)
            }
        }
    };
    let served = || -> BTreeSet<_> {
        queues.iter().map(|_| deliveries.recv_timeout(DEADLINE).expect("a delivery")).collect()
    };

    publish("before");
    assert_eq!(served(), queues);

    for queue in &queues {
        cli(&broker, &format!("queue pause {queue}"));
    }
    publish("during");
    assert_eq!(deliveries.recv_timeout(QUIET).ok(), None);
    let mut channel = Amqp::open(&broker.amqp);
    assert!(channel.try_get("amqp", true).expect("an answer").is_none());
    assert_eq!(channel.count("amqp"), 1);

    assert_eq!(
        describe(&broker.http, "sqs")["pauses"],
        json!([{"topic": null, "partition": null, "until_ms": null}])
    );
    let listed = cli(&broker, "queue list");
    assert_eq!(listed.matches("until resumed").count(), queues.len(), "{listed}");
    assert!(cli(&broker, "queue describe http").contains("until resumed"));

    for queue in &queues {
        cli(&broker, &format!("queue resume {queue}"));
    }
    assert_eq!(served(), queues);
    assert!(!cli(&broker, "queue list").contains("PAUSED"));
    for thread in threads {
        thread.join().expect("a consumer");
    }
}

struct Worker(Child);

impl Drop for Worker {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_job_waits_for_the_end_of_a_pause_and_so_does_its_worker() {
    let broker = start_all_protocols();
    cli(&broker, "queue create reports --jobs");
    cli(&broker, "queue pause reports");
    cli(&broker, "job submit reports payload --id one");

    let mut command = client_command();
    command.args(["-B", &broker.bootstrap, "work", "reports", "--", "cat"]);
    let mut worker = Worker(command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("a worker"));
    thread::sleep(3 * QUIET);
    assert_eq!(describe(&broker.http, "reports")["counts"]["ready"], 1);
    assert!(worker.0.try_wait().expect("a status").is_none(), "the worker has exited");

    cli(&broker, "queue resume reports");
    assert!(cli(&broker, "job wait reports one").contains("payload"));
}

#[test]
#[ignore = ".ci/run cluster"]
fn locks_are_renewed_and_settled_and_other_partitions_are_delivered() {
    let broker = start_all_protocols();
    let base = &broker.http;
    cli(&broker, "queue create q --partitions 2");
    cli(&broker, "produce q a b -p 0");
    let held = ok(base, "POST /v1/queues/q/receive?wait=20&limit=2", Value::Null)["records"].take();

    cli(&broker, "queue pause q q:0");
    for (verb, record) in [("renew", 0), ("ack", 0), ("release", 1)] {
        ok(base, &format!("POST /v1/queues/q/{verb}"), json!({"receipts": [held[record]["receipt"]]}));
    }
    cli(&broker, "produce q c -p 1");
    assert_eq!(each(&receive(base, "q", 20), "value"), json!(["c"]));
    assert_eq!(receive(base, "q", 1), json!([]));

    let rows = cli(&broker, "queue describe q -O jsonl");
    let rows: Value = rows.lines().map(|row| serde_json::from_str::<Value>(row).expect("JSON")).collect();
    assert_eq!(each(&rows, "paused"), json!([true, false]));

    cli(&broker, "queue resume q q:0");
    let again = receive(base, "q", 20);
    assert_eq!([each(&again, "value"), each(&again, "delivery_count")], [json!(["b"]), json!([2])]);

    assert_eq!(run(&broker.bootstrap, "queue pause misspelt", "").code, Some(3));
    assert!(!run(&broker.bootstrap, "queue pause q q:2", "").success);
    assert!(!is_paused(base, "q"));
}

#[test]
#[ignore = ".ci/run long"]
fn an_mqtt_member_gives_back_what_the_broker_has_fetched_for_it() {
    let broker = start_all_protocols();
    let receive_maximum_of_one = vec![33, 0, 1];
    let mut worker =
        Mqtt::with(&broker.mqtt, &Connect { properties: receive_maximum_of_one, ..Connect::default() });
    worker.subscribe(SHARED, 1);
    let mut device = Mqtt::open(&broker.mqtt, "publisher");
    for payload in ["a", "b", "c"] {
        device.publish(QOS_1, "jobs", payload);
    }
    let first = worker.peek();
    let in_flight = || describe(&broker.http, SHARED)["counts"]["in_flight"].as_u64();
    eventually("the next message is fetched", || in_flight() > Some(1));

    let paused = run(&broker.bootstrap, &format!("queue pause {SHARED}"), "");
    assert!(
        paused.stderr.contains("last session") && paused.stderr.contains("retention"),
        "{}",
        paused.stderr
    );
    thread::sleep(QUIET);
    worker.ack(PUBACK, first.id).expect("an acknowledgement");
    eventually("it has gone back", || in_flight() == Some(0));
    worker.publish(QOS_1, "other", "a round trip");
    assert!(!worker.has_message());

    cli(&broker, &format!("queue resume {SHARED}"));
    assert_eq!(worker.payloads(2), "b c");

    cli(&broker, &format!("queue pause {SHARED}"));
    worker.unsubscribe(SHARED);
    eventually("the pause ends with the subscription", || {
        cli(&broker, &format!("group config {SHARED} -O csv")).contains("\npaused,,")
    });
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_pause_outlasts_declarations_and_idleness_and_names_what_can_still_be_lost() {
    let broker = start_all_protocols();
    let warnings = |queue: &str| run(&broker.bootstrap, &format!("queue pause {queue}"), "").stderr;
    let mut channel = Amqp::open(&broker.amqp);

    let arguments = [("x-message-ttl", 600_000.into()), ("x-max-length", 5.into())];
    channel.queue("limited", arguments.clone());
    let printed = warnings("limited");
    assert!(
        printed.contains("expire after 10m, and are dropped") && printed.contains("at most 5 messages"),
        "{printed}"
    );
    channel.queue("limited", arguments);
    let limited = describe(&broker.http, "limited");
    assert!(is_paused(&broker.http, "limited"));
    assert!(!each(&limited["settings"], "source").to_string().contains("queue"), "{limited}");

    let attributes = json!({"MessageRetentionPeriod": "345600"});
    sqs::Queue::create(&broker.http, "s", attributes.clone());
    assert!(warnings("s").contains("expire after 4d"));
    sqs::Queue::create(&broker.http, "s", attributes)
        .ok("SetQueueAttributes", json!({"Attributes": {"VisibilityTimeout": "60"}}));
    assert!(is_paused(&broker.http, "s"));

    channel.declare("temporary", AUTO_DELETE, []).expect("a queue");
    assert!(warnings("temporary").contains("last consumer leaves"));
    cli(&broker, "queue create safe");
    assert!(!warnings("safe").contains("warning"));

    channel.queue("idle", []);
    channel.queue("witness", []);
    warnings("idle");
    for queue in ["idle", "witness"] {
        cli(&broker, &format!("queue config {queue} amqp.expires.ms=500 --yes"));
    }
    let exists =
        |queue: &str| send_json(&broker.http, &format!("GET /v1/queues/{queue}"), Value::Null).0 == 200;
    eventually("a queue that is not paused expires", || !exists("witness"));
    assert!(exists("idle"));
    cli(&broker, "queue resume idle");
    eventually("it expires after the pause", || !exists("idle"));

    channel.queue("parked", []);
    channel.queue(
        "failing",
        [("x-dead-letter-exchange", "".into()), ("x-dead-letter-routing-key", "parked".into())],
    );
    warnings("parked");
    let refused = run(&broker.bootstrap, "queue redrive failing", "");
    assert!(!refused.success && refused.stderr.contains("is paused"), "{}", refused.stderr);
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_pause_ends_with_its_queue() {
    let broker = start_all_protocols();
    for topic in ["events", "amqp-adopted", "sqs-adopted"] {
        cli(&broker, &format!("topic create {topic}"));
        append(&broker.http, topic, "a");
    }
    let create = |queue: &str| match queue.split('-').next() {
        Some("amqp") => Amqp::open(&broker.amqp).queue(queue, []),
        Some("sqs") => drop(sqs::Queue::create(&broker.http, queue, json!({}))),
        Some("plain") => drop(cli(&broker, &format!("queue seek {queue} events --to start --create"))),
        _ => drop(cli(&broker, &format!("queue create {queue}"))),
    };
    let delete = |queue: &str| match queue {
        "amqp" | "amqp-adopted" => {
            let fields = [Field::Short(0), Field::Text(queue), Field::Bits(0)];
            Amqp::open(&broker.amqp).call((50, 40), &fields).expect("a deletion");
        }
        "sqs" | "sqs-adopted" => drop(sqs::Queue::at(&broker.http, queue).ok("DeleteQueue", json!({}))),
        "named-topic" => drop(cli(&broker, &format!("topic delete {queue} --yes"))),
        "plain-group" => drop(cli(&broker, &format!("group delete {queue} --yes"))),
        _ => drop(cli(&broker, &format!("queue delete {queue} --yes"))),
    };

    for queue in
        ["amqp", "amqp-adopted", "sqs", "sqs-adopted", "named", "named-topic", "plain", "plain-group"]
    {
        create(queue);
        cli(&broker, &format!("queue pause {queue}"));
        assert!(is_paused(&broker.http, queue), "{queue}");
        delete(queue);
        create(queue);
        assert!(!is_paused(&broker.http, queue), "{queue}");
    }
}

#[test]
#[ignore = ".ci/run cluster"]
fn an_export_has_no_pause_and_applying_it_ends_none() {
    let broker = start_all_protocols();
    for options in ["named", "amqp --protocol amqp", "sqs --protocol sqs"] {
        cli(&broker, &format!("queue create {options}"));
    }
    let export = cli(&broker, "cluster export");

    let queues = ["named", "amqp", "sqs"];
    for queue in queues {
        cli(&broker, &format!("queue pause {queue}"));
    }
    assert_eq!(cli(&broker, "cluster export"), export);

    let file = tempfile::NamedTempFile::with_suffix(".toml").expect("a file");
    std::fs::write(file.path(), export).expect("the export");
    cli(&broker, "queue config named share.delivery.count.limit=9");
    cli(&broker, &format!("cluster apply {} --yes", file.path().display()));
    assert_eq!(queues.map(|queue| is_paused(&broker.http, queue)), [true; 3]);
}

#[test]
#[ignore = ".ci/run timing"]
fn consumers_wait_without_work_and_wake_when_the_pause_ends() {
    let broker = start_all_protocols();
    cli(&broker, "queue create q --protocol amqp");
    let mut channels = [(); 20].map(|()| Amqp::open(&broker.amqp));
    for channel in &mut channels[1..] {
        channel.consume("q", 0).expect("a consumer");
    }
    cli(&broker, "queue pause q");
    append(&broker.http, "q", "a");
    let before = broker.cpu_time();
    thread::sleep(3 * QUIET);
    let used = broker.cpu_time() - before;
    assert!(used < Duration::from_millis(300), "{used:?}");

    let [mut channel, others @ ..] = channels;
    for other in others {
        other.close().expect("closing");
    }
    channel.consume("q", 0).expect("a consumer");
    thread::sleep(QUIET);
    cli(&broker, "queue resume q");
    let resumed = Instant::now();
    channel.receive();
    let after_resume = resumed.elapsed();

    cli(&broker, "queue pause q --for 2s");
    let paused = Instant::now();
    append(&broker.http, "q", "b");
    channel.receive();
    let pause = paused.elapsed();
    println!(
        "CPU time {used:?}; delivered {after_resume:?} after the resume, and {pause:?} into a pause of 2 s"
    );
    assert!(after_resume < Duration::from_millis(300) && (1500..2300).contains(&pause.as_millis()));
}

#[test]
#[ignore = ".ci/run long"]
fn a_pause_survives_a_leader_change_and_a_restart_of_all_nodes() {
    let (mut nodes, urls) = Nodes::start("http");
    let brokers = nodes.cluster.brokers();
    run_ok(&brokers, "queue create q", "");
    append(&urls[0], "q", "a");
    run_ok(&brokers, "queue pause q", "");
    thread::sleep(QUIET);

    // The first answer proves that a leader serves the queue.
    let assert_withheld = |base: &str| {
        let poll = || send_json(base, "POST /v1/queues/q/receive?wait=1", Value::Null);
        let (_, answer) = wait_for(|| Some(poll()).filter(|(status, _)| *status == 200));
        assert_eq!(answer["records"], json!([]));
        eventually("the record waits", || describe(base, "q")["counts"]["ready"] == 1);
    };
    for base in &urls {
        assert_withheld(base);
    }

    let leader = leader_of(&urls[0], "q");
    let survivor = &urls[(leader + 1) % 3];
    nodes.cluster.end(leader, StopMode::Killed);
    eventually("another node leads", || leader_of(survivor, "q") != leader);
    assert_withheld(survivor);

    nodes.cluster.end((leader + 1) % 3, StopMode::Killed);
    nodes.cluster.end((leader + 2) % 3, StopMode::Killed);
    let mut addresses = urls.iter().map(|url| url.trim_start_matches("http://"));
    nodes.cluster.start_all(&mut || {
        let listen = format!("--set=http.listen={}", addresses.next().expect("an address"));
        vec!["--set=offsets.topic.num.partitions=3".to_owned(), listen]
    });
    assert_withheld(survivor);

    run_ok(&nodes.cluster.brokers(), "queue resume q", "");
    let record = wait_for(|| receive(survivor, "q", 5).get(0).cloned());
    assert_eq!([&record["value"], &record["delivery_count"]], [&json!("a"), &json!(1)]);
}
