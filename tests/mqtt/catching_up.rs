//! Sessions that are behind, and share scans of the log or skip by the key index.

use std::{ops::Range, thread};

use alluvium_formats::mqtt::matches;
use serde_json::{Value, json};

use super::{client::*, start};
use crate::support::{broker::Broker, http::ok};

fn topic_of(number: usize) -> String {
    format!("{}/{}", ["a", "b", "$c"][number % 3], number % 20)
}

/// Each message has its number as its payload, padded to `width`.
fn append(broker: &Broker, numbers: Range<usize>, width: usize) {
    let record = |number| json!({"key": topic_of(number), "value": format!("{number:width$}")});
    ok(&broker.http, "POST /v1/topics/mqtt/records", numbers.map(record).collect::<Value>());
}

fn go_offline(broker: &Broker, id: &str, filters: &[String]) {
    let mut client = Client::persistent(&broker.mqtt, id);
    for filter in filters {
        assert_eq!(client.subscribe(filter, 1), 1);
    }
    client.disconnect();
}

#[test]
fn sessions_that_resume_together_each_get_their_own_messages_once_and_in_order() {
    const STEP: usize = 100;
    let (broker, mut publisher) = start(&[]);
    let mut sessions: Vec<Vec<String>> = vec![
        vec!["#".into()],
        vec!["a/+".into(), "+/3".into(), "a/3".into()],
        (0..300).map(|it| format!("b/{it}")).collect(),
        vec!["$c/#".into()],
        vec!["none/#".into()],
    ];
    sessions.extend((0..12).map(|it| vec![topic_of(it)]));
    // Each has another position, and the first ones need several passes.
    for (at, filters) in sessions.iter_mut().enumerate() {
        filters.push("end".into());
        go_offline(&broker, &at.to_string(), filters);
        append(&broker, at * STEP..(at + 1) * STEP, 2000);
    }
    publisher.publish(QOS_1, "end", "end");

    let count = sessions.len() * STEP;
    thread::scope(|scope| {
        for (at, filters) in sessions.iter().enumerate() {
            let url = &broker.mqtt;
            scope.spawn(move || {
                let mut client = Client::persistent(url, &at.to_string());
                for number in at * STEP..count {
                    let topic = topic_of(number);
                    if filters.iter().any(|filter| matches(filter, &topic)) {
                        assert_eq!(client.take().payload.trim(), number.to_string(), "session {at}");
                    }
                }
                assert_eq!(client.payloads(1), "end", "session {at}");
            });
        }
    });
}

#[test]
fn a_session_without_wildcards_gets_its_messages_between_long_runs_of_others() {
    let (broker, mut publisher) = start(&[]);
    go_offline(&broker, "device", &["x".into(), "y".into()]);
    for (topic, payload) in [("y", "1"), ("x", "2"), ("y", "3")] {
        // More than a query scans before it asks the key index.
        for _ in 0..3 {
            append(&broker, 0..16, 50_000);
        }
        publisher.publish(QOS_1, topic, payload);
        publisher.publish(QOS_1, "x", "next");
    }
    for _ in 0..3 {
        append(&broker, 0..16, 50_000);
    }

    let mut device = Client::persistent(&broker.mqtt, "device");
    publisher.publish(QOS_1, "x", "live");
    assert_eq!(device.payloads(7), "1 next 2 next 3 next live");
}
