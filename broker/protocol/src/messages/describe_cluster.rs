//! DescribeCluster (60) lists the brokers (KIP-700). v1 adds endpoint types (KIP-919), and v2 fenced brokers
//! (KIP-1073).

use super::{
    super::primitive::{DecodeError, Field, Reader, Str, Writer},
    Request, carries, default_of, message, nullable_in, tag_of,
};

message! {
    DescribeClusterRequest {
        include_cluster_authorized_operations: bool = ..;
        endpoint_type: i8 = 1.., default 1;
        include_fenced_brokers: bool = 2..;
        include_health: bool = .., tag 10000;
        include_http_urls: bool = .., tag 10001;
        include_versions: bool = .., tag 10002;
        include_disks: bool = .., tag 10003;
        include_warnings: bool = .., tag 10004;
        include_waiting_moves: bool = .., tag 10005;
        /// The broker to return a `StopCheck` for.
        stopping_broker: i32 = .., tag 10006, default -1;
        include_differences: bool = .., tag 10007;
    }
}

impl Request for DescribeClusterRequest {
    const KEY: i16 = 60;
    const FLEXIBLE: i16 = 0;
    type Response = DescribeClusterResponse;
}

message! {
    DescribeClusterResponse {
        throttle_time_ms: i32 = ..;
        error_code: i16 = ..;
        error_message: Option<Str> = ..;
        endpoint_type: i8 = 1.., default 1;
        cluster_id: Str = ..;
        controller_id: i32 = .., default -1;
        brokers: Vec<DescribeClusterBroker> = ..;
        cluster_authorized_operations: i32 = .., default i32::MIN;
        health: Vec<HealthCheck> = .., tag 10000;
        waiting_moves: Vec<WaitingMove> = .., tag 10001;
        stop_checks: Vec<StopCheck> = .., tag 10002;
        differences: Vec<StatedSetting> = .., tag 10003;
        /// With `include_warnings`.
        survival: Vec<SurvivalCheck> = .., tag 10004;
    }
}

message! {
    /// Alluvium extension: what would fail without a broker or a rack, or in a restart. Without `risks`, nothing would.
    SurvivalCheck {
        /// `broker`, `rack` or `restart`.
        kind: Str = ..;
        name: Str = ..;
        risks: Vec<Str> = ..;
    }
}

message! {
    /// Alluvium extension: a value that a broker states, and that the cluster does not have.
    StatedSetting {
        broker_id: i32 = ..;
        name: Str = ..;
        stated: Str = ..;
    }
}

message! {
    /// Alluvium extension: a new replica that waits for disk space.
    WaitingMove {
        topic: Str = ..;
        partition: i32 = ..;
        reason: Str = ..;
    }
}

message! {
    /// Alluvium extension: what would fail if a broker stopped now. It can stop if there are no `risks`.
    StopCheck {
        risks: Vec<Str> = ..;
        /// Whether a risk remains even when all other brokers are up and in sync.
        is_permanent: bool = ..;
        /// How many partitions the broker leads that have another replica.
        leaders: i32 = ..;
    }
}

message! {
    /// Alluvium extension: the result of one cluster health check, with the number of failures and the first few
    /// examples.
    HealthCheck {
        name: Str = ..;
        failures: i32 = ..;
        first: Vec<Str> = ..;
        /// What else an operator should know. These do not fail the check.
        warnings: Vec<Str> = .., tag 10000;
    }
}

message! {
    DescribeClusterBroker {
        broker_id: i32 = ..;
        host: Str = ..;
        port: i32 = ..;
        rack: Option<Str> = ..;
        is_fenced: bool = 2..;
        state: Str = .., tag 10000;
        http_url: Str = .., tag 10001;
        software_version: Str = .., tag 10002;
        free_bytes: i64 = .., tag 10003, default -1;
    }
}
