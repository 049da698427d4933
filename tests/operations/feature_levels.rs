//! Holding the feature levels during an upgrade, and telling which node runs which version.

use serde_json::{Value, json};

use super::run;
use crate::support::{
    broker::{Broker, OLDEST_RELEASE, earlier, program},
    cluster::{Cluster, StopMode},
    http::{each, ok, send_json},
    wait::eventually,
};

const LONG_LOCK: &str = "POST /v1/queues/workers/receive?topic=tasks&lock=20s";

#[test]
fn held_levels_rise_only_at_an_operators_request() {
    let broker =
        Broker::ephemeral_with(&["--set=feature.levels.hold=true", "--set=offsets.topic.num.partitions=1"]);
    let run = |line: &str| run(&broker.bootstrap, line, "");
    let level = |name: &str| broker.metric(&format!("alluvium_feature_level{{feature=\"{name}.version\"}}"));
    run("topic create tasks").succeeds();
    run("cluster features share.version=1").succeeds();
    broker.wait_for_log("asks to change a feature level");

    let rejection = send_json(&broker.http, LONG_LOCK, Value::Null).1.to_string();
    assert!(rejection.contains("alluvium cluster features jobs.version=1"), "{rejection}");
    run("topic create keyed --config key.index.enable=true").fails(1, "feature.levels.hold");
    run("produce tasks x --tx=billing").fails(1, "transaction.version=2");
    assert_eq!([level("share"), level("jobs"), broker.metric("alluvium_feature_levels_held")], [1, 0, 1]);

    run("cluster config set feature.levels.hold=false").succeeds();
    ok(&broker.http, LONG_LOCK, Value::Null);
    assert_eq!([level("jobs"), broker.metric("alluvium_feature_levels_held")], [1, 0]);
    broker.wait_for_log("audit: feature level raised feature=\"jobs.version\" from=0 to=1");
    broker.wait_for_log("audit: first use of a feature principal=\"User:ANONYMOUS\"");
}

#[test]
#[ignore = ".ci/run system"]
fn an_upgrade_with_held_levels_can_be_taken_back() {
    // That release is version 0.1.0, and has no retention.version.
    let older = earlier(OLDEST_RELEASE);
    let mut cluster = Cluster::start_as(older.clone());
    let upgrade = |cluster: &mut Cluster, at| {
        cluster.program = program();
        cluster.end(at, StopMode::Stopped);
        cluster.start_all(&mut || vec!["--set=feature.levels.hold=true".to_owned()]);
        run(&cluster.brokers(), "cluster health --wait", "").succeeds();
    };
    let protect = "topic create ledger --config deletion.protection=true";

    upgrade(&mut cluster, 2);
    let versions =
        json!(["0.1.0", "0.1.0", concat!(env!("CARGO_PKG_VERSION"), " (", env!("BUILT_FROM_COMMIT"), ")")]);
    for node in &cluster.bootstrap {
        eventually("any node tells the versions", || {
            each(&run(node, "cluster info -O json", "").rows().into(), "version") == versions
        });
    }
    let upgraded = cluster.nodes[2].as_ref().expect("a node");
    eventually("the console has them", || {
        each(&ok(&upgraded.http, "GET /v1/stats/cluster", Value::Null)["brokers"], "version") == versions
    });
    run(&upgraded.bootstrap, "cluster features retention.version=1", "").fails(1, "upgrade");
    run(&upgraded.bootstrap, protect, "").fails(1, "upgrade node");

    for at in [0, 1] {
        upgrade(&mut cluster, at);
    }
    for node in &cluster.bootstrap {
        run(node, protect, "").fails(1, "feature.levels.hold");
    }
    cluster.program = older;
    cluster.end(0, StopMode::Stopped);
    cluster.start_all(&mut Vec::new);
    run(&cluster.brokers(), "cluster health --wait", "").succeeds();
}
