//! `alluvium api versions`: lists the Kafka APIs that a broker supports.

use std::time::Duration;

use alluvium_cli_connection::{context::Context, settings::parse_brokers};
use alluvium_cli_terminal::{
    error::CommandError,
    output::{Column, Report},
};
use alluvium_client::{
    Client, Options,
    connection::{Connection, ConnectionError},
    failure::{Exit, Failure},
};
use clap::{Args, Subcommand};
use serde_json::json;

/// Kafka API names indexed by API key, as of Kafka 4.4.
const NAMES: [&str; 95] = [
    "Produce",
    "Fetch",
    "ListOffsets",
    "Metadata",
    "LeaderAndIsr",
    "StopReplica",
    "UpdateMetadata",
    "ControlledShutdown",
    "OffsetCommit",
    "OffsetFetch",
    "FindCoordinator",
    "JoinGroup",
    "Heartbeat",
    "LeaveGroup",
    "SyncGroup",
    "DescribeGroups",
    "ListGroups",
    "SaslHandshake",
    "ApiVersions",
    "CreateTopics",
    "DeleteTopics",
    "DeleteRecords",
    "InitProducerId",
    "OffsetForLeaderEpoch",
    "AddPartitionsToTxn",
    "AddOffsetsToTxn",
    "EndTxn",
    "WriteTxnMarkers",
    "TxnOffsetCommit",
    "DescribeAcls",
    "CreateAcls",
    "DeleteAcls",
    "DescribeConfigs",
    "AlterConfigs",
    "AlterReplicaLogDirs",
    "DescribeLogDirs",
    "SaslAuthenticate",
    "CreatePartitions",
    "CreateDelegationToken",
    "RenewDelegationToken",
    "ExpireDelegationToken",
    "DescribeDelegationToken",
    "DeleteGroups",
    "ElectLeaders",
    "IncrementalAlterConfigs",
    "AlterPartitionReassignments",
    "ListPartitionReassignments",
    "OffsetDelete",
    "DescribeClientQuotas",
    "AlterClientQuotas",
    "DescribeUserScramCredentials",
    "AlterUserScramCredentials",
    "Vote",
    "BeginQuorumEpoch",
    "EndQuorumEpoch",
    "DescribeQuorum",
    "AlterPartition",
    "UpdateFeatures",
    "Envelope",
    "FetchSnapshot",
    "DescribeCluster",
    "DescribeProducers",
    "BrokerRegistration",
    "BrokerHeartbeat",
    "UnregisterBroker",
    "DescribeTransactions",
    "ListTransactions",
    "AllocateProducerIds",
    "ConsumerGroupHeartbeat",
    "ConsumerGroupDescribe",
    "ControllerRegistration",
    "GetTelemetrySubscriptions",
    "PushTelemetry",
    "AssignReplicasToDirs",
    "ListConfigResources",
    "DescribeTopicPartitions",
    "ShareGroupHeartbeat",
    "ShareGroupDescribe",
    "ShareFetch",
    "ShareAcknowledge",
    "AddRaftVoter",
    "RemoveRaftVoter",
    "UpdateRaftVoter",
    "InitializeShareGroupState",
    "ReadShareGroupState",
    "WriteShareGroupState",
    "DeleteShareGroupState",
    "ReadShareGroupStateSummary",
    "StreamsGroupHeartbeat",
    "StreamsGroupDescribe",
    "DescribeShareGroupOffsets",
    "AlterShareGroupOffsets",
    "DeleteShareGroupOffsets",
    "StreamsGroupTopologyDescriptionUpdate",
    "UnregisterController",
];

#[derive(Subcommand)]
pub(crate) enum ApiCommand {
    /// List the APIs and versions that a broker supports
    Versions(VersionsArgs),
}

impl ApiCommand {
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Self::Versions(_) => "api versions",
        }
    }
}

#[derive(Args)]
pub(crate) struct VersionsArgs {
    /// Broker to query; the port defaults to 9092 [default: the first reachable one in --brokers]
    #[arg(value_name = "HOST[:PORT]")]
    broker: Option<String>,
}

pub(crate) async fn run(context: &Context, command: ApiCommand) -> Result<Exit, CommandError> {
    let ApiCommand::Versions(arguments) = command;
    let mut apis = match &arguments.broker {
        Some(broker) => connect_to(context, broker).await?.api_versions().to_vec(),
        None => Client::connect(&context.settings).await?.any_broker().await?.api_versions().to_vec(),
    };
    apis.sort_by_key(|api| api.api_key);

    let columns = [
        Column::right("KEY", "key"),
        Column::left("API", "api"),
        Column::right("MIN", "min"),
        Column::right("MAX", "max"),
    ];
    let mut report = Report::new("api versions", &columns);
    for api in apis {
        let name = usize::try_from(api.api_key).ok().and_then(|key| NAMES.get(key));
        report.row(json!({
            "key": api.api_key,
            "api": name,
            "min": api.min_version,
            "max": api.max_version,
        }));
    }
    report.print(&context.terminal)
}

async fn connect_to(context: &Context, broker: &str) -> Result<Connection, Failure> {
    let addresses = parse_brokers(broker);
    let Ok([address]) = addresses.as_deref() else {
        return Err(Failure::usage(broker, format!("'{broker}' is not HOST:PORT")));
    };

    let options = Options::from(&context.settings);
    let timeout = Duration::from_millis(context.settings.timeout_ms);
    Connection::open(address, &options, timeout).await.map_err(ConnectionError::into_failure)
}
