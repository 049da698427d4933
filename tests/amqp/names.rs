//! The `queue` commands accept and show the names that AMQP clients use.

use std::process::Command;

use serde_json::Value;

use super::{client::Client, dead_letters_to, run_ok, start};
use crate::support::{
    broker::{Broker, program},
    toolchain::{self, Printed},
    wait::eventually,
};

fn run(broker: &Broker, line: &str) -> Printed {
    let mut command = Command::new(program());
    toolchain::run(command.args(["-B", &broker.bootstrap, "--timeout", "60s"]).args(line.split(' ')), "")
}

fn in_prod(broker: &Broker) -> Client {
    Client::open_as(&broker.amqp, "guest", "guest", "/prod").expect("a connection")
}

fn publish(client: &mut Client, queue: &str, body: &str) {
    let before = client.count(queue);
    client.publish(["", queue], body);
    eventually("the message is stored", || client.count(queue) == before + 1);
}

#[test]
fn commands_accept_and_show_amqp_names() {
    let broker = start();
    let cli = |line: &str| run_ok(&broker.bootstrap, line, "");
    let mut root = Client::open(&broker.amqp);
    let mut prod = in_prod(&broker);
    root.queue("mail:send", []);
    prod.queue("billing", []);
    publish(&mut root, "mail:send", "a");
    publish(&mut prod, "billing", "b");

    let table = cli("queue list");
    let has_row = |start: [&str; 2]| table.lines().any(|line| line.split_whitespace().take(2).eq(start));
    assert!(has_row(["mail:send", "/"]) && has_row(["billing", "/prod"]), "{table}");

    let stored = cli("queue list --vhost /prod -O name").trim().to_owned();
    assert!(stored.starts_with("-prod.billing-") && !stored.contains('\n'), "{stored}");
    let csv = cli("queue list --vhost /prod -O csv");
    let header = "group,topic,state,ready,in-flight,delayed,dead-lettered,oldest-ms";
    assert!(csv.starts_with(&format!("{header}\n{stored},{stored},")), "{csv}");
    let row: Value = serde_json::from_str(&cli("queue list --vhost /prod -O jsonl")).expect("JSON");
    assert_eq!([&row["group"], &row["amqp_name"], &row["vhost"]], [stored.as_str(), "billing", "/prod"]);

    for name in ["billing --vhost /prod".to_owned(), stored.clone(), format!("{stored} --vhost /prod")] {
        let described = cli(&format!("queue describe -Owide {name}"));
        assert!(described.contains("AMQP-NAME") && described.contains(&stored), "{described}");
    }

    assert_eq!(cli("queue purge mail:send --yes -O csv").lines().count(), 2);
    assert_eq!([root.count("mail:send"), prod.count("billing")], [0, 1]);
    cli("queue delete billing --vhost /prod --yes");
    assert_eq!(cli("queue list --vhost /prod -O name"), "");
}

#[test]
#[ignore = ".ci/run cluster"]
fn every_command_finds_a_queue_in_a_virtual_host() {
    let broker = start();
    let cli = |line: &str| run_ok(&broker.bootstrap, line, "");
    let mut prod = in_prod(&broker);

    let parked = cli("queue create mail:parked --vhost /prod -O name").trim().to_owned();
    assert_eq!(prod.count("mail:parked"), 0);
    prod.queue("mail:send", dead_letters_to("mail:parked", &[]));
    cli("queue create mail:send --vhost /prod --attempts 7");
    cli("queue config mail:send --vhost /prod amqp.max.length=9 --yes");
    let described = cli("queue describe mail:send --vhost /prod");
    for expected in [["share.delivery.count.limit", "7"], ["amqp.max.length", "9"]] {
        assert!(described.lines().any(|line| line.split_whitespace().take(2).eq(expected)), "{described}");
    }

    publish(&mut prod, "mail:send", "a");
    for holder in ["mail:parked", &parked] {
        let tag = prod.get("mail:send").tag;
        prod.reject(tag, false);
        eventually("it is dead-lettered", || prod.count("mail:parked") == 1);
        let table = cli(&format!("queue redrive mail:send --vhost /prod --from-queue {holder}"));
        assert!(table.contains(holder), "{table}");
        eventually("it is back", || prod.count("mail:send") == 1);
    }

    assert_eq!(prod.drain("mail:send"), "a");
    cli("queue seek mail:send --vhost /prod --to -1 --yes");
    eventually("it is ready again", || prod.count("mail:send") == 1);
    for line in
        ["queue purge mail:send mail:send --vhost /prod --yes", "queue redrive mail:parked --vhost /prod"]
    {
        let messages = run(&broker, line).stderr;
        assert!(messages.contains("group 'mail:") && !messages.contains("'-prod."), "{messages}");
    }
    assert_eq!(prod.count("mail:send"), 0);
    cli("queue routes mail:send --vhost /prod");
    cli(&format!("queue take-over {parked} --yes"));

    cli("queue create a:b --protocol amqp");
    assert_eq!(Client::open(&broker.amqp).count("a:b"), 0);
    assert_eq!(cli("queue list -O name").lines().count(), 3);
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_name_never_leads_to_another_queue() {
    let broker = start();
    let cli = |line: &str| run_ok(&broker.bootstrap, line, "");
    let mut root = Client::open(&broker.amqp);
    in_prod(&broker).queue("billing", []);

    for line in ["queue delete billing --yes", "queue delete billing --vhost /test --yes"] {
        let refused = run(&broker, line);
        assert!(refused.code == Some(3) && refused.stderr.contains("--vhost /prod"), "{}", refused.stderr);
    }
    assert_eq!(run(&broker, "queue describe --vhots").code, Some(2));

    let created = run(&broker, "queue create billing --attempts 3").stderr;
    assert!(
        created.starts_with("warning: created a separate queue") && created.contains("--vhost /prod"),
        "{created}"
    );
    let changed = run(&broker, "queue create billing --attempts 4").stderr;
    assert!(!changed.contains("separate"), "{changed}");

    // A share group keeps its name when an AMQP queue gets the same one.
    cli("topic create mails");
    cli("queue seek mail:send mails --to start --create");
    root.queue("mail:send", []);
    let plain = run(&broker, "queue describe mail:send -O name");
    assert!(plain.stdout == "mails\n" && plain.stderr.contains("--vhost /"), "{}", plain.stderr);
    assert!(cli("queue describe mail:send --vhost / -O name").starts_with("mail-send-"));
}

#[test]
#[ignore = ".ci/run cluster"]
fn commands_for_topics_and_groups_accept_a_stored_name() {
    let broker = start();
    let cli = |line: &str| run_ok(&broker.bootstrap, line, "");
    let mut prod = in_prod(&broker);
    prod.queue("billing", []);
    publish(&mut prod, "billing", "a");
    let stored = cli("queue list -O name").trim().to_owned();

    cli("topic create copied --partitions 1");
    cli(&format!("topic copy {stored} copied"));
    cli(&format!("produce {stored} b"));
    assert_eq!(cli(&format!("search {stored} --text b -f %v --reverse -n 1")), "b");
    assert_eq!(cli(&format!("consume {stored} -o start -e -f %v")), "ab");
    for command in ["topic describe", "topic offsets", "topic config get", "group config"] {
        cli(&format!("{command} {stored}"));
    }

    let acl = run(&broker, &format!("acl create User:ann read {stored}"));
    assert!(acl.code == Some(2) && acl.stderr.contains("and then '--'"), "{}", acl.stderr);

    for (line, complaint) in [
        (format!("search {stored} --frist"), "'--frist'"),
        (format!("queue describe copied {stored}"), &stored),
    ] {
        let refused = run(&broker, &line);
        assert!(refused.code == Some(2) && refused.stderr.contains(complaint), "{}", refused.stderr);
    }
}

#[test]
#[ignore = ".ci/run cluster"]
fn pauses_are_shown_under_the_given_name_and_only_once() {
    let broker = start();
    let cli = |line: &str| run_ok(&broker.bootstrap, line, "");
    let words = |line: &str| cli(line).split_whitespace().collect::<Vec<_>>().join(" ");
    Client::open(&broker.amqp).queue("mail:send", []);
    let stored = cli("queue list -O name").trim().to_owned();

    let partly = words("queue pause mail:send mail:send:0");
    assert_eq!(partly, "QUEUE TOPIC PAUSED mail:send mail:send partition 0 until resumed");
    assert_eq!(cli("queue pause mail:send --for 1h").matches("until").count(), 2);
    assert!(words("queue list").ends_with("Z, partition 0 until resumed"));
    assert!(!cli("queue describe mail:send").contains("until 2"));

    assert_eq!(words("queue pause mail:send"), "QUEUE PAUSED mail:send until resumed");
    let listed = cli("queue list");
    assert!(listed.contains("until resumed") && listed.matches("until").count() == 1, "{listed}");
    assert!(cli("queue list -O csv").lines().all(|line| line.split(',').count() == 8));
    let csv = cli("queue pause mail:send -O csv");
    assert!(csv.starts_with(&format!("queue,paused,until\n{stored},*,\n")), "{csv}");

    let resumed = run(&broker, "queue resume mail:send");
    assert_eq!([resumed.stdout, resumed.stderr], ["", "note: queue 'mail:send' is resumed\n"]);
    let again: Value = serde_json::from_str(&cli("queue resume mail:send -O json")).expect("JSON");
    assert_eq!(again["data"], Value::Array(Vec::new()));
}
