//! Dead letters in topics with `write.caching`, and the clients of a node that outlives a partition's loss.

use alluvium_formats::amqp::table::Table;
use serde_json::{Value, json};

use super::{CACHING, Nodes, SYNCED_PERIOD};
use crate::{
    amqp::client::Client,
    sqs::{Queue, bodies, redrive_to},
    support::{
        http::{each, ok},
        wait::{eventually, wait_for},
    },
};

fn cache(nodes: &Nodes, topics: &[&str]) {
    for topic in topics {
        nodes.ok(&format!("topic config set {topic} {CACHING}"));
    }
}

/// Rejects the one record of a named queue, and waits for its dead letter.
fn reject(nodes: &Nodes, queue: &str) {
    let http = &nodes.node(1).http;
    let received = ok(http, &format!("POST /v1/queues/{queue}/receive?wait=20"), Value::Null);
    let receipts = json!({"receipts": each(&received["records"], "receipt")});
    ok(http, &format!("POST /v1/queues/{queue}/reject"), receipts);
    eventually("the dead letter is written", || nodes.end(&format!("{queue}.dead")) == 2);
}

#[test]
#[ignore = ".ci/run long"]
fn a_moved_message_is_synced_even_in_a_caching_topic() {
    let mut nodes = Nodes::start(1);
    let http = nodes.node(1).http.clone();

    for queue in ["named", "by-http", "by-cli"] {
        nodes.ok(&format!("queue create {queue} --partitions 1"));
        cache(&nodes, &[if queue == "named" { "named.dead" } else { queue }]);
        nodes.write(&format!("{queue}.dead"), "first");
        nodes.write(queue, "m");
        reject(&nodes, queue);
    }
    assert_eq!(ok(&http, "POST /v1/queues/by-http/redrive", Value::Null)["sent"], 1);
    nodes.ok("queue redrive by-cli");

    let mut amqp = Client::open(&nodes.node(1).amqp);
    amqp.queue("amqp-dead", []);
    let route = [("x-dead-letter-exchange", "".into()), ("x-dead-letter-routing-key", "amqp-dead".into())];
    amqp.queue("amqp", Table::from(route));
    cache(&nodes, &["amqp-dead"]);
    nodes.write("amqp-dead", "first");
    amqp.publish(["", "amqp"], "m");
    let tag = wait_for(|| amqp.try_get("amqp", false).expect("an answer")).tag;
    amqp.reject(tag, false);
    eventually("AMQP's dead letter is written", || nodes.end("amqp-dead") == 2);

    Queue::create(&http, "sqs-dead", json!({}));
    let sqs = Queue::create(&http, "sqs", redrive_to("sqs-dead", 1));
    cache(&nodes, &["sqs-dead"]);
    nodes.write("sqs-dead", "first");
    sqs.send("m");
    sqs.hide(&sqs.poll()[0], 0).expect("a release");
    eventually("SQS's dead letter is written", || sqs.receive().is_empty() && nodes.end("sqs-dead") == 2);

    // These records show that the topics do cache.
    std::thread::sleep(SYNCED_PERIOD);
    let topics = ["named.dead", "amqp-dead", "sqs-dead", "by-http", "by-cli"];
    for topic in topics {
        nodes.write(topic, "lost");
    }
    nodes.kill_and_restart_all();
    assert_eq!(topics.map(|topic| nodes.read(topic)), ["first m", "first m", "first m", "m m", "m m"]);
}

/// Leaves each topic with one replica, on node 3, and turns on its cache.
fn cache_on_node_3(nodes: &Nodes, topics: &[&str]) {
    for topic in topics {
        nodes.ok(&format!("cluster reassign {topic} 0:3 --yes"));
        eventually("the reassignment completes", || nodes.site.assignment(topic) == [[3]]);
    }
    cache(nodes, topics);
    nodes.site.wait_until_healthy();
}

#[test]
#[ignore = ".ci/run long"]
fn the_producers_of_a_node_continue_after_their_last_batches_are_lost() {
    let mut nodes = Nodes::start(3);
    let http = nodes.node(1).http.clone();
    nodes.create("http", "");
    let sqs = Queue::create(&http, "sqs", json!({}));
    let mut amqp = Client::open(&nodes.node(1).amqp);
    amqp.queue("amqp", []);
    amqp.select_confirms().expect("confirms");
    let topics = ["http", "sqs", "amqp"];
    cache_on_node_3(&nodes, &topics);

    let mut send = |value: &str| {
        ok(&http, "POST /v1/topics/http/records", json!([{"value": value}]));
        assert_eq!(sqs.send(value).as_array().map(Vec::len), Some(1), "{value}");
        amqp.publish(["", "amqp"], value);
        assert_eq!(amqp.confirms(1).last(), Some(&true), "{value}");
    };
    send("first");
    for topic in topics {
        nodes.sync(topic);
    }
    send("lost");

    nodes.kill_and_restart(&[3]);
    assert_eq!(topics.map(|topic| nodes.end(topic)), [3, 3, 3]);
    send("next");
    send("last");
    assert_eq!(topics.map(|topic| nodes.read(topic)), ["first synced next last"; 3]);
}

#[test]
#[ignore = ".ci/run long"]
fn acknowledging_a_lost_message_spares_the_new_one_at_its_offset() {
    let mut nodes = Nodes::start(3);
    let sqs = Queue::create(&nodes.node(1).http, "sqs", json!({}));
    let mut amqp = Client::open(&nodes.node(1).amqp);
    amqp.queue("amqp", []);
    cache_on_node_3(&nodes, &["sqs", "amqp"]);

    sqs.send("first");
    sqs.delete(&sqs.poll()[0]).expect("a deletion");
    nodes.write("amqp", "first");
    wait_for(|| amqp.try_get("amqp", true).expect("an answer"));

    sqs.send("lost");
    let lost_message = sqs.poll().remove(0);
    nodes.write("amqp", "lost");
    let lost_tag = wait_for(|| amqp.try_get("amqp", false).expect("an answer")).tag;

    nodes.kill_and_restart(&[3]);
    nodes.site.wait_until_healthy();
    assert_eq!([nodes.end("sqs"), nodes.end("amqp")], [1, 1]);

    sqs.send("new");
    let new_message = sqs.poll().remove(0);
    sqs.delete(&lost_message).expect("a deletion");
    sqs.hide(&new_message, 0).expect("a release");
    let again = sqs.poll();
    assert_eq!(bodies(&again), "new");
    // A handle from after the loss still deletes a message that another consumer holds.
    sqs.delete(&new_message).expect("a deletion");
    assert_eq!(sqs.counts(), [0, 0, 0]);

    nodes.write("amqp", "new");
    let new_delivery = wait_for(|| amqp.try_get("amqp", false).expect("an answer"));
    assert_eq!(new_delivery.body, "new");
    amqp.ack(lost_tag, false).expect("an acknowledgement");
    amqp.reject(new_delivery.tag, true);
    assert_eq!(wait_for(|| amqp.try_get("amqp", true).expect("an answer")).body, "new");
}
