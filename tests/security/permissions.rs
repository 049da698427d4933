//! Calls every API version as every kind of principal, and compares the results with a model of the required
//! permissions.
//!
//! The principals include a super user and a user without ACLs. Each permission (an operation on a resource type) adds
//! two more users: one has only that permission, and the other has every permission except that one. Most requests are
//! validate-only or name a nonexistent partition, so they have no effect even when authorized.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Debug,
    ops::RangeBounds,
};

use alluvium::{
    api::APIS,
    protocol::{Request, Str},
};
use log_store::batch::{BatchBuilder, TRANSACTIONAL_BIT};
use replication::metadata::access::acl::{
    Operation::{
        self, All, Alter, AlterConfigs, ClusterAction, Create, Delete, Describe, DescribeConfigs,
        IdempotentWrite, Read, Write,
    },
    Permission::{Allow, Deny},
    ResourceType::{self, Cluster, Group, Topic, TransactionalId},
};
use uuid::Uuid;

use super::{
    Endpoints,
    requests::{acl, acls_of, create, fetch, metadata, produce},
    start,
};
use crate::support::{wait::eventually, wire::Wire};

type Right = (ResourceType, Operation);

const RIGHTS: [(ResourceType, &[Operation]); 4] = [
    (Topic, &[Read, Write, Create, Delete, Alter, Describe, DescribeConfigs, AlterConfigs]),
    (Group, &[Read, Delete, Describe]),
    (
        Cluster,
        &[Create, Delete, Alter, Describe, ClusterAction, DescribeConfigs, AlterConfigs, IdempotentWrite],
    ),
    (TransactionalId, &[Write, Describe]),
];

#[derive(Clone, Copy, Debug)]
enum Principal {
    Super,
    Nobody,
    Only(Right),
    AllBut(Right),
}

impl Principal {
    fn may(self, wanted: Right) -> bool {
        match self {
            Self::Super => true,
            Self::Nobody => false,
            Self::AllBut(denied) => denied != wanted,
            Self::Only((kind, operation)) => {
                let implied = match operation {
                    Read | Write | Delete | Alter => Describe,
                    AlterConfigs => DescribeConfigs,
                    other => other,
                };
                [(kind, operation), (kind, implied)].contains(&wanted)
            }
        }
    }

    /// The expected authorization error code if the principal has none of the permissions in `any`. The resource type
    /// of `any[0]` determines the code.
    fn lacks(self, any: &[Right]) -> Option<i64> {
        let code = match any[0].0 {
            Topic => 29,
            Group => 30,
            Cluster => 31,
            _ => 53,
        };
        (!any.iter().any(|right| self.may(*right))).then_some(code)
    }
}

/// The numeric values of all fields whose names end with `end`, parsed from a response's debug output.
fn fields<'a>(response: &'a str, end: &'a str) -> impl Iterator<Item = i64> + 'a {
    response
        .split(end)
        .skip(1)
        .filter_map(|rest| rest.strip_prefix(": ")?.split([',', ' ']).next()?.parse().ok())
}

/// Sends requests as one principal at a time and accumulates the results.
struct AccessProbe {
    who: Principal,
    wire: Wire,
    is_ours: bool,
    requested: BTreeSet<(i16, i16)>,
    /// One example failure per failed check, keyed by source line.
    wrong: BTreeMap<u32, String>,
    operations: BTreeSet<String>,
}

impl AccessProbe {
    #[track_caller]
    fn expect<R: Request<Response: Debug>>(
        &mut self,
        versions: impl RangeBounds<i16>,
        request: &R,
        holds: impl Fn(&str) -> bool,
    ) {
        let api = APIS.iter().find(|api| api.key == R::KEY).expect("a served API");
        // Kafka 4 removed the oldest versions of these APIs.
        let oldest = match api.name {
            "CreateTopics" => 2,
            "DeleteTopics" | "DescribeConfigs" => 1,
            _ => 0,
        };
        for version in (api.served_from..=api.max).filter(|version| versions.contains(version)) {
            self.requested.insert((api.key, version));
            // ApiVersions v5 is newer than the Kafka that this is compared with.
            if version >= oldest && (api.name, version) != ("ApiVersions", 5) || self.is_ours {
                let response = format!(
                    "{:?}",
                    self.wire.try_call(request, version).unwrap_or_else(|| panic!("{} {version}", api.name))
                );
                let bits = fields(&response, "authorized_operations").filter(|bits| *bits >= 0);
                self.operations.extend(bits.map(|bits| format!("{:?} {} {bits:b}", self.who, api.name)));
                if !holds(&response) {
                    self.wrong.insert(
                        std::panic::Location::caller().line(),
                        format!("{:?} v{version} {response:.600}", self.who),
                    );
                }
            }
        }
    }

    /// Checks that `code` is the only authorization error in the response.
    #[track_caller]
    fn gets<R: Request<Response: Debug>>(
        &mut self,
        versions: impl RangeBounds<i16>,
        request: &R,
        code: Option<i64>,
    ) {
        self.expect(versions, request, |response| {
            let codes = fields(response, " error_code").chain(fields(response, "partition_error_code"));
            codes.filter(|code| [29, 30, 31, 53].contains(code)).collect::<BTreeSet<_>>().into_iter().eq(code)
        });
    }

    /// Checks that the request requires every permission in `all`, and that the first missing one determines the error
    /// code.
    #[track_caller]
    fn needs<R: Request<Response: Debug>>(
        &mut self,
        versions: impl RangeBounds<i16>,
        all: &[Right],
        request: R,
    ) {
        self.gets(versions, &request, all.iter().find_map(|right| self.who.lacks(&[*right])));
    }

    /// Checks that the response contains `text` if and only if `may` is true.
    #[track_caller]
    fn shows<R: Request<Response: Debug>>(
        &mut self,
        versions: impl RangeBounds<i16>,
        request: &R,
        text: &str,
        may: bool,
    ) {
        self.expect(versions, request, |response| response.contains(text) == may);
    }

    fn records(&mut self, id: Uuid) {
        self.needs(.., &[(Topic, Write)], produce(id, 9, BatchBuilder::default(), 1));
        let mut transactional =
            produce(id, 9, BatchBuilder::default().producer(1, 0, 0).attributes(TRANSACTIONAL_BIT), 1);
        transactional.transactional_id = Some("x".into());
        self.needs(.., &[(TransactionalId, Write), (Topic, Write)], transactional);
        self.needs(.., &[(Topic, Read)], fetch("t", id));
        self.needs(..=12, &[(Topic, Read)], fetch("t-none", id));
        let mut as_replica = fetch("t", id);
        (as_replica.replica_id, as_replica.replica_state.replica_id) = (7, 7);
        self.gets(.., &as_replica, self.who.lacks(&[(Cluster, ClusterAction)]).and(Some(29)));
        for name in ["t", "t-none"] {
            let topics = vec![make!(list_offsets::ListOffsetsTopic { name: name.into(), partitions: one() })];
            self.needs(.., &[(Topic, Describe)], make!(list_offsets::ListOffsetsRequest { topics }));
            let topics = vec![make!(offset_for_leader_epoch::OffsetForLeaderTopic {
                topic: name.into(),
                partitions: one()
            })];
            self.gets(
                ..,
                &make!(offset_for_leader_epoch::OffsetForLeaderEpochRequest { topics }),
                self.who.lacks(&[(Topic, Describe), (Cluster, ClusterAction)]),
            );
            let topics =
                vec![make!(delete_records::DeleteRecordsTopic { name: name.into(), partitions: one() })];
            self.needs(.., &[(Topic, Delete)], make!(delete_records::DeleteRecordsRequest { topics }));
            let topics =
                vec![make!(describe_producers::TopicRequest { name: name.into(), partition_indexes: one() })];
            self.needs(.., &[(Topic, Read)], make!(describe_producers::DescribeProducersRequest { topics }));
        }
    }

    fn topics(&mut self, topic_id: Uuid, admin: &mut Wire) {
        let (who, sees) = (self.who, self.who.may((Topic, Describe)));
        let creates = who.lacks(&[(Topic, Create), (Cluster, Create)]);
        let mut named = metadata("t");
        (named.include_cluster_authorized_operations, named.include_topic_authorized_operations) =
            (true, true);
        self.shows(10.., &named, &topic_id.to_string(), sees);
        self.needs(.., &[(Topic, Describe)], named);
        let by_id = make!(metadata::MetadataRequest {
            topics: Some(vec![make!(metadata::MetadataRequestTopic { topic_id })])
        });
        self.shows(12.., &by_id, "\"t\"", sees);
        self.shows(.., &make!(metadata::MetadataRequest {}), "\"t\"", sees);
        let new = format!("t-{who:?}").replace(['(', ')', ',', ' '], "");
        self.gets(12.., &metadata(&new), who.lacks(&[(Topic, Describe)]).or(creates));
        let topics = vec![make!(describe_topic_partitions::TopicRequest { name: "t".into() })];
        self.needs(
            ..,
            &[(Topic, Describe)],
            make!(describe_topic_partitions::DescribeTopicPartitionsRequest { topics }),
        );
        self.shows(.., &make!(describe_topic_partitions::DescribeTopicPartitionsRequest {}), "\"t\"", sees);
        self.gets(.., &create("t", 1), creates);
        let mut validated = create("t-none", 1);
        validated.validate_only = true;
        self.shows(7.., &validated, "retention.ms", creates.is_none() && who.may((Topic, DescribeConfigs)));
        let topics = vec![make!(create_partitions::CreatePartitionsTopic { name: "t".into() })];
        self.needs(
            ..,
            &[(Topic, Alter)],
            make!(create_partitions::CreatePartitionsRequest { topics, timeout_ms: 30_000 }),
        );
        let delete = |name: &str| {
            make!(delete_topics::DeleteTopicsRequest {
                topic_names: vec![name.into()],
                topics: vec![make!(delete_topics::DeleteTopicState { name: Some(name.into()) })],
                timeout_ms: 30_000
            })
        };
        let hidden = who.lacks(&[(Topic, Describe), (Cluster, Delete)]);
        self.gets(.., &delete("t-none"), hidden);
        admin.call(&create("t-doomed", 1), 7);
        self.gets(.., &delete("t-doomed"), hidden.or(who.lacks(&[(Topic, Delete), (Cluster, Delete)])));
    }

    fn groups(&mut self, topic_id: Uuid) {
        let (who, g) = (self.who, || Str::from("g"));
        self.needs(
            ..,
            &[(Group, Describe)],
            make!(find_coordinator::FindCoordinatorRequest { key: g(), coordinator_keys: vec![g()] }),
        );
        self.needs(.., &[(Group, Read)], make!(join_group::JoinGroupRequest { group_id: g() }));
        self.needs(
            ..,
            &[(Group, Read)],
            make!(sync_group::SyncGroupRequest {
                group_id: g(),
                protocol_type: Some(g()),
                protocol_name: Some(g())
            }),
        );
        self.needs(.., &[(Group, Read)], make!(heartbeat::HeartbeatRequest { group_id: g() }));
        self.needs(
            ..,
            &[(Group, Read)],
            make!(leave_group::LeaveGroupRequest { group_id: g(), members: one() }),
        );
        self.needs(..10, &[(Group, Read), (Topic, Read)], commit("t-none"));
        let mut by_id = commit("");
        by_id.topics[0].topic_id = topic_id;
        self.needs(10.., &[(Group, Read), (Topic, Read)], by_id);
        let topics =
            vec![make!(offset_delete::OffsetDeleteRequestTopic { name: "t-none".into(), partitions: one() })];
        self.needs(
            ..,
            &[(Group, Delete), (Topic, Read)],
            make!(offset_delete::OffsetDeleteRequest { group_id: g(), topics }),
        );
        let mut offsets = make!(offset_fetch::OffsetFetchRequest {
            group_id: g(),
            groups: vec![make!(offset_fetch::OffsetFetchRequestGroup { group_id: g() })]
        });
        let sees = who.may((Group, Describe)) && who.may((Topic, Describe));
        self.shows(2..10, &offsets, "\"t\"", sees);
        self.shows(10.., &offsets, &topic_id.to_string(), sees);
        offsets.topics = Some(vec![make!(offset_fetch::OffsetFetchRequestTopic {
            name: "t".into(),
            partition_indexes: one()
        })]);
        offsets.groups[0].topics = Some(vec![make!(offset_fetch::OffsetFetchRequestTopics {
            name: "t".into(),
            topic_id,
            partition_indexes: one()
        })]);
        self.shows(.., &offsets, "committed_offset: 0", sees);
        self.needs(.., &[(Group, Describe), (Topic, Describe)], offsets);
        self.needs(
            ..,
            &[(Group, Describe)],
            make!(describe_groups::DescribeGroupsRequest {
                groups: vec![g()],
                include_authorized_operations: true
            }),
        );
        self.shows(
            ..,
            &make!(list_groups::ListGroupsRequest {}),
            "\"g\"",
            who.may((Group, Describe)) || who.may((Cluster, Describe)),
        );
        self.needs(
            ..,
            &[(Group, Delete)],
            make!(delete_groups::DeleteGroupsRequest { groups_names: vec!["g-none".into()] }),
        );
    }

    fn newer_groups(&mut self, topic_id: Uuid) {
        let (g, t) = (|| Str::from("g-none"), || Str::from("t-none"));
        let (joins, describes) = (&[(Group, Read), (Topic, Describe)], &[(Group, Describe)]);
        self.needs(
            ..,
            joins,
            make!(consumer_group_heartbeat::ConsumerGroupHeartbeatRequest {
                group_id: g(),
                member_id: g(),
                member_epoch: 1,
                subscribed_topic_names: Some(vec![t()])
            }),
        );
        self.needs(
            ..,
            joins,
            make!(share_group_heartbeat::ShareGroupHeartbeatRequest {
                group_id: g(),
                member_id: g(),
                member_epoch: 1,
                subscribed_topic_names: Some(vec![t()])
            }),
        );
        self.needs(
            ..,
            describes,
            make!(consumer_group_describe::ConsumerGroupDescribeRequest { group_ids: vec![g()] }),
        );
        self.needs(
            ..,
            describes,
            make!(share_group_describe::ShareGroupDescribeRequest { group_ids: vec![g()] }),
        );
        let reads = &[(Group, Read), (Topic, Read)];
        for version in 1..=2 {
            let partitions = vec![make!(share_fetch::FetchPartition { partition_index: 9 })];
            let mut topics = vec![make!(share_fetch::FetchTopic { topic_id, partitions })];
            self.needs(
                version..=version,
                reads,
                make!(share_fetch::ShareFetchRequest {
                    group_id: Some(g()),
                    member_id: Some(g()),
                    max_records: 1,
                    topics: topics.clone()
                }),
            );
            topics[0].partitions[0].acknowledgement_batches =
                vec![make!(share_fetch::AcknowledgementBatch { acknowledge_types: vec![1] })];
            self.needs(
                version..=version,
                reads,
                make!(share_acknowledge::ShareAcknowledgeRequest {
                    group_id: Some(g()),
                    member_id: Some(g()),
                    share_session_epoch: 1,
                    topics
                }),
            );
            self.wire.call(
                &make!(share_acknowledge::ShareAcknowledgeRequest {
                    group_id: Some(g()),
                    member_id: Some(g()),
                    share_session_epoch: -1
                }),
                1,
            );
        }
        let topics = Some(vec![make!(describe_share_group_offsets::RequestTopic {
            topic_name: t(),
            partitions: one()
        })]);
        let groups = vec![make!(describe_share_group_offsets::RequestGroup { group_id: g(), topics })];
        self.needs(
            ..,
            &[(Group, Describe), (Topic, Describe)],
            make!(describe_share_group_offsets::DescribeShareGroupOffsetsRequest { groups }),
        );
        let topics =
            vec![make!(alter_share_group_offsets::RequestTopic { topic_name: t(), partitions: one() })];
        self.needs(
            ..,
            reads,
            make!(alter_share_group_offsets::AlterShareGroupOffsetsRequest {
                group_id: "g-share".into(),
                topics
            }),
        );
        let topics = vec![make!(delete_share_group_offsets::RequestTopic { topic_name: t() })];
        self.needs(
            ..,
            &[(Group, Delete), (Topic, Read)],
            make!(delete_share_group_offsets::DeleteShareGroupOffsetsRequest {
                group_id: "g-share".into(),
                topics
            }),
        );
    }

    fn transactions(&mut self) {
        let (who, x) = (self.who, || Str::from("x-none"));
        let (writes, describes) = ((TransactionalId, Write), (TransactionalId, Describe));
        self.needs(
            1..,
            &[describes],
            make!(find_coordinator::FindCoordinatorRequest {
                key_type: 1,
                key: x(),
                coordinator_keys: vec![x()]
            }),
        );
        self.gets(
            ..,
            &make!(init_producer_id::InitProducerIdRequest {}),
            who.lacks(&[(Cluster, IdempotentWrite), (Topic, Write)]),
        );
        self.needs(
            ..,
            &[writes],
            make!(init_producer_id::InitProducerIdRequest { transactional_id: Some(x()) }),
        );
        let topics = vec![make!(add_partitions_to_txn::AddPartitionsToTxnTopic {
            name: "t".into(),
            partitions: one()
        })];
        let transactions = vec![make!(add_partitions_to_txn::AddPartitionsToTxnTransaction {
            transactional_id: x(),
            topics: topics.clone()
        })];
        let add = make!(add_partitions_to_txn::AddPartitionsToTxnRequest {
            transactions,
            v3_and_below_transactional_id: x(),
            v3_and_below_topics: topics
        });
        self.needs(..=3, &[writes, (Topic, Write)], add.clone());
        self.needs(4.., &[(Cluster, ClusterAction)], add);
        self.needs(
            ..,
            &[writes, (Group, Read)],
            make!(add_offsets_to_txn::AddOffsetsToTxnRequest { transactional_id: x(), group_id: "g".into() }),
        );
        self.needs(.., &[writes], make!(end_txn::EndTxnRequest { transactional_id: x() }));
        let topics = vec![make!(txn_offset_commit::TxnOffsetCommitRequestTopic {
            name: "t-none".into(),
            partitions: one()
        })];
        self.needs(
            ..,
            &[writes, (Group, Read), (Topic, Read)],
            make!(txn_offset_commit::TxnOffsetCommitRequest {
                transactional_id: x(),
                group_id: "g".into(),
                topics
            }),
        );
        let topics = vec![make!(write_txn_markers::WritableTxnMarkerTopic {
            name: "t-none".into(),
            partition_indexes: one()
        })];
        let markers = vec![make!(write_txn_markers::WritableTxnMarker { topics })];
        self.gets(
            ..,
            &make!(write_txn_markers::WriteTxnMarkersRequest { markers }),
            who.lacks(&[(Cluster, Alter), (Cluster, ClusterAction)]),
        );
        self.needs(
            ..,
            &[describes],
            make!(describe_transactions::DescribeTransactionsRequest { transactional_ids: vec![x()] }),
        );
        self.shows(.., &make!(list_transactions::ListTransactionsRequest {}), "\"x\"", who.may(describes));
    }

    fn cluster(&mut self) {
        let (describes, alters) = (&[(Cluster, Describe)], &[(Cluster, Alter)]);
        self.needs(.., &[], make!(api_versions::ApiVersionsRequest {}));
        self.needs(
            ..,
            &[],
            make!(describe_cluster::DescribeClusterRequest { include_cluster_authorized_operations: true }),
        );
        for (kind, resource_type, name) in [(Topic, 2, "t"), (Cluster, 4, "")] {
            let resources = vec![make!(describe_configs::DescribeConfigsResource {
                resource_type,
                resource_name: name.into()
            })];
            self.needs(
                ..,
                &[(kind, DescribeConfigs)],
                make!(describe_configs::DescribeConfigsRequest { resources }),
            );
            let resources = vec![make!(alter_configs::AlterConfigsResource {
                resource_type,
                resource_name: name.into()
            })];
            self.needs(
                ..,
                &[(kind, AlterConfigs)],
                make!(alter_configs::AlterConfigsRequest { resources, validate_only: true }),
            );
            let resources = vec![make!(incremental_alter_configs::AlterConfigsResource {
                resource_type,
                resource_name: name.into()
            })];
            self.needs(
                ..,
                &[(kind, AlterConfigs)],
                make!(incremental_alter_configs::IncrementalAlterConfigsRequest {
                    resources,
                    validate_only: true
                }),
            );
        }
        // Broker loggers.
        if self.is_ours {
            let (resource_type, name) = (8, "1");
            let resources = vec![make!(describe_configs::DescribeConfigsResource {
                resource_type,
                resource_name: name.into()
            })];
            self.needs(
                ..,
                &[(Cluster, DescribeConfigs)],
                make!(describe_configs::DescribeConfigsRequest { resources }),
            );
            let resources = vec![make!(incremental_alter_configs::AlterConfigsResource {
                resource_type,
                resource_name: name.into()
            })];
            self.needs(
                ..,
                &[(Cluster, AlterConfigs)],
                make!(incremental_alter_configs::IncrementalAlterConfigsRequest { resources }),
            );
        }
        self.needs(
            ..,
            &[(Cluster, DescribeConfigs)],
            make!(list_config_resources::ListConfigResourcesRequest {}),
        );
        self.shows(
            ..,
            &make!(describe_log_dirs::DescribeLogDirsRequest {}),
            "log_dir",
            self.who.may(describes[0]),
        );
        let topics = vec![make!(alter_replica_log_dirs::AlterReplicaLogDirTopic {
            name: "t".into(),
            partitions: one()
        })];
        let dirs = vec![make!(alter_replica_log_dirs::AlterReplicaLogDir { path: "/none".into(), topics })];
        self.needs(.., alters, make!(alter_replica_log_dirs::AlterReplicaLogDirsRequest { dirs }));
        let topics = vec![make!(describe_quorum::TopicRequest {
            topic_name: "__cluster_metadata".into(),
            partitions: one()
        })];
        self.needs(.., describes, make!(describe_quorum::DescribeQuorumRequest { topics }));
        let topics = vec![make!(elect_leaders::TopicPartitions { topic: "t".into(), partitions: one() })];
        self.needs(.., alters, make!(elect_leaders::ElectLeadersRequest { topic_partitions: Some(topics) }));
        self.needs(.., alters, make!(alter_partition_reassignments::AlterPartitionReassignmentsRequest {}));
        self.needs(.., describes, make!(list_partition_reassignments::ListPartitionReassignmentsRequest {}));
        self.needs(.., alters, make!(unregister_broker::UnregisterBrokerRequest { broker_id: 99 }));
        self.needs(.., alters, make!(update_features::UpdateFeaturesRequest { feature_updates: one() }));
        self.needs(.., describes, acls_of("none"));
        self.needs(
            ..,
            alters,
            make!(create_acls::CreateAclsRequest { creations: vec![acl("other", Deny, (Group, Read))] }),
        );
        self.needs(.., alters, make!(delete_acls::DeleteAclsRequest { filters: vec![acls_of("none")] }));
        self.needs(
            ..,
            describes,
            make!(describe_user_scram_credentials::DescribeUserScramCredentialsRequest {
                users: Some(one())
            }),
        );
        self.needs(
            ..,
            alters,
            make!(alter_user_scram_credentials::AlterUserScramCredentialsRequest { deletions: one() }),
        );
        self.needs(
            ..,
            &[(Cluster, DescribeConfigs)],
            make!(describe_client_quotas::DescribeClientQuotasRequest {}),
        );
        self.needs(
            ..,
            &[(Cluster, AlterConfigs)],
            make!(alter_client_quotas::AlterClientQuotasRequest { entries: one() }),
        );
        self.needs(.., &[], make!(sasl_authenticate::SaslAuthenticateRequest {}));
        self.needs(.., &[], make!(sasl_handshake::SaslHandshakeRequest {}));
    }
}

fn one<T: Default>() -> Vec<T> {
    vec![T::default()]
}

fn commit(topic: &str) -> alluvium::protocol::messages::offset_commit::OffsetCommitRequest {
    let topics =
        vec![make!(offset_commit::OffsetCommitRequestTopic { name: topic.into(), partitions: one() })];
    make!(offset_commit::OffsetCommitRequest { group_id: "g".into(), topics })
}

/// Checks a broker against the model. Returns the authorized operations listed in its responses.
pub(crate) fn check(endpoints: &Endpoints) -> BTreeSet<String> {
    let rights =
        RIGHTS.iter().flat_map(|(kind, operations)| operations.iter().map(|operation| (*kind, *operation)));
    let principals = [Principal::Super, Principal::Nobody]
        .into_iter()
        .chain(rights.flat_map(|right| [Principal::Only(right), Principal::AllBut(right)]));
    let principals: Vec<_> = principals.enumerate().map(|(at, who)| (format!("u{at}"), who)).collect();
    let creations = principals.iter().flat_map(|(user, who)| match *who {
        Principal::Super | Principal::Nobody => Vec::new(),
        Principal::Only(right) => vec![acl(user, Allow, right)],
        Principal::AllBut(right) => RIGHTS
            .iter()
            .map(|(kind, _)| acl(user, Allow, (*kind, All)))
            .chain([acl(user, Deny, right)])
            .collect(),
    });
    let mut admin = Wire::open(&endpoints.open);
    admin.call(&make!(create_acls::CreateAclsRequest { creations: creations.collect() }), 3);
    let id = admin.call(&create("t", 1), 7).topics[0].topic_id;
    eventually("there are a group and a transactional id", || {
        for key_type in 0..2 {
            _ = admin.call(&make!(find_coordinator::FindCoordinatorRequest { key_type, key: "x".into() }), 3)
        }
        let begin = make!(init_producer_id::InitProducerIdRequest {
            transactional_id: Some("x".into()),
            transaction_timeout_ms: 60_000
        });
        admin.call(&commit("t"), 8).topics[0].partitions[0].error_code == 0
            && admin.call(&begin, 4).error_code == 0
    });
    // Create the share group first, because Kafka checks that it exists before reporting topic authorization errors.
    for member_epoch in [0, -1] {
        let (group_id, subscribed_topic_names) = ("g-share".into(), Some(vec!["t-none".into()]));
        let share_heartbeat = make!(share_group_heartbeat::ShareGroupHeartbeatRequest {
            group_id,
            member_id: "m".into(),
            member_epoch,
            subscribed_topic_names
        });
        eventually("there is a share group", || admin.call(&share_heartbeat, 1).error_code == 0);
    }
    let is_ours = admin.call(&make!(api_versions::ApiVersionsRequest {}), 0).api_keys.len() == APIS.len();
    let (requested, wrong, operations) = Default::default();
    let mut survey = AccessProbe {
        who: Principal::Super,
        wire: endpoints.connect_as("u0"),
        is_ours,
        requested,
        wrong,
        operations,
    };
    for (user, who) in principals {
        (survey.who, survey.wire) = (who, endpoints.connect_as(&user));
        survey.records(id);
        survey.topics(id, &mut admin);
        survey.groups(id);
        survey.newer_groups(id);
        survey.transactions();
        survey.cluster();
    }
    assert!(survey.wrong.is_empty(), "ours: {is_ours}, by line: {:#?}", survey.wrong);
    for api in APIS {
        assert!(
            (api.served_from..=api.max).all(|version| survey.requested.contains(&(api.key, version))),
            "{} is left out",
            api.name
        );
    }
    survey.operations
}

#[test]
fn authorization_matches_the_model() {
    let (_broker, endpoints) = start(&[]);
    check(&endpoints);
}

/// Each item in a request is authorized separately. Deleting an ACL revokes access, even for a pending fetch.
#[test]
fn acls_apply_per_item_and_to_pending_fetches() {
    let (broker, endpoints) = start(&[]);
    let (mut admin, mut user) = (Wire::open(&endpoints.open), endpoints.connect_as("u1"));
    admin.call(&make!(create_acls::CreateAclsRequest { creations: vec![acl("u1", Allow, (Topic, All))] }), 3);
    let mut both = create("t", 1);
    both.topics.extend(create("secret", 1).topics);
    let made = user.call(&both, 7).topics;
    assert_eq!(
        made.iter().map(|it| (&*it.name, it.error_code)).collect::<Vec<_>>(),
        [("t", 0), ("secret", 29)]
    );
    assert_eq!(admin.call(&make!(metadata::MetadataRequest {}), 12).topics.len(), 1);
    broker.wait_for_log(
        r#"api="CreateTopics" operation="create" resource="topic:secret" rule="no ACL allows it""#,
    );
    let mut waiting = fetch("t", made[0].topic_id);
    waiting.max_wait_ms = 25_000;
    let sent = user.send(&waiting, 13);
    admin.call(&make!(delete_acls::DeleteAclsRequest { filters: vec![acls_of("u1")] }), 3);
    admin.call(&produce(made[0].topic_id, 0, BatchBuilder::default(), 1), 13);
    let response = user.receive::<alluvium::protocol::messages::fetch::FetchRequest>(13, sent);
    let partition = &response.responses[0].partitions[0];
    assert_eq!((partition.error_code, partition.records.len()), (29, 0));
}

/// A regex subscription matches only topics that the member may describe. A user cannot describe a group that consumes
/// topics hidden from that user.
#[test]
fn groups_show_no_hidden_topic() {
    let (_broker, endpoints) = start(&["group.consumer.assignment.interval.ms=0"]);
    let (mut admin, mut user) = (Wire::open(&endpoints.open), endpoints.connect_as("u1"));
    admin.call(
        &make!(create_acls::CreateAclsRequest {
            creations: [Topic, Group].map(|kind| acl("u1", Allow, (kind, Read))).into()
        }),
        3,
    );
    let [seen, _] = ["t", "secret"].map(|name| admin.call(&create(name, 1), 7).topics[0].topic_id);
    admin.call(&make!(find_coordinator::FindCoordinatorRequest { key: "g".into() }), 3);
    let join = make!(consumer_group_heartbeat::ConsumerGroupHeartbeatRequest {
        group_id: "g".into(),
        member_id: "m".into(),
        rebalance_timeout_ms: 9000,
        subscribed_topic_regex: Some(".*".into()),
        topic_partitions: Some(Vec::new())
    });
    let assigned = user.call(&join, 1).assignment.expect("an assignment").topic_partitions;
    assert!(assigned.iter().map(|it| it.topic_id).eq([seen]));
    admin.call(&join, 1);
    admin.call(
        &make!(share_group_heartbeat::ShareGroupHeartbeatRequest {
            group_id: "g2".into(),
            member_id: "m".into(),
            subscribed_topic_names: Some(vec!["secret".into()])
        }),
        1,
    );
    let consumers = user
        .call(
            &make!(consumer_group_describe::ConsumerGroupDescribeRequest { group_ids: vec!["g".into()] }),
            1,
        )
        .groups
        .remove(0);
    let share_groups = user
        .call(&make!(share_group_describe::ShareGroupDescribeRequest { group_ids: vec!["g2".into()] }), 1)
        .groups
        .remove(0);
    assert_eq!(
        (consumers.error_code, share_groups.error_code, consumers.members.len() + share_groups.members.len()),
        (29, 29, 0)
    );
}
