//! What a node with a mistake does to a cluster in use.

use std::{
    fs,
    time::{Duration, Instant},
};

use rcgen::{CertificateParams, KeyPair, date_time_ymd};

use super::fleet::{Fleet, Lines, SHARED};
use crate::support::{ports::free_addresses, wait::eventually};

enum Mistake<'a> {
    /// It has only its own settings, which is no mistake but for the rack.
    NoLines,
    Lines(Lines<'a>),
    /// It has this file in place of its own of that name.
    Certificate(&'a str),
    /// The bucket's directory is not mounted.
    EmptyBucket,
}

#[derive(Clone, Copy, PartialEq)]
enum Outcome {
    Leads,
    GetsNothing,
}

use Outcome::{GetsNothing, Leads};

fn write_wrong_certificates(fleet: &Fleet) {
    fleet.generate("other-host --ca ca --host node9");
    fleet.generate("other-ca --host 127.0.0.1");

    let key = KeyPair::generate().expect("a key");
    let mut expired = CertificateParams::new(["127.0.0.1".to_owned()]).expect("parameters");
    expired.not_after = date_time_ymd(2020, 1, 1);
    let pem = key.serialize_pem() + &expired.self_signed(&key).expect("signing").pem();
    fs::create_dir(fleet.path("expired")).expect("a directory");
    fs::write(fleet.path("expired/broker.pem"), pem).expect("writing");
}

fn join(fleet: &mut Fleet, id: usize, mistake: &Mistake<'_>) {
    let usual = [SHARED, &[("broker.rack", "a")]].concat();
    match mistake {
        Mistake::NoLines => fleet.configure(id, &[]),
        Mistake::Lines(lines) => fleet.configure(id, &[&usual, *lines].concat()),
        Mistake::Certificate(_) | Mistake::EmptyBucket => fleet.configure(id, &usual),
    }
    if let Mistake::Certificate(file) = mistake {
        let (_, name) = file.split_once('/').expect("a directory");
        fs::copy(fleet.path(file), fleet.path(&format!("certs{id}/{name}"))).expect("a copy");
    }
    fleet.start(id, if matches!(mistake, Mistake::EmptyBucket) { "unmounted" } else { "" });
}

#[test]
#[ignore = ".ci/run long, not drawn"]
fn no_mistake_of_a_joining_node_loses_a_record_or_opens_access_and_health_names_each() {
    let mut fleet = Fleet::of(3);
    write_wrong_certificates(&fleet);
    fleet.run_as("admin", "user create eve", "secret").succeeds();
    let load = fleet.load();
    fleet.admin("tier flush").succeeds();

    let [closed, closed_peer] = free_addresses(2).try_into().expect("two addresses");
    let closed = format!("PLAINTEXT://{closed}");
    let other_bucket = format!("file://{}", fleet.path("other-bucket").display());
    let cases = [
        (Mistake::NoLines, Leads, "has no broker.rack"),
        (Mistake::Lines(&[("log.retention.ms", "1")]), Leads, "states log.retention.ms=1,"),
        (Mistake::Lines(&[("log.cleanup.policy", "compact")]), Leads, "states log.cleanup.policy=compact"),
        (
            Mistake::Lines(&[("allow.everyone.if.no.acl.found", "true")]),
            Leads,
            "states allow.everyone.if.no.acl.found=true",
        ),
        (Mistake::Lines(&[("super.users", "User:eve")]), Leads, "User:eve"),
        (
            Mistake::Lines(&[("remote.log.storage.url", &other_bucket)]),
            Leads,
            "states remote.log.storage.url=",
        ),
        (Mistake::EmptyBucket, GetsNothing, "other brokers can use the bucket, but it cannot"),
        (Mistake::Lines(&[("advertised.listeners", &closed)]), GetsNothing, "Connection refused"),
        (Mistake::Certificate("other-host/broker.pem"), GetsNothing, "does not name 127.0.0.1"),
        (Mistake::Certificate("other-ca/broker.pem"), GetsNothing, "does not verify"),
        (Mistake::Certificate("expired/broker.pem"), GetsNothing, "has expired"),
        (
            Mistake::Lines(&[("peer.advertise", &closed_peer)]),
            GetsNothing,
            "has never answered at its peer address",
        ),
        (
            Mistake::Certificate("other-ca/node.pem"),
            GetsNothing,
            "has failed the TLS handshake on its peer port",
        ),
    ];

    for (id, (mistake, outcome, cause)) in (4..).zip(cases) {
        let begun = Instant::now();
        join(&mut fleet, id, &mistake);
        eventually(cause, || fleet.admin("cluster health").stderr.contains(cause));
        println!("{cause}: named after {:.1?}", begun.elapsed());
        assert!(begun.elapsed() < Duration::from_secs(30), "{cause}");

        let partitions = |topic: &str| fleet.admin(&format!("topic describe {topic} -O json")).rows();
        if outcome == Leads {
            eventually("it leads", || partitions("ledger").iter().any(|row| row["leader"] == id));
            let led = partitions("ledger").into_iter().find(|row| row["leader"] == id).expect("a partition");
            fleet
                .run_as("eve", &format!("consume ledger -p {} -o start -e", led["partition"]), "")
                .fails(5, "error");
        } else {
            fleet.admin(&format!("topic create new{id} -p 8")).succeeds();
        }

        // This is time for the balancer and for retention.
        std::thread::sleep(Duration::from_secs(2));
        if outcome == GetsNothing {
            for row in partitions("ledger").into_iter().chain(partitions(&format!("new{id}"))) {
                assert!(
                    !row["replicas"].as_array().expect("replicas").contains(&id.into()),
                    "{cause}: {row}"
                );
            }
            fleet.admin(&format!("topic delete new{id} --yes")).succeeds();
        }

        if fleet.admin("cluster info -O json").rows().len() > 3 {
            fleet.admin(&format!("cluster decommission {id} --wait --yes")).succeeds();
        }
        fleet.nodes.remove(&id);
        fleet.admin("cluster health --wait").succeeds();
    }
    fleet.check(load);
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_wrong_renewal_keeps_the_old_certificates_and_forbids_a_stop() {
    let fleet = Fleet::of(3);
    write_wrong_certificates(&fleet);

    for (wrong, flaw) in [
        ("other-ca/node.pem", "does not verify"),
        ("other-host/broker.pem", "does not name"),
        ("expired/broker.pem", "has expired"),
    ] {
        let (_, name) = wrong.split_once('/').expect("a directory");
        let own = fleet.path(&format!("certs1/{name}"));
        let right = fs::read(&own).expect("a file");
        fs::copy(fleet.path(wrong), &own).expect("a copy");

        eventually(flaw, || fleet.admin("cluster health").stderr.contains(flaw));
        fleet.admin("cluster health").fails(6, "broker 1 might not return");
        fleet.admin("cluster maintenance on 1 --dry-run").fails(6, "might not return");
        fleet.admin("cluster restart").fails(6, "broker 1 is not safe to restart");
        fleet.admin("cluster config get --node 1").succeeds();

        fs::write(&own, right).expect("writing");
        fleet.admin("cluster health --wait").succeeds();
    }
}

#[test]
#[ignore = ".ci/run long"]
fn the_cas_of_the_nodes_rotate_without_a_restart_and_a_skipped_step_is_found() {
    let fleet = Fleet::of(3);
    fleet.generate("next --host 127.0.0.1");
    let read = |name: &str| fs::read_to_string(fleet.path(name)).expect("a file");
    let install = |id: usize, name: &str, text: String| {
        let reloads = || fleet.log(id).matches("reloaded certificates").count();
        let before = reloads();
        fs::write(fleet.path(&format!("certs{id}/{name}")), text).expect("writing");
        eventually("it is reloaded", || reloads() > before);
    };
    let both = || read("ca/node-ca.pem") + &read("next/node-ca.pem");

    // The other nodes do not trust the new CA yet.
    install(1, "node-ca.pem", both());
    install(1, "node.pem", read("next/node.pem"));
    eventually("it is found", || {
        fleet.admin("cluster health").stderr.contains("a new connection to broker 1 fails")
    });
    fleet.admin("cluster maintenance on 2 --dry-run").fails(6, "new connections to other brokers fail");

    for (name, text) in [("node-ca.pem", both()), ("node.pem", read("next/node.pem"))] {
        for id in [2, 3] {
            install(id, name, text.clone());
        }
    }
    for id in 1..=3 {
        install(id, "node-ca.pem", read("next/node-ca.pem"));
    }
    fleet.admin("cluster health --wait").succeeds();
    fleet.admin("cluster restart").succeeds();
}
