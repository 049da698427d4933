//! The metrics on which the alerts for failed Produce requests and rejected connections depend.

use std::net::TcpStream;

use alluvium::protocol::ErrorCode;
use serde_json::json;

use crate::support::{
    broker::{Broker, http_get},
    http::ok,
    wait::eventually,
    wire::Wire,
};

fn has_series(broker: &Broker, series: &str) -> bool {
    http_get(&broker.admin, "/metrics").lines().any(|line| line.starts_with(series))
}

#[test]
fn failed_produce_requests_are_counted_by_their_error() {
    let broker = Broker::ephemeral();
    ok(&broker.http, "POST /v1/topics", json!({"name": "t"}));

    let mut wire = Wire::open(&broker.bootstrap);
    let partitions = vec![make!(produce::PartitionData { records: Some(vec![0; 80].into()) })];
    let topics = vec![make!(produce::TopicData { name: "t".into(), partitions })];
    let response = wire.call(&make!(produce::ProduceRequest { acks: -1, timeout_ms: 30_000, topics }), 9);
    let code = response.responses[0].partitions[0].error_code;
    let error = ErrorCode::from_number(code).expect("an error").name();
    assert!(has_series(&broker, &format!(r#"alluvium_produce_errors_total{{topic="t",error="{error}"}} 1"#)));
}

#[test]
fn rejected_connections_are_counted_by_their_limit() {
    for (setting, limit) in [("max.connections=2", "broker"), ("max.connections.per.ip=2", "address")] {
        let broker = Broker::ephemeral_with(&["--set", setting]);
        let series = format!(r#"alluvium_connections_rejected_total{{limit="{limit}"}} 1"#);

        let _open = [(); 3].map(|()| TcpStream::connect(&broker.bootstrap).expect("a connection"));
        eventually(&series, || has_series(&broker, &series));
    }
}
