//! MQTT through failures and upgrades.

use std::{
    collections::HashSet,
    io::{self, Write},
    net::TcpStream,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    thread,
    time::Duration,
};

use rustix::process::Signal;
use serde_json::{Value, json};

use super::{SETTINGS, client::*, subscriptions::subscribe_all};
use crate::support::{
    broker::{LAST_RELEASE, earlier, program},
    cluster::{Cluster, StopMode},
    http::{each, ok},
    nodes::{Nodes, leader_of, random},
    seed::seed,
    wait::{eventually, wait_for},
};

/// Runs `work` on one node after another, until it succeeds.
fn roam(urls: &[String], id: &str, mut work: impl FnMut(&mut Client) -> io::Result<()>) {
    let mut attempts = 0..;
    wait_for(|| {
        let mut client = Client::try_with(
            &urls[attempts.next()? % 3],
            &Connect { id, expiry: 3600, ..Connect::default() },
        )
        .ok()?;
        client.socket.set_read_timeout(Some(Duration::from_secs(2))).and_then(|()| work(&mut client)).ok()
    });
}

/// A QoS 2 message that its publisher has not completed.
struct InFlight {
    id: u16,
    payload: String,
    is_received: bool,
}

impl InFlight {
    fn send(&self, client: &mut Client) -> io::Result<()> {
        if self.is_received {
            client.ack(PUBREL, self.id)
        } else {
            client.start_publish((QOS_2 | DUP, self.id), "t", &[], &self.payload)
        }
    }
}

#[test]
#[ignore = ".ci/run cluster"]
fn qos_2_is_exactly_once_and_in_order_through_faults() {
    const WINDOW: u16 = 16;
    let ((mut nodes, urls), seed, is_done) = (Nodes::start("mqtt"), seed(), AtomicBool::new(false));
    Client::persistent(&urls[0], "device").subscribe("t", 2);
    let publish = || {
        // The messages that are on their way, in order. Packet IDs are used again at once.
        let mut window: Vec<InFlight> = Vec::new();
        let mut count = 0;
        let mut has_ended = false;
        roam(&urls[..], "publisher", |client| {
            for message in &window {
                message.send(client)?;
            }
            loop {
                while !has_ended
                    && let Some(id) = (1..=WINDOW).find(|id| window.iter().all(|it| it.id != *id))
                {
                    has_ended = is_done.load(Relaxed);
                    let payload = if has_ended { "end".to_owned() } else { count.to_string() };
                    count += usize::from(!has_ended);
                    window.push(InFlight { id, payload, is_received: false });
                    window[window.len() - 1].send(client)?;
                }
                if window.is_empty() {
                    return Ok(());
                }

                let (kind, body) = client.next()?;
                if kind == DISCONNECT {
                    return Err(io::ErrorKind::ConnectionAborted.into());
                }
                let id = u16::from_be_bytes([body[0], body[1]]);
                let at = window.iter().position(|it| it.id == id).expect("a message in flight");
                if kind == PUBREC {
                    window[at].is_received = true;
                    window[at].send(client)?;
                } else {
                    window.remove(at);
                }
            }
        });
        count
    };
    let receive = || {
        let (mut unreleased, mut all) = (HashSet::new(), Vec::new());
        roam(&urls[..], "device", |client| {
            while all.last().is_none_or(|it| it != "end") {
                match client.next()? {
                    (PUBREL, body) => {
                        let id = u16::from_be_bytes([body[0], body[1]]);
                        unreleased.remove(&id);
                        client.ack(PUBCOMP, id)?;
                    }
                    (DISCONNECT, _) => return Err(io::ErrorKind::ConnectionAborted.into()),
                    packet => {
                        let Publish { id, payload, .. } = client.decode(packet);
                        all.extend(unreleased.insert(id).then_some(payload));
                        client.ack(PUBREC, id)?;
                    }
                }
            }
            Ok(())
        });
        all
    };
    let (count, received) = thread::scope(|scope| {
        let (publisher, device) = (scope.spawn(publish), scope.spawn(receive));
        for round in 0..4 {
            nodes.inject(random((seed, round)));
        }
        is_done.store(true, Relaxed);
        (publisher.join().unwrap(), device.join().unwrap())
    });
    assert!(count > 10, "{count}");
    assert_eq!(received, Vec::from_iter((0..count).map(|it| it.to_string()).chain(["end".to_owned()])));
}

#[test]
#[ignore = ".ci/run cluster"]
fn the_clients_of_an_isolated_node_lose_their_sessions_and_their_wills_are_published_once() {
    let (nodes, urls) = Nodes::start("mqtt");
    let mut watcher = Client::persistent(&urls[1], "watcher");
    watcher.subscribe("#", 1);
    let with_will = |id| Client::with(&urls[0], &Connect { id, will: Some((id, 0)), ..Connect::default() });
    let stranded = ["moved", "lost"].map(with_will);
    nodes.isolate(0, || {
        wait_for(|| Client::try_with(&urls[2], &Connect { id: "moved", ..Connect::default() }).ok());
        let mut wills = [(); 2].map(|()| watcher.take().payload);
        wills.sort();
        assert_eq!(wills, ["lost", "moved"]);
    });
    assert!(stranded.into_iter().all(|it| [0x89, 0x8e].contains(&it.ending())));
    Client::open(&urls[0], "lost").publish(QOS_1, "t", "end");
    assert_eq!(watcher.payloads(1), "end");
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_shared_message_that_is_acknowledged_during_a_failover_stays_finished_and_an_orphaned_group_is_deleted() {
    let (mut nodes, urls) = Nodes::start("mqtt");
    Client::open(&urls[0], "").disconnect();
    let http = |at: usize| nodes.cluster.nodes[at].as_ref().unwrap().http.clone();
    let leader = leader_of(&http(0), "mqtt");
    let other = (leader + 1) % 3;
    let (base, mut worker) = (http(other), Client::open(&urls[other], "worker"));
    worker.subscribe("$share/g/jobs", 1);
    Client::open(&urls[other], "").publish(QOS_1, "jobs", "once");
    let first = worker.peek();
    // No session mentions this group.
    ok(&base, "POST /v1/queues/%24share%2Fg%2Forphan/receive?topic=mqtt", Value::Null);
    // The lock is stored within a second.
    thread::sleep(Duration::from_secs(2));
    nodes.cluster.nodes[leader].as_ref().unwrap().signal(Signal::STOP);
    worker.ack(PUBACK, first.id).unwrap();
    nodes.cluster.end(leader, StopMode::Killed);
    // Longer than a lock.
    thread::sleep(Duration::from_secs(15));
    Client::open(&urls[other], "").publish(QOS_1, "jobs", "end");
    assert_eq!(worker.payloads(1), "end");
    let groups = || each(&ok(&base, "GET /v1/groups", Value::Null)["groups"], "name");
    eventually("the group is deleted", || groups() == json!(["$share/g/jobs"]));
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_paused_node_acts_on_nothing_that_a_client_sent_before_it_moved_and_a_slow_member_keeps_its_message() {
    let (nodes, urls) = Nodes::start("mqtt");
    let mut stale = Client::persistent(&urls[0], "device");
    let paused = nodes.cluster.nodes[0].as_ref().unwrap();
    paused.signal(Signal::STOP);
    stale.start_publish((QOS_1 | RETAIN, 1), "t", &[], "old").unwrap();
    let mut abandoned = TcpStream::connect(&urls[0][7..]).unwrap();
    abandoned.write_all(b"\x10\x12\0\x04MQTT\x04\x02\0\0\0\x06device").unwrap();
    drop(abandoned);
    let mut device = wait_for(|| {
        Client::try_with(&urls[1], &Connect { id: "device", expiry: 60, ..Connect::default() }).ok()
    });
    device.publish(QOS_1 | RETAIN, "t", "new");
    paused.signal(Signal::CONT);
    assert_eq!(stale.expect(PUBACK).ok(), None);
    device.subscribe("t", 1);
    assert_eq!(device.payloads(1), "new");

    let mut worker = Client::with(&urls[2], &Connect { properties: vec![33, 0, 1], ..Connect::default() });
    worker.subscribe("$share/g/jobs", 1);
    for payload in ["a", "b", "c", "d"] {
        device.publish(QOS_1, "jobs", payload);
    }
    let first = worker.peek();
    // Longer than a lock.
    thread::sleep(Duration::from_secs(11));
    worker.ack(PUBACK, first.id).unwrap();
    assert_eq!(worker.payloads(3), "b c d");
}

#[test]
#[ignore = ".ci/run system"]
fn nodes_of_two_versions_share_a_session_with_pages() {
    let (mut nodes, urls) = Nodes::start("mqtt");
    for version in [earlier(LAST_RELEASE), program()] {
        nodes.cluster.program = version;
        nodes.restart(0, StopMode::Stopped, Duration::ZERO);
        let connect = Connect { id: "home", expiry: 3600, ..Connect::default() };
        let mut home = wait_for(|| Client::try_with(&urls[0], &connect).ok());
        eventually("all are granted", || subscribe_all(&mut home, 0..1500) == 1500);
    }
}

#[test]
#[ignore = ".ci/run cluster"]
fn the_topics_are_replicated_whatever_the_default_factor() {
    let cluster = Cluster::start(&mut || {
        SETTINGS.into_iter().chain(["--set=default.replication.factor=1"]).map(String::from).collect()
    });
    let node = cluster.nodes[0].as_ref().unwrap();
    wait_for(|| Client::try_with(&node.mqtt, &Connect::default()).ok()).publish(QOS_1 | RETAIN, "t", "x");
    for name in ["mqtt", "mqtt.retained", "__mqtt_sessions"] {
        let topic = ok(&node.http, &format!("GET /v1/topics/{name}"), Value::Null);
        assert_eq!(topic["partitions"][0]["replicas"].as_array().map(Vec::len), Some(3), "{name}");
    }
}
