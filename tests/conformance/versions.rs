//! ApiVersions and the advertised version ranges.

use alluvium::protocol::{
    Request, Str,
    messages::{
        api_versions::{ApiVersionsRequest, ApiVersionsResponse},
        find_coordinator::FindCoordinatorRequest,
        heartbeat::HeartbeatRequest,
        join_group::JoinGroupRequest,
        leave_group::LeaveGroupRequest,
        produce::ProduceRequest,
        sync_group::SyncGroupRequest,
    },
};

use super::requests::shared;
use crate::support::wire::Wire;

fn software(name: &str, version: &str) -> ApiVersionsRequest {
    ApiVersionsRequest {
        client_software_name: Str::from(name),
        client_software_version: Str::from(version),
        ..Default::default()
    }
}

fn api_versions_response(version: i16) -> ApiVersionsResponse {
    Wire::open(shared()).call(&software("test", "1.0"), version)
}

fn range(response: &ApiVersionsResponse, key: i16) -> Option<(i16, i16)> {
    response.api_keys.iter().find(|api| api.api_key == key).map(|api| (api.min_version, api.max_version))
}

/// An unknown ApiVersions version gets a v0 response with UNSUPPORTED_VERSION and the supported ApiVersions range. The
/// request body is not parsed.
#[test]
fn an_unsupported_version_gets_a_v0_response() {
    let mut wire = Wire::open(shared());
    let frame = [
        &ApiVersionsRequest::KEY.to_be_bytes()[..],
        &99_i16.to_be_bytes(),
        &7_i32.to_be_bytes(),
        &(-1_i16).to_be_bytes(),
        b"\xff\xff not a body of any version",
    ]
    .concat();
    wire.raw_frame(&frame);
    let response = wire.receive::<ApiVersionsRequest>(0, 7);
    assert_eq!(response.error_code, 35);
    assert_eq!(range(&response, ApiVersionsRequest::KEY), Some((0, 5)));
    assert_eq!(wire.call(&software("test", "1.0"), 3).error_code, 0, "the client continues with that range");
}

#[test]
fn client_software_is_checked() {
    for (name, version, error) in [
        ("apache-kafka-java", "4.3.1", 0),
        ("a", "1", 0),
        ("", "1", 42),
        ("-a", "1", 42),
        ("a", "1.", 42),
        ("two words", "1", 42),
    ] {
        let response = Wire::open(shared()).call(&software(name, version), 3);
        assert_eq!(response.error_code, error, "{name:?} {version:?}");
    }
}

/// The ApiVersions response includes `throttle_time_ms` from v1. Its header is never flexible, even if the body is.
#[test]
fn every_version_has_its_own_form() {
    for version in 0..=5 {
        let response = api_versions_response(version);
        assert_eq!(response.error_code, 0, "v{version}");
        assert!(response.api_keys.len() > 20, "v{version}");
    }
    let mut wire = Wire::open(shared());
    wire.send(&software("test", "1.0"), 0);
    let frame = wire.frame().expect("a response");
    let keys = api_versions_response(0).api_keys.len();
    assert_eq!(frame.len(), 4 + 2 + 4 + 6 * keys, "correlation id, error, keys and no throttle time");
}

/// Produce is advertised from v0, although only v3+ is supported. Group APIs start at v0. Unstable versions are not
/// advertised.
#[test]
fn ranges_are_what_old_clients_need() {
    let response = api_versions_response(3);
    assert_eq!(range(&response, ProduceRequest::KEY), Some((0, 13)));
    for key in [
        FindCoordinatorRequest::KEY,
        JoinGroupRequest::KEY,
        SyncGroupRequest::KEY,
        HeartbeatRequest::KEY,
        LeaveGroupRequest::KEY,
    ] {
        assert_eq!(range(&response, key).map(|(min, _)| min), Some(0), "key {key}");
    }
    assert_eq!(range(&response, 22), Some((0, 5)), "InitProducerId 6 is unstable");
}

/// The broker advertises exactly the API versions that `every_version.rs` tests.
#[test]
fn nothing_else_is_advertised() {
    let mut advertised: Vec<_> = api_versions_response(4)
        .api_keys
        .iter()
        .map(|api| (api.api_key, api.min_version, api.max_version))
        .collect();
    advertised.sort();
    assert_eq!(
        advertised,
        [
            (0, 0, 13),
            (1, 4, 17),
            (2, 1, 11),
            (3, 0, 13),
            (8, 2, 10),
            (9, 1, 10),
            (10, 0, 5),
            (11, 0, 9),
            (12, 0, 4),
            (13, 0, 5),
            (14, 0, 5),
            (15, 0, 6),
            (16, 0, 5),
            (17, 0, 1),
            (18, 0, 5),
            (19, 0, 7),
            (20, 0, 6),
            (21, 0, 2),
            (22, 0, 5),
            (23, 2, 4),
            (24, 0, 5),
            (25, 0, 4),
            (26, 0, 5),
            (27, 1, 2),
            (28, 0, 5),
            (29, 1, 3),
            (30, 1, 3),
            (31, 1, 3),
            (32, 0, 4),
            (33, 0, 2),
            (34, 1, 2),
            (35, 1, 4),
            (36, 0, 2),
            (37, 0, 3),
            (42, 0, 2),
            (43, 0, 2),
            (44, 0, 1),
            (45, 0, 1),
            (46, 0, 0),
            (47, 0, 0),
            (48, 0, 1),
            (49, 0, 1),
            (50, 0, 0),
            (51, 0, 0),
            (55, 0, 2),
            (57, 0, 2),
            (60, 0, 2),
            (61, 0, 0),
            (64, 0, 0),
            (65, 0, 0),
            (66, 0, 2),
            (68, 0, 1),
            (69, 0, 1),
            (74, 0, 1),
            (75, 0, 0),
            (76, 1, 1),
            (77, 1, 1),
            (78, 1, 2),
            (79, 1, 2),
            (90, 0, 1),
            (91, 0, 0),
            (92, 0, 0),
        ]
    );
}

/// ApiVersions v3 omits features whose minimum version is 0.
#[test]
fn features_are_left_out_where_old_clients_fail_on_them() {
    assert!(api_versions_response(3).supported_features.iter().all(|feature| feature.min_version > 0));
    for version in 3..=4 {
        assert!(
            api_versions_response(version)
                .finalized_features
                .iter()
                .all(|feature| feature.min_version_level > 0)
        );
    }
}

#[test]
fn api_versions_can_be_repeated_on_a_connection() {
    let mut wire = Wire::open(shared());
    for _ in 0..3 {
        assert_eq!(wire.call(&software("test", "1.0"), 4).error_code, 0);
    }
}

/// kafka-ui disables quotas and incremental config changes unless it finds this feature.
#[test]
fn tools_find_a_fixed_metadata_version() {
    for (level, code) in [(25, 0), (24, 95), (26, 95)] {
        let feature_updates = vec![make!(update_features::FeatureUpdate {
            feature: "metadata.version".into(),
            max_version_level: level
        })];
        let request = make!(update_features::UpdateFeaturesRequest { feature_updates });
        assert_eq!(Wire::open(shared()).call(&request, 2).error_code, code, "level {level}");
    }
    for response in [3, 4].map(api_versions_response) {
        let expected = ("metadata.version", 25);
        assert!(response.finalized_features_epoch >= 0);
        assert!(response.finalized_features.iter().any(|it| (&*it.name, it.max_version_level) == expected));
        assert!(response.supported_features.iter().any(|it| (&*it.name, it.max_version) == expected));
    }
}

/// A client that reaches another broker at a known address must bootstrap again (KIP-1242).
#[test]
fn a_misrouted_connection_is_detected() {
    let own = Wire::open(shared()).call(&super::requests::named(&[]), 12).cluster_id;
    let other = Some(Str::from("other"));
    for (cluster_id, node_id, code) in
        [(&None, -1, 0), (&own, 1, 0), (&own, 2, 129), (&other, 1, 129), (&own, -1, 42), (&None, 1, 42)]
    {
        let request = ApiVersionsRequest { cluster_id: cluster_id.clone(), node_id, ..software("test", "1") };
        assert_eq!(Wire::open(shared()).call(&request, 5).error_code, code, "{request:?}");
    }
}
