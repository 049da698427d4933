//! One value of each cluster setting, from the nodes' files and at run time.

use alluvium::config::{SETTINGS, Scope};

use super::{
    fleet::{Fleet, SHARED},
    run,
};
use crate::support::{broker::Broker, wait::eventually};

#[test]
#[ignore = ".ci/run cluster"]
fn settings_change_on_all_nodes_through_their_files_and_at_run_time() {
    let mut fleet = Fleet::of(3);
    assert_a_value_changes_when_all_nodes_state_or_drop_it(&mut fleet);
    fleet.admin("cluster health --wait").succeeds();
    assert_access_changes_at_run_time_and_has_a_preview(&fleet);
}

fn assert_a_value_changes_when_all_nodes_state_or_drop_it(fleet: &mut Fleet) {
    let restart_with = |fleet: &mut Fleet, id: usize, value: Option<&str>| {
        let line = value.map(|value| ("num.partitions", value));
        fleet.configure(id, &[SHARED, line.as_slice()].concat());
        fleet.admin(&format!("cluster restart {id}")).succeeds();
    };
    let expect = |fleet: &Fleet, expected: &str| {
        eventually(expected, || {
            let rows = fleet.admin("cluster config get num.partitions -O json").rows();
            let shown =
                rows.iter().map(|row| format!("{} {} {}", row["value"], row["source"], row["differing"]));
            shown.collect::<Vec<_>>().join("; ").replace('"', "") == expected
        });
    };

    restart_with(fleet, 1, Some("7"));
    restart_with(fleet, 2, Some("7"));
    expect(fleet, "1 default [1 states 7,2 states 7]");
    assert!(fleet.admin("cluster health").succeeds().stderr.contains("broker 2 states num.partitions=7"));
    assert!(fleet.metrics(2).contains("alluvium_setting_differs{setting=\"num.partitions\"} 1"));
    eventually("it is logged", || fleet.log(2).contains("broker 2 states num.partitions=7"));

    restart_with(fleet, 3, Some("7"));
    expect(fleet, "7 static null");
    fleet.admin("cluster config set num.partitions=9").succeeds();
    expect(fleet, "9 cluster null");
    fleet.admin("cluster config unset num.partitions").succeeds();

    restart_with(fleet, 1, None);
    restart_with(fleet, 2, None);
    expect(fleet, "7 static null");
    restart_with(fleet, 3, None);
    expect(fleet, "1 default null");
}

fn assert_access_changes_at_run_time_and_has_a_preview(fleet: &Fleet) {
    fleet.run_as("admin", "user create eve", "secret").succeeds();
    fleet.admin("topic create orders -p 6").succeeds();
    let read = || fleet.run_as("eve", "consume orders -o start -e", "").code;

    for (open, close, loss) in [
        (
            "set allow.everyone.if.no.acl.found=true",
            "unset allow.everyone.if.no.acl.found",
            "users lose the resources",
        ),
        ("set super.users=User:admin;User:eve", "set super.users=User:admin", "those who are left out"),
    ] {
        assert_eq!(read(), 5);
        fleet.admin(&format!("cluster config {open} --yes")).succeeds();
        eventually(open, || read() == 0);

        let preview = fleet.admin(&format!("cluster config {close} --dry-run")).succeeds();
        assert!(preview.stderr.contains(loss) && read() == 0, "{preview:?}");
        fleet.admin(&format!("cluster config {close} --yes")).succeeds();
        eventually(close, || read() == 5);
    }

    fleet.admin("cluster config set log.retention.ms=1 --node 2 --yes").fails(1, "cluster-wide");
    fleet.admin("cluster config set max.connections.per.ip=1 --yes").fails(1, "nobody could undo");
    fleet.admin("cluster config set sasl.enabled.mechanisms=SCRAM-SHA-512 --yes").succeeds();
    eventually("the other mechanism is gone", || {
        fleet.admin("topic list -X mechanism=SCRAM-SHA-256").code != 0
    });
    fleet.admin("topic list -X mechanism=SCRAM-SHA-512").succeeds();
}

#[test]
fn every_cluster_setting_changes_at_run_time_unless_it_shapes_stored_data() {
    let broker = Broker::ephemeral();
    let run = |line: &str| run(&broker.bootstrap, line, "");
    let rows = run("cluster config get --all -O json").succeeds().rows();
    for setting in SETTINGS.iter().filter(|setting| setting.scope != Scope::Node) {
        let row = rows.iter().find(|row| row["name"] == setting.name).expect(setting.name);
        let has_finer_unit =
            [".hours", "log.retention.minutes"].iter().any(|unit| setting.name.ends_with(unit));
        assert_eq!(row["read_only"], setting.scope == Scope::Fixed || has_finer_unit, "{row}");
    }

    run("cluster config set num.partitions=4 delete.topic.enable=false").succeeds();
    run("topic create t").succeeds();
    assert_eq!(run("topic describe t -O json").rows().len(), 4);
    run("topic delete t --yes").fails(1, "error");
    run("cluster config set mqtt.topic=other").fails(1, "shapes stored data");
    run("cluster config set node.threads=1").fails(1, "belongs to each node");
}
