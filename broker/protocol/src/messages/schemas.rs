//! Compares our message definitions with the JSON schemas in the published `kafka-clients` jar.

use std::{
    path::{Path, PathBuf},
    process::Command,
};

use bytes::Bytes;
use serde_json::Value;
use uuid::Uuid;

use super::{
    Request, add_offsets_to_txn::*, add_partitions_to_txn::*, alter_client_quotas::*, alter_configs::*,
    alter_partition_reassignments::*, alter_replica_log_dirs::*, alter_share_group_offsets::*,
    alter_user_scram_credentials::*, api_versions::*, consumer_group_describe::*,
    consumer_group_heartbeat::*, create_acls::*, create_partitions::*, create_topics::*, delete_acls::*,
    delete_groups::*, delete_records::*, delete_share_group_offsets::*, delete_topics::*, describe_acls::*,
    describe_client_quotas::*, describe_cluster::*, describe_configs::*, describe_groups::*,
    describe_log_dirs::*, describe_producers::*, describe_quorum::*, describe_share_group_offsets::*,
    describe_topic_partitions::*, describe_transactions::*, describe_user_scram_credentials::*,
    elect_leaders::*, end_txn::*, fetch::*, find_coordinator::*, heartbeat::*, incremental_alter_configs::*,
    init_producer_id::*, join_group::*, leave_group::*, list_config_resources::*, list_groups::*,
    list_offsets::*, list_partition_reassignments::*, list_transactions::*, metadata::*, offset_commit::*,
    offset_delete::*, offset_fetch::*, offset_for_leader_epoch::*, produce::*, sasl_authenticate::*,
    sasl_handshake::*, share_acknowledge::*, share_fetch::*, share_group_describe::*,
    share_group_heartbeat::*, sync_group::*, txn_offset_commit::*, unregister_broker::*, update_features::*,
    write_txn_markers::*,
};
use crate::{
    ErrorCode,
    apis::APIS,
    primitive::{Records, Str},
};

/// A field's wire type.
pub(super) enum Shape {
    /// A primitive type, named as in Kafka's schemas.
    Plain(&'static str),
    Array(Box<Shape>),
    /// A nested struct.
    Structure(Vec<Row>),
}

/// One field of a `message!` definition.
pub(super) struct Row {
    pub name: &'static str,
    pub shape: Shape,
    pub carried: fn(i16) -> bool,
    pub nullable: fn(i16) -> bool,
    pub tag: Option<u32>,
    pub default: String,
}

/// Reports a type's wire format, for comparison with Kafka's schemas.
pub(super) trait Described {
    const NULLABLE: bool = false;
    fn shape() -> Shape;
}

macro_rules! plain {
    ($($type:ty => $name:literal;)*) => {$(
        impl Described for $type {
            fn shape() -> Shape {
                Shape::Plain($name)
            }
        }
    )*};
}
plain! {
    bool => "bool";
    i8 => "int8";
    i16 => "int16";
    u16 => "uint16";
    i32 => "int32";
    u32 => "uint32";
    i64 => "int64";
    f64 => "float64";
    Uuid => "uuid";
    Str => "string";
    Bytes => "bytes";
    Records => "records";
}

impl<T: Described> Described for Vec<T> {
    fn shape() -> Shape {
        Shape::Array(Box::new(T::shape()))
    }
}

impl<T: Described> Described for Option<T> {
    const NULLABLE: bool = true;

    fn shape() -> Shape {
        T::shape()
    }
}

/// Fields whose names differ from those in Kafka's schemas, as (our name, Kafka's name).
const RENAMED: &[(&str, &str)] = &[
    ("topics", "TopicData"),
    ("partitions", "PartitionData"),
    ("partitions", "PartitionResponses"),
    ("message", "BatchIndexErrorMessage"),
    ("name", "Topic"),
    ("matched", "Match"),
    ("generation_id", "GenerationIdOrMemberEpoch"),
    ("forgotten_topics", "ForgottenTopicsData"),
];

/// Whether `version` is in a schema version range such as "3+", "0-5", "4" or "none".
fn in_range(range: Option<&Value>, version: i16) -> bool {
    let range = range.and_then(Value::as_str).unwrap_or("none");
    if range == "none" {
        return false;
    }
    let number = |text: &str| text.parse::<i16>().unwrap_or_else(|_| panic!("versions {range:?}"));
    match (range.strip_suffix('+'), range.split_once('-')) {
        (Some(first), _) => version >= number(first),
        (None, Some((first, last))) => (number(first)..=number(last)).contains(&version),
        (None, None) => version == number(range),
    }
}

fn same_name(ours: &str, theirs: &str) -> bool {
    let plain = |name: &str| name.replace('_', "").to_lowercase();
    plain(ours) == plain(theirs)
        || RENAMED.iter().any(|(name, original)| *name == ours && plain(original) == plain(theirs))
}

/// Formats a schema field's default to match the `Debug` output of our default.
fn default_of_schema(field: &Value) -> String {
    let default = match &field["default"] {
        Value::String(text) => text.clone(),
        Value::Null => String::new(),
        other => other.to_string(),
    };
    match field["type"].as_str().unwrap_or_default() {
        "bool" => (default == "true").to_string(),
        kind if kind.starts_with("int") => match default.strip_prefix("0x") {
            Some(hex) => i64::from_str_radix(hex, 16).expect("a hexadecimal default").to_string(),
            None if default.is_empty() => "0".to_owned(),
            None => default,
        },
        _ => String::new(),
    }
}

/// Compares our field definitions (`rows`) with those in Kafka's schema (`fields`) at one API version, and appends the
/// differences to `found`.
fn compare(
    at: &str,
    version: i16,
    rows: &[Row],
    fields: &[Value],
    shared: &[Value],
    found: &mut Vec<String>,
) {
    let tag = |field: &Value| {
        let tag = field["tag"].as_u64()?;
        in_range(field.get("taggedVersions"), version).then_some(tag)
    };
    let is_kafkas = |row: &&Row| row.tag.is_none_or(|tag| tag < 10_000);
    let mut ours: Vec<&Row> = rows.iter().filter(|row| (row.carried)(version)).filter(is_kafkas).collect();
    let mut theirs: Vec<&Value> =
        fields.iter().filter(|field| in_range(field.get("versions"), version)).collect();
    ours.sort_by_key(|row| row.tag.map_or(-1, i64::from));
    theirs.sort_by_key(|field| tag(field).map_or(-1, |tag| tag as i64));
    let name = |field: &Value| field["name"].as_str().expect("a name").to_owned();
    let names = || {
        let ours: Vec<_> = ours.iter().map(|row| row.name).collect();
        format!("{ours:?} and {:?}", theirs.iter().map(|field| name(field)).collect::<Vec<_>>())
    };
    if ours.len() != theirs.len() {
        found.push(format!("{at} v{version}: fields {}", names()));
        return;
    }
    for (row, field) in ours.iter().zip(&theirs) {
        let at = format!("{at}.{}", row.name);
        if !same_name(row.name, &name(field)) {
            found.push(format!("{at} v{version} is called {}", name(field)));
        }
        if row.tag.map(u64::from) != tag(field) {
            found.push(format!("{at} v{version}: tag {:?}, theirs {:?}", row.tag, tag(field)));
        }
        let kind = field["type"].as_str().expect("a type");
        let can_be_null =
            ["string", "bytes", "records"].contains(&kind.trim_start_matches("[]")) || kind.starts_with("[]");
        let nullable = in_range(field.get("nullableVersions"), version);
        // Skip record fields, because `Records` decodes null as empty.
        if can_be_null && kind != "records" && (row.nullable)(version) != nullable {
            found.push(format!("{at} v{version}: nullable must be {nullable}"));
        }
        let everywhere = in_range(field.get("versions"), 0) && row.tag.is_none();
        let default = default_of_schema(field);
        if !everywhere && !default.is_empty() && row.default != default {
            found.push(format!("{at}: default {}, theirs {default}", row.default));
        }
        compare_shape(&at, version, &row.shape, kind, field, shared, found);
    }
}

fn compare_shape(
    at: &str,
    version: i16,
    shape: &Shape,
    kind: &str,
    field: &Value,
    shared: &[Value],
    found: &mut Vec<String>,
) {
    match (shape, kind.strip_prefix("[]")) {
        (Shape::Array(element), Some(kind)) => {
            compare_shape(at, version, element, kind, field, shared, found);
        }
        (Shape::Structure(rows), None) => {
            let fields = field["fields"].as_array().or_else(|| {
                shared.iter().find(|common| common["name"] == kind).and_then(|c| c["fields"].as_array())
            });
            match fields {
                Some(fields) => compare(at, version, rows, fields, shared, found),
                None => found.push(format!("{at} is a {kind}")),
            }
        }
        // Our codec treats the records of a Produce request as plain bytes.
        (Shape::Plain("bytes"), None) if kind == "records" => {}
        (Shape::Plain(ours), None) if *ours == kind => {}
        _ => found.push(format!("{at} v{version} is a {kind}")),
    }
}

/// Returns the path of the Kafka Java client jar, running `tests/peers/kafka-install` if it is missing.
fn jar() -> Result<PathBuf, String> {
    let tests = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests");
    let table: toml::Table = std::fs::read_to_string(tests.join("clients/versions.toml"))
        .map_err(|error| error.to_string())?
        .parse()
        .map_err(|error: toml::de::Error| error.to_string())?;
    let version = table["kafka"].as_str().ok_or("versions.toml has no kafka entry")?;
    // Use the same download directory as the client tests. Find Cargo's target directory from this executable's path.
    let own = std::env::current_exe().map_err(|error| error.to_string())?;
    let target = own.ancestors().find(|directory| directory.join("CACHEDIR.TAG").exists());
    let home = target.ok_or("no target directory")?.join("tmp/clients");
    let jar = home.join(format!("kafka-{version}/libs/kafka-clients-{version}.jar"));
    if !jar.exists() {
        let output =
            Command::new(tests.join("peers/kafka-install")).arg(version).env("PEERS_HOME", home).output();
        let output = output.map_err(|error| format!("tests/peers/kafka-install: {error}"))?;
        if !output.status.success() {
            return Err(format!(
                "tests/peers/kafka-install: {}",
                String::from_utf8_lossy(&output.stderr).trim()
            ));
        }
    }
    Ok(jar)
}

/// Parses all message schemas in the jar.
fn schemas() -> Result<Vec<Value>, String> {
    let output = Command::new("unzip")
        .arg("-p")
        .arg(jar()?)
        .arg("common/message/*.json")
        .output()
        .map_err(|error| format!("unzip: {error}"))?;
    let text = String::from_utf8_lossy(&output.stdout);
    let without_comments: String = text
        .lines()
        .map(|line| line.find("//").map_or(line, |comment| &line[..comment]))
        .collect::<Vec<_>>()
        .join("\n");
    let schemas = serde_json::Deserializer::from_str(&without_comments).into_iter::<Value>();
    schemas.collect::<Result<_, _>>().map_err(|error| format!("the jar's schemas: {error}"))
}

/// Every field matches Kafka's schema in name, order, type, versions, nullability, tag and default. Every supported
/// version is valid in Kafka, except old ones that we retain (v0 and v1 of CreateTopics, DeleteTopics and
/// DescribeConfigs).
#[test]
#[ignore = ".ci/run interop"]
fn tables_agree_with_kafkas_schemas() {
    let schemas = schemas().unwrap();
    assert!(schemas.len() > 150, "{} schemas", schemas.len());
    let mut found = Vec::new();
    let mut compared = 0;
    macro_rules! compare_all {
        ($($request:ident / $response:ident;)*) => {$(
            let api = APIS.iter().find(|api| api.key == $request::KEY).expect("a served API");
            let messages = [
                (stringify!($request), <$request as Described>::shape()),
                (stringify!($response), <$response as Described>::shape()),
            ];
            for (name, shape) in messages {
                let schema = schemas.iter().find(|schema| schema["name"] == name).expect("a schema");
                let Shape::Structure(rows) = shape else { panic!("{name} is not a struct") };
                assert_eq!(schema["apiKey"], $request::KEY, "{name}");
                let no_parts = Vec::new();
                let shared = schema["commonStructs"].as_array().unwrap_or(&no_parts);
                for version in api.served_from..=api.max {
                    if in_range(schema.get("flexibleVersions"), version) != (version >= $request::FLEXIBLE) {
                        found.push(format!("{name} v{version}: flexible from {}", schema["flexibleVersions"]));
                    }
                    if in_range(schema.get("validVersions"), version) {
                        let fields = schema["fields"].as_array().expect("fields");
                        compare(name, version, &rows, fields, shared, &mut found);
                        compared += 1;
                    } else if version > 1 {
                        found.push(format!("{name} v{version} is unknown to Kafka"));
                    }
                }
            }
        )*};
    }
    compare_all! {
        AddPartitionsToTxnRequest / AddPartitionsToTxnResponse;
        AddOffsetsToTxnRequest / AddOffsetsToTxnResponse;
        EndTxnRequest / EndTxnResponse;
        WriteTxnMarkersRequest / WriteTxnMarkersResponse;
        TxnOffsetCommitRequest / TxnOffsetCommitResponse;
        DescribeTransactionsRequest / DescribeTransactionsResponse;
        ListTransactionsRequest / ListTransactionsResponse;
        ProduceRequest / ProduceResponse;
        FetchRequest / FetchResponse;
        ListOffsetsRequest / ListOffsetsResponse;
        MetadataRequest / MetadataResponse;
        ApiVersionsRequest / ApiVersionsResponse;
        InitProducerIdRequest / InitProducerIdResponse;
        OffsetForLeaderEpochRequest / OffsetForLeaderEpochResponse;
        CreateTopicsRequest / CreateTopicsResponse;
        DeleteTopicsRequest / DeleteTopicsResponse;
        DescribeClusterRequest / DescribeClusterResponse;
        DescribeConfigsRequest / DescribeConfigsResponse;
        FindCoordinatorRequest / FindCoordinatorResponse;
        JoinGroupRequest / JoinGroupResponse;
        SyncGroupRequest / SyncGroupResponse;
        HeartbeatRequest / HeartbeatResponse;
        ConsumerGroupHeartbeatRequest / ConsumerGroupHeartbeatResponse;
        ConsumerGroupDescribeRequest / ConsumerGroupDescribeResponse;
        ShareGroupHeartbeatRequest / ShareGroupHeartbeatResponse;
        ShareGroupDescribeRequest / ShareGroupDescribeResponse;
        ShareFetchRequest / ShareFetchResponse;
        ShareAcknowledgeRequest / ShareAcknowledgeResponse;
        DescribeShareGroupOffsetsRequest / DescribeShareGroupOffsetsResponse;
        AlterShareGroupOffsetsRequest / AlterShareGroupOffsetsResponse;
        DeleteShareGroupOffsetsRequest / DeleteShareGroupOffsetsResponse;
        LeaveGroupRequest / LeaveGroupResponse;
        OffsetCommitRequest / OffsetCommitResponse;
        OffsetFetchRequest / OffsetFetchResponse;
        DescribeGroupsRequest / DescribeGroupsResponse;
        ListGroupsRequest / ListGroupsResponse;
        DeleteGroupsRequest / DeleteGroupsResponse;
        OffsetDeleteRequest / OffsetDeleteResponse;
        AlterConfigsRequest / AlterConfigsResponse;
        CreatePartitionsRequest / CreatePartitionsResponse;
        IncrementalAlterConfigsRequest / IncrementalAlterConfigsResponse;
        DescribeUserScramCredentialsRequest / DescribeUserScramCredentialsResponse;
        SaslHandshakeRequest / SaslHandshakeResponse;
        DescribeAclsRequest / DescribeAclsResponse;
        CreateAclsRequest / CreateAclsResponse;
        DeleteAclsRequest / DeleteAclsResponse;
        SaslAuthenticateRequest / SaslAuthenticateResponse;
        AlterClientQuotasRequest / AlterClientQuotasResponse;
        AlterUserScramCredentialsRequest / AlterUserScramCredentialsResponse;
        DeleteRecordsRequest / DeleteRecordsResponse;
        DescribeClientQuotasRequest / DescribeClientQuotasResponse;
        AlterReplicaLogDirsRequest / AlterReplicaLogDirsResponse;
        DescribeLogDirsRequest / DescribeLogDirsResponse;
        DescribeProducersRequest / DescribeProducersResponse;
        DescribeTopicPartitionsRequest / DescribeTopicPartitionsResponse;
        ListConfigResourcesRequest / ListConfigResourcesResponse;
        ListPartitionReassignmentsRequest / ListPartitionReassignmentsResponse;
        AlterPartitionReassignmentsRequest / AlterPartitionReassignmentsResponse;
        ElectLeadersRequest / ElectLeadersResponse;
        DescribeQuorumRequest / DescribeQuorumResponse;
        UnregisterBrokerRequest / UnregisterBrokerResponse;
        UpdateFeaturesRequest / UpdateFeaturesResponse;
    }
    found.dedup();
    assert!(found.is_empty(), "{} differences:\n{}", found.len(), found.join("\n"));
    assert!(compared > 200, "{compared} messages and versions");
}

/// Error codes are numbered without gaps, and each Kafka name matches its variant name.
#[test]
fn error_codes_have_kafkas_numbers() {
    let numbers: Vec<i16> = ErrorCode::ALL.iter().map(|code| code.number()).collect();
    assert_eq!(numbers, (-1..=133).collect::<Vec<_>>());
    for code in ErrorCode::ALL {
        let plain = code.name().replace('_', "").to_lowercase();
        assert_eq!(plain, format!("{code:?}").to_lowercase(), "{}", code.number());
    }
}
