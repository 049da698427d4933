//! The exchange commands in every output format.

use super::{Broker, json::document, run_with};
use crate::amqp::{SETTINGS, client::Client};

/// Each command, and what it prints as CSV after its header.
pub(super) const COMMANDS: [(&str, &str); 2] = [
    ("exchange list", "shop,/,topic,1,0."),
    ("exchange bindings shop", "shop,/,order.#,billing,queue,billing"),
];

#[test]
fn exchange_commands_print_in_every_format() {
    let broker = Broker::ephemeral_with(&SETTINGS);
    let mut client = Client::open(&broker.amqp);
    client.queue("billing", []);
    client.exchange("shop", "topic", 0, []).and(client.bind("billing", "shop", "order.#", [])).unwrap();
    client.publish(["shop", "order.paid"], "a b c d e");
    client.sync().unwrap();
    let run = |format: &str, line: &str| run_with(&broker.bootstrap, &format!("-O {format} {line}"), "");
    assert!(
        run("jsonl", "exchange list").stdout.contains(r#""rate":0."#)
            && !run("csv", "exchange list").stdout.contains("1,0.0,")
    );
    assert!(document(&run("json", "exchange bindings"))["data"][0]["rate"].as_f64() > Some(0.0));
    assert!(
        run("csv", "exchange bindings")
            .stdout
            .starts_with("exchange,vhost,routing_key,destination,destination_type,topic,arguments\n")
    );
    for (line, row) in COMMANDS {
        for format in ["table", "wide", "json", "jsonl", "csv", "name"] {
            let ran = run(format, line);
            assert!(
                ran.code == 0 && ran.stdout.contains(if format == "csv" { row } else { "shop" }),
                "{line} as {format}: {ran:?}"
            );
        }
        assert!(line.starts_with(document(&run("json", line))["command"].as_str().expect("a name")));
    }
    assert_eq!(run("table", "exchange bindings missing").code, 3);
}
