//! Broker loggers (KIP-412): log levels that change at run time.

use alluvium::protocol::messages::incremental_alter_configs::IncrementalAlterConfigsRequest;

use super::{
    admin::configs_of,
    alter::{APPEND, DELETE, SET, alter, resource},
    requests::create,
};
use crate::support::{
    broker::Broker,
    cluster::{Cluster, StopMode},
    wire::Wire,
};

const LOGGERS: i8 = 8;

fn level(wire: &mut Wire, node: &str, logger: &str) -> String {
    let entry = configs_of(wire, LOGGERS, node, Some(&[logger]), 4).configs.pop().expect("the logger");
    assert_eq!(entry.config_source, 6);
    entry.value.expect("a level").to_string()
}

#[test]
fn levels_decide_what_is_logged_except_for_the_audit_log() {
    let broker = Broker::ephemeral_with(&["--set=log.level=info,log_store::recovery=error"]);
    let mut wire = Wire::open(&broker.bootstrap);
    let levels = |wire: &mut Wire| {
        ["root", "replication", "log_store.recovery", "openraft", "audit"].map(|name| level(wire, "1", name))
    };
    assert_eq!(levels(&mut wire), ["INFO", "INFO", "ERROR", "OFF", "INFO"]);

    assert_eq!(alter(&mut wire, LOGGERS, "1", &[("root", SET, Some("WARN"))]), 0);
    assert_eq!(levels(&mut wire), ["WARN", "WARN", "ERROR", "OFF", "INFO"]);
    broker.wait_for_log("changed the log levels of broker 1: root from 'INFO' to 'WARN'");
    create(&mut wire, "unlogged", 1, &[]);

    let changes = [("replication", SET, Some("INFO")), ("log_store.recovery", SET, Some("FATAL"))];
    assert_eq!(alter(&mut wire, LOGGERS, "1", &changes), 0);
    assert_eq!(levels(&mut wire), ["WARN", "INFO", "OFF", "OFF", "INFO"]);
    create(&mut wire, "mentioned", 1, &[]);
    broker.wait_for_log("mentioned");
    assert!(!broker.log().contains("unlogged"), "{}", broker.log());

    let changes = [("replication", DELETE, None), ("log_store.recovery", DELETE, None)];
    assert_eq!(alter(&mut wire, LOGGERS, "1", &changes), 0);
    assert_eq!(levels(&mut wire), ["WARN", "WARN", "ERROR", "OFF", "INFO"]);
}

#[test]
fn a_rejected_or_validated_request_changes_no_level() {
    let broker = Broker::ephemeral();
    let mut wire = Wire::open(&broker.bootstrap);
    let good = ("replication", SET, Some("ERROR"));
    for (bad, code) in [
        (("kafka.controller", SET, Some("INFO")), 40),
        (("log_store", SET, Some("LOUD")), 40),
        (("audit", SET, Some("OFF")), 40),
        (("log_store", APPEND, Some("INFO")), 42),
        (("root", DELETE, None), 42),
        (good, 42),
    ] {
        assert_eq!(alter(&mut wire, LOGGERS, "1", &[good, bad]), code, "{bad:?}");
    }
    for other in ["2", ""] {
        assert_eq!(alter(&mut wire, LOGGERS, other, &[good]), 42);
        assert_eq!(configs_of(&mut wire, LOGGERS, other, None, 4).error_code, 42);
    }

    let resources = vec![resource(LOGGERS, "1", &[good])];
    let response = wire.call(&IncrementalAlterConfigsRequest { resources, validate_only: true }, 1);
    assert_eq!(response.responses[0].error_code, 0);
    assert_eq!(level(&mut wire, "1", "replication"), "INFO");
}

#[test]
#[ignore = ".ci/run cluster"]
fn each_broker_has_its_own_levels_and_needs_no_controller() {
    let mut cluster = Cluster::start(&mut Vec::new);
    let mut wire = Wire::open(&cluster.bootstrap[1]);
    assert_eq!(alter(&mut wire, LOGGERS, "2", &[("root", SET, Some("WARN"))]), 0);
    assert_eq!(level(&mut Wire::open(&cluster.bootstrap[0]), "1", "root"), "INFO");

    cluster.end(0, StopMode::Killed);
    cluster.end(2, StopMode::Killed);
    assert_eq!(alter(&mut wire, LOGGERS, "2", &[("root", SET, Some("ERROR"))]), 0);
    assert_eq!(level(&mut wire, "2", "root"), "ERROR");
}
