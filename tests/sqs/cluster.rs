//! SQS through failures.

use std::{
    collections::BTreeMap,
    sync::{
        Mutex,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    thread,
    time::Duration,
};

use serde_json::json;

use super::{Queue, SETTINGS, bodies, redrive_to};
use crate::support::{
    broker::Broker,
    nodes::{Nodes, random},
    seed::seed,
    wait::{eventually, wait_for},
};

#[test]
fn a_restarted_leader_keeps_visibility_timeouts_and_moves_dead_letters_without_a_client() {
    let data = tempfile::tempdir().expect("a directory");
    let mut broker = Broker::on(data.path(), &SETTINGS);
    Queue::create(&broker.http, "dead", json!({}));
    let queue = Queue::create(&broker.http, "q", redrive_to("dead", 1));
    queue.send("held failed");
    let received = queue.receive();
    queue.hide(&received[1], 1).unwrap();
    broker.kill();
    let broker = Broker::on(data.path(), &SETTINGS);
    assert_eq!(bodies(&Queue::at(&broker.http, "dead").poll()), "failed");
    let queue = Queue::at(&broker.http, "q");
    queue.hide(&received[0], 60).and_then(|_| queue.delete(&received[0])).unwrap();
    assert_eq!(queue.counts(), [0, 0, 0]);
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_fifo_queue_keeps_the_order_of_its_groups_through_faults() {
    let ((mut nodes, bases), seed, is_done) = (Nodes::start("http"), seed(), AtomicBool::new(false));
    let queue = Queue::create(&bases[0], "q.fifo", json!({"VisibilityTimeout": "3"}));
    // For each group, the first message that has not been received, and the first whose delete has not succeeded.
    let progress = Mutex::new(BTreeMap::<String, (u64, u64)>::new());
    let produce = |group: &str| {
        let mut attempts = 0..;
        let send = |number: &u64| {
            let request = json!({"MessageBody": format!("{group} {number}"), "MessageGroupId": group});
            wait_for(|| {
                Queue::at(&bases[attempts.next()? % 3], "q.fifo").call("SendMessage", request.clone()).ok()
            });
            thread::sleep(Duration::from_millis(20));
        };
        (0..).take_while(|_| !is_done.load(Relaxed)).inspect(send).count() as u64
    };
    let consume = |base: &str| {
        let queue = Queue::at(base, "q.fifo");
        let deleted_before = progress.lock().unwrap().clone();
        let Ok(received) =
            queue.call("ReceiveMessage", json!({"MaxNumberOfMessages": 5, "WaitTimeSeconds": 1}))
        else {
            return thread::sleep(Duration::from_millis(50));
        };
        for message in received["Messages"].as_array().into_iter().flatten() {
            let (group, number) = message["Body"].as_str().unwrap().split_once(' ').unwrap();
            let (number, mut known) = (number.parse::<u64>().unwrap(), progress.lock().unwrap());
            let next = &mut known.entry(group.to_owned()).or_default().0;
            assert!(number <= *next, "{group} {number} came before {next}");
            assert!(
                number >= deleted_before.get(group).map_or(0, |it| it.1),
                "{group} {number} came after its delete"
            );
            *next = (number + 1).max(*next);
            drop(known);
            if queue.delete(message).is_err() {
                break;
            }
            progress.lock().unwrap().entry(group.to_owned()).and_modify(|it| it.1 = it.1.max(number + 1));
        }
    };
    let sent = thread::scope(|scope| {
        let producers = ["a", "b", "c"].map(|group| (group, scope.spawn(move || produce(group))));
        for base in &bases {
            scope.spawn(|| {
                while !is_done.load(Relaxed) {
                    consume(base)
                }
            });
        }
        for round in 0..3 {
            nodes.inject(random((seed, round)));
        }
        is_done.store(true, Relaxed);
        producers.map(|(group, producer)| (group, producer.join().unwrap()))
    });
    eventually("the queue is empty", || {
        consume(&bases[0]);
        queue.counts() == [0, 0, 0]
    });
    for (group, count) in sent {
        assert!(count > 5 && progress.lock().unwrap()[group].0 == count, "{group} {count}: {progress:?}");
    }
}
