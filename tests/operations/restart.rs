//! `alluvium cluster restart`.

use std::{
    fs,
    os::unix::fs::{PermissionsExt, symlink},
};

use super::{
    fleet::{Fleet, SHARED},
    run,
};
use crate::support::{
    broker::{Broker, program},
    ports::free_addresses,
    wait::eventually,
};

#[test]
#[ignore = ".ci/run timing"]
fn six_secured_nodes_restart_under_load_without_a_client_error() {
    let mut fleet = Fleet::of(6);
    let load = fleet.load();
    fleet.run_as("admin", "user create eve", "secret").succeeds();
    fleet.run_as("eve", "cluster restart", "").fails(5, "error");

    // The new binary is a script here, which marks that it has run.
    fs::remove_file(fleet.path("alluvium")).expect("a removal");
    let script = format!("#!/bin/sh\necho 'the new binary' >&2\nexec '{}' \"$@\"\n", program().display());
    fs::write(fleet.path("next"), script).expect("writing");
    fs::set_permissions(fleet.path("next"), fs::Permissions::from_mode(0o755)).expect("a mode");
    symlink(fleet.path("next"), fleet.path("alluvium")).expect("a link");
    for (id, rack) in (1..=6).zip(["a", "b", "c"].into_iter().cycle()) {
        fleet.configure(id, &[SHARED, &[("broker.rack", rack), ("num.partitions", "5")]].concat());
    }

    assert_eq!(fleet.admin("cluster restart --dry-run -O json").succeeds().rows().len(), 6);
    assert!((1..=6).all(|id| fleet.starts(id) == 1));
    let restarted = fleet.admin("cluster restart -O json").succeeds().rows();
    assert!(
        restarted.len() == 6 && restarted.iter().all(|row| row["result"] == "restarted"),
        "{restarted:?}"
    );
    assert!((1..=6).all(|id| fleet.starts(id) == 2 && fleet.log(id).contains("the new binary")));

    fleet.admin("topic create later").succeeds();
    assert_eq!(fleet.admin("topic describe later -O json").rows().len(), 5);
    fleet.check(load);
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_restart_stops_at_the_first_problem_and_can_be_continued() {
    let mut fleet = Fleet::of(3);
    fleet.admin("topic create orders -p 6").succeeds();
    let usual = |rack| [SHARED, &[("broker.rack", rack)]].concat();

    fleet.configure(3, &[&usual("c")[..], &[("log.retention.ms", "soon")]].concat());
    fleet.admin("cluster restart").fails(6, "broker 3 would not start again");
    assert!((1..=3).all(|id| fleet.starts(id) == 1));
    fleet.configure(3, &usual("c"));

    // Only a start shows this mistake.
    let closed = format!("PLAINTEXT://{}", free_addresses(1).remove(0));
    fleet.configure(2, &[&usual("b")[..], &[("advertised.listeners", &closed)]].concat());
    fleet.admin("cluster restart 1 2 3").fails(6, "to continue: alluvium cluster restart 2 3");
    assert_eq!([1, 2, 3].map(|id| fleet.starts(id)), [2, 2, 1]);
    eventually("its leaders have left", || {
        let partitions = fleet.admin("topic describe orders -O json").rows();
        partitions.len() == 6 && partitions.iter().all(|row| row["leader"] != 2)
    });

    fleet.configure(2, &usual("b"));
    fleet.admin("cluster restart 2 3").succeeds();
    assert_eq!([1, 2, 3].map(|id| fleet.starts(id)), [2, 3, 2]);
    fleet.admin("cluster health --wait").succeeds();
}

#[test]
#[ignore = ".ci/run long"]
fn edited_files_have_a_preview_and_reach_all_nodes_even_if_they_shape_stored_data() {
    let mut fleet = Fleet::of(3);
    fleet.admin("topic create orders -p 1").succeeds();
    fleet.run_as("admin", "produce orders", "a\nb\n").succeeds();

    let edited = [SHARED, &[("log.retention.ms", "1"), ("mqtt.topic", "devices")]].concat();
    for id in 1..=3 {
        let preview = fleet.admin("cluster restart --dry-run").succeeds().stderr;
        assert!(!preview.contains("orders"), "{preview}");
        fleet.configure(id, &edited);
    }
    let preview = fleet.admin("cluster restart --dry-run").succeeds().stderr;
    assert!(preview.contains("topic 'orders': deletes"), "{preview}");

    assert_eq!(fleet.admin("cluster restart -O json").succeeds().rows().len(), 5);
    let rows = fleet.admin("cluster config get mqtt.topic -O json").rows();
    assert!(rows.len() == 1 && rows[0]["value"] == "devices", "{rows:?}");
}

#[test]
#[ignore = ".ci/run long"]
fn a_member_that_returns_without_authentication_leads_nothing_and_fails_health() {
    let mut fleet = Fleet::of(3);
    fleet.admin("topic create orders -p 6").succeeds();
    fleet.configure(3, &[SHARED, &[("secure", "false"), ("admin.password", "")]].concat());
    fleet.nodes.remove(&3);
    fleet.start(3, "");

    eventually("it is named", || fleet.admin("cluster health").stderr.contains("but not on this one"));
    assert_eq!(fleet.admin("cluster health").code, 6);
    eventually("it leads nothing", || {
        let partitions = fleet.admin("topic describe orders -O json").rows();
        partitions.len() == 6 && partitions.iter().all(|row| row["leader"] != 3)
    });
}

#[test]
fn a_single_broker_restarts_only_by_force_and_an_ephemeral_one_never() {
    let data = tempfile::tempdir().expect("a directory");
    let broker = Broker::on(data.path(), &["--set=wal.file.bytes=4194304"]);
    run(&broker.bootstrap, "cluster restart", "").fails(6, "is not safe to restart");
    run(&broker.bootstrap, "cluster restart --force", "").succeeds();
    eventually("it has started twice", || broker.log().matches(": ready ").count() == 2);

    run(&Broker::ephemeral().bootstrap, "cluster restart --force", "").fails(6, "is ephemeral");
}
