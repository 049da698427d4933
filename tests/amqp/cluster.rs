//! AMQP on three nodes that fail. `ALLUVIUM_CRASH_ROUNDS` sets the number of faults.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Mutex,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    thread,
    time::Duration,
};

use alluvium_formats::amqp::properties::Properties;
use rustix::process::Signal;
use serde_json::{Value, json};

use super::{
    assert_closed,
    client::{Client, DURABLE, EXCLUSIVE, Field::*, Outcome, PASSIVE},
    length::{bind_delayed, publish_delayed},
    run_ok,
};
use crate::sqs;
use crate::support::{
    broker::{LAST_RELEASE, earlier},
    cluster::{Cluster, StopMode},
    http::ok,
    nodes::{Nodes, random},
    peer,
    seed::seed,
    wait::{eventually, wait_for},
};

/// Also returns the nodes' URLs.
pub(super) fn start() -> (Nodes, Vec<String>) {
    Nodes::start("amqp")
}

/// Connects to the first node from `first` on that accepts.
pub(super) fn connect(urls: &[String], first: usize) -> Client {
    let mut urls = urls.iter().cycle().skip(first);
    wait_for(|| Client::open_as(urls.next()?, "", "", "/").ok())
}

#[test]
#[ignore = ".ci/run long"]
fn a_queue_is_replicated_although_a_kafka_client_has_created_its_topic_with_one_replica() {
    let settings = [
        "default.replication.factor=1",
        "offsets.topic.num.partitions=1",
        "amqp.listen=127.0.0.1:0",
        "http.listen=127.0.0.1:0",
    ];
    let cluster = Cluster::start(&mut || settings.map(|setting| format!("--set={setting}")).into());
    let nodes: Vec<_> = cluster.nodes.iter().flatten().collect();
    let replicas = |topic: &str| {
        let described = ok(&nodes[0].http, &format!("GET /v1/topics/{topic}"), Value::Null);
        described["partitions"][0]["replicas"].as_array().map_or(0, Vec::len)
    };

    for topic in ["amqp", "sqs-0", "sqs-1", "used", "used-amqp", "plain"] {
        wait_for(|| peer::leader(&nodes[0].bootstrap, topic, 0).ok());
        assert_eq!(replicas(topic), 1);
    }

    Client::open(&nodes[0].amqp).queue("amqp", [("x-queue-type", "quorum".into())]);
    // At least one of these nodes is not the controller.
    sqs::Queue::create(&nodes[0].http, "sqs-0", json!({}));
    sqs::Queue::create(&nodes[1].http, "sqs-1", json!({}));

    ok(&nodes[0].http, "POST /v1/topics/used-amqp/records", json!([{"value": "first"}]));
    Client::open(&nodes[0].amqp).queue("used-amqp", [("x-queue-type", "quorum".into())]);
    ok(&nodes[0].http, "POST /v1/topics/used/records", json!([{"value": "first"}]));
    ok(&nodes[0].http, "PUT /v1/queues/used", json!({}));

    eventually("the queues have three replicas", || {
        ["amqp", "sqs-0", "sqs-1", "used", "used-amqp"].map(replicas) == [3; 5]
    });
    assert_eq!(replicas("plain"), 1);
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_change_through_one_node_holds_at_once_on_the_others() {
    let (mut nodes, urls) = start();
    let mut clients = [0, 1, 2].map(|at| connect(&urls, at));
    clients[0].queue("q", []);
    for step in 0..30 {
        let key = step.to_string();
        clients[step % 3].bind("q", "amq.direct", &key, []).unwrap();
        clients[(step + 1) % 3].publish(["amq.direct", &key], &key);
        clients[(step + 1) % 3].sync().unwrap();
        assert_eq!(clients[(step + 2) % 3].drain("q"), key);
    }
    let [first, second, third] = &mut clients;
    first.consume("amq.rabbitmq.reply-to", 2).and(second.consume("q", 2)).unwrap();
    let request = Properties { reply_to: Some("amq.rabbitmq.reply-to".into()), ..Properties::default() };
    first.try_publish(["", "q"], &request, "ping").unwrap();
    let address = second.receive().properties.reply_to.expect("an address");
    second.publish(["", str::from_utf8(&address).unwrap()], "pong");
    assert_eq!(first.receive().body, "pong");
    let mut check_address = || second.declare(str::from_utf8(&address).unwrap(), PASSIVE, []);
    check_address().unwrap();
    first.call((60, 30), &[Text("amq.rabbitmq.reply-to"), Bits(0)]).unwrap();
    assert_closed(check_address(), 404, "no queue");

    third.declare("mine", EXCLUSIVE, []).and(third.declare("left", EXCLUSIVE, [])).unwrap();
    assert_closed(first.declare("mine", EXCLUSIVE, []), 405, "locked");
    let owner = nodes.cluster.nodes[2].as_ref().expect("a node");
    owner.signal(Signal::STOP);
    thread::sleep(Duration::from_secs(1));
    let during_pause = first.declare("mine", EXCLUSIVE, []);
    owner.signal(Signal::CONT);
    assert_closed(during_pause, 405, "locked");
    nodes.cluster.end(2, StopMode::Killed);
    eventually("the name is free", || connect(&urls, 0).declare("mine", EXCLUSIVE, []).is_ok());
    eventually("the other is removed", || {
        connect(&urls, 1).declare("left", PASSIVE, []).is_err_and(|it| it.0 == 404)
    });
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_held_message_is_not_delivered_again_while_the_other_nodes_restart() {
    let (mut nodes, urls) = start();
    let [mut holder, mut other] = [0, 0].map(|at| connect(&urls, at));
    let queues = ["a", "b", "c"];
    for queue in queues {
        holder.queue(queue, []);
        holder.publish(["", queue], "held");
        holder.get(queue);
        other.consume(queue, 2).unwrap();
    }
    for (at, mode) in [(1, StopMode::Stopped), (2, StopMode::Killed), (1, StopMode::Killed)] {
        nodes.restart(at, mode, Duration::from_secs(3));
        run_ok(&nodes.cluster.brokers(), "cluster health --wait", "");
    }
    holder.ack(0, true).unwrap();
    for queue in queues {
        holder.publish(["", queue], "next");
    }
    holder.close().unwrap();
    assert_eq!(queues.map(|_| other.receive().body), ["next"; 3]);
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_node_that_is_cut_off_confirms_nothing_and_closes_its_connections() {
    let (nodes, urls) = start();
    let [mut holder, mut publisher] = [0, 0].map(|at| connect(&urls, at));
    holder.queue("q", []);
    holder.declare("mine", EXCLUSIVE, []).unwrap();
    holder.publish(["", "q"], "held");
    holder.get("q");
    publisher.select_confirms().unwrap();
    nodes.isolate(0, || {
        publisher.publish(["", "q"], "unconfirmed");
        assert!(!publisher.next().is_ok_and(|it| it.id == (60, 80)));
        assert_closed(holder.next(), 320, "cannot reach the controller");
        let mut other = connect(&urls, 1);
        let again = wait_for(|| other.try_get("q", true).expect("an answer"));
        assert_eq!((&*again.body, again.flag), ("held", true));
        eventually("the exclusive queue is free", || other.declare("mine", EXCLUSIVE, []).is_ok());
    });
}

#[test]
#[ignore = ".ci/run system"]
fn nodes_of_two_versions_serve_the_same_queues() {
    let (mut nodes, urls) = start();
    let change_version = |nodes: &mut Nodes, at, program| {
        nodes.cluster.program = program;
        nodes.restart(at, StopMode::Stopped, Duration::ZERO);
        run_ok(&nodes.cluster.brokers(), "cluster health --wait", "");
    };
    for at in [0, 1] {
        change_version(&mut nodes, at, earlier(LAST_RELEASE));
    }
    let mut clients = [0, 1, 2].map(|at| connect(&urls, at));
    // Each node leads some of the queues.
    for step in 0..9 {
        let queue = step.to_string();
        clients[step / 3]
            .queue(&queue, [("x-max-length", 2.into()), ("x-overflow", "reject-publish".into())]);
        for (at, body) in ["a", "b", "c"].into_iter().enumerate() {
            clients[(step + at) % 3].publish(["", &queue], body);
            assert_eq!(clients[(step + at) % 3].count(&queue), 2.min(at as u32 + 1));
        }
        assert_eq!(clients[2 - step / 3].drain(&queue), "a b");
        bind_delayed(&mut clients[2], &queue);
        publish_delayed(&mut clients[2], &queue);
        assert_closed(clients[2].call((50, 40), &[Short(0), Text(&queue), Bits(2)]), 406, "not empty");
    }

    let declared = connect(&urls, 2).declare("bytes", DURABLE, [("x-max-length-bytes", 9.into())]);
    assert!(declared.is_ok());
}

/// Publishes `PUBLISHER-NUMBER` in windows of ten until the connection fails. Each number is used once.
fn publish(
    client: &mut Client,
    publisher: usize,
    next: &mut u64,
    confirmed: &mut Vec<String>,
    is_done: &AtomicBool,
) -> Outcome<()> {
    client.select_confirms()?;
    let (first, mut answered) = (*next, 0);
    while !is_done.load(Relaxed) {
        for _ in 0..10 {
            *next += 1;
            client.try_publish(["amq.fanout", ""], &Properties::default(), &format!("{publisher}-{next}"))?;
        }
        while first + answered < *next {
            let confirm = client.next()?;
            assert!(confirm.flag || confirm.tag == answered + 1, "{confirm:?} after {answered}");
            let is_ack = confirm.id == (60, 80);
            if is_ack {
                let stored = answered + 1..=confirm.tag;
                confirmed.extend(stored.map(|tag| format!("{publisher}-{}", first + tag)));
            }
            answered = confirm.tag;
        }
        thread::sleep(Duration::from_millis(50));
    }
    Ok(())
}

/// For each body, how often it was delivered, and how often of those as new.
type Deliveries = Mutex<BTreeMap<String, (u32, u32)>>;

fn consume(client: &mut Client, queue: &str, deliveries: &Deliveries) -> Outcome<()> {
    client.prefetch(20, false).and_then(|()| client.consume(queue, 0))?;
    loop {
        let delivery = client.next()?;
        if delivery.id == (60, 30) || delivery.body == "end" {
            return if delivery.body == "end" {
                client.ack(delivery.tag, false)
            } else {
                Err((0, "cancelled".into()))
            };
        }
        let mut deliveries = deliveries.lock().expect("the deliveries");
        let (all, new) = deliveries.entry(delivery.body).or_default();
        (*all, *new) = (*all + 1, *new + u32::from(!delivery.flag));
        client.ack(delivery.tag, false)?;
    }
}

#[test]
#[ignore = ".ci/run cluster"]
fn confirmed_messages_survive_faults_once_and_in_order() {
    let (seed, (mut nodes, urls)) = (seed(), start());
    let rounds = std::env::var("ALLUVIUM_CRASH_ROUNDS").map_or(6, |it| it.parse().expect("a number"));
    let (mut client, queues, urls) = (connect(&urls, 0), ["a", "b", "c"], &urls);
    for queue in queues {
        client.queue(queue, []);
        client.bind(queue, "amq.fanout", "", []).unwrap();
    }
    let (is_done, deliveries) = (&AtomicBool::new(false), [(); 3].map(|()| Deliveries::default()));
    let confirmed: Vec<String> = thread::scope(|scope| {
        let publishers = [0, 1, 2].map(|at| {
            scope.spawn(move || {
                let (mut next, mut confirmed) = (0, Vec::new());
                // A new connection does not keep the order of the old one's unconfirmed messages.
                while publish(&mut connect(urls, at), at, &mut next, &mut confirmed, is_done).is_err() {}
                confirmed
            })
        });
        for (at, (queue, deliveries)) in queues.into_iter().zip(&deliveries).enumerate() {
            scope.spawn(move || while consume(&mut connect(urls, at), queue, deliveries).is_err() {});
        }
        for round in 0..rounds {
            nodes.inject(random((seed, round)));
        }
        is_done.store(true, Relaxed);
        let confirmed = Vec::from_iter(publishers.into_iter().flat_map(|it| it.join().expect("a publisher")));
        let is_complete =
            |it: &Deliveries| it.lock().is_ok_and(|all| confirmed.iter().all(|body| all.contains_key(body)));
        let completed = crate::support::wait::poll(|| deliveries.iter().all(is_complete).then_some(()));
        let mut client = connect(urls, 0);
        client.publish(["amq.fanout", ""], "end");
        client.close().unwrap();
        assert!(completed.is_some(), "a confirmed message was not delivered");
        confirmed
    });
    assert!(confirmed.len() > 100, "{}", confirmed.len());
    let confirmed_set = BTreeSet::from_iter(confirmed.iter().map(String::as_str));
    for (queue, deliveries) in queues.into_iter().zip(deliveries) {
        let stored = run_ok(&nodes.cluster.brokers(), &format!("consume {queue} -o start -e -f %v\\n"), "");
        assert_eq!(
            BTreeSet::from_iter(stored.lines()).len(),
            stored.lines().count(),
            "a message is stored twice"
        );
        let mut in_order = Vec::from_iter(stored.lines().filter(|it| confirmed_set.contains(it)));
        in_order.sort_by_key(|it| &it[..1]);
        assert!(in_order == confirmed, "queue {queue} has lost or reordered a confirmed message");
        assert!(
            deliveries.into_inner().unwrap().values().all(|(_, new)| *new <= 1),
            "redelivered=false was wrong"
        );
    }
}
