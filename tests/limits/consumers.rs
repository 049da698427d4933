//! Consumers outlast a shortage of memory.

use std::{thread, time::Duration};

use serde_json::json;

use super::SMALL_BUDGET;
use crate::{
    amqp::{self, client::Client},
    grpc,
    support::{broker::Broker, wait::eventually},
};

#[test]
#[ignore = ".ci/run long"]
fn consumers_wait_until_their_user_has_memory_again() {
    let broker = Broker::ephemeral_with(&[amqp::SETTINGS, SMALL_BUDGET].concat());
    let mut consumer = Client::open(&broker.amqp);
    consumer.queue("mail", []);
    consumer.consume("mail", 0).unwrap();
    let workers = grpc::client::Client::open(&broker.http);
    workers.call("Topics/Produce", grpc::produce("work", "first")).unwrap();
    let mut worker = workers.start("Queues/Work").unwrap();
    worker.send(json!({"queue": "work", "credit": 1}));
    let first = worker.until("deliveries")[0].clone();
    worker.send(json!({"verdicts": [{"receipt": first["receipt"], "action": "ACK"}], "credit": 1}));
    worker.until("settled");

    // Open transactions hold their messages' memory. A receive needs a megabyte more than they leave.
    let mut publishers = [(); 7].map(|()| Client::open(&broker.amqp));
    for publisher in &mut publishers {
        publisher.call((90, 10), &[]).unwrap();
        for _ in 0..3 {
            publisher.publish(["", "mail"], &"x".repeat(490_000));
        }
        publisher.sync().unwrap();
    }
    eventually("they take their user's share", || broker.budgeted_bytes() > 19 << 19);
    consumer.publish(["", "mail"], "hello");
    // Longer than a consumer waits for an unavailable queue.
    thread::sleep(Duration::from_secs(20));
    assert!(broker.metric(r#"alluvium_memory_rejections_total{pool="requests"}"#) > 10);
    drop(publishers);

    assert_eq!(consumer.receive().body, "hello");
    workers.call("Topics/Produce", grpc::produce("work", "second")).unwrap();
    assert_eq!(worker.until("deliveries")[0]["record"]["value"], grpc::bytes("second"));
}
