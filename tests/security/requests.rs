//! Requests that several tests make.

use alluvium::protocol::messages::{
    create_acls::AclCreation, create_topics::CreateTopicsRequest, describe_acls::DescribeAclsRequest,
    fetch::FetchRequest, metadata::MetadataRequest, produce::ProduceRequest,
    sasl_authenticate::SaslAuthenticateResponse,
};
use bytes::Bytes;
use log_store::batch::BatchBuilder;
use replication::metadata::access::acl::{Operation, Permission, ResourceType};
use uuid::Uuid;

use super::{Endpoints, PASSWORD};
use crate::support::wire::Wire;

pub(crate) fn handshake(wire: &mut Wire, mechanism: &str, version: i16) -> i16 {
    wire.call(&make!(sasl_handshake::SaslHandshakeRequest { mechanism: mechanism.into() }), version)
        .error_code
}

pub(crate) fn sasl_authenticate_with(
    wire: &mut Wire,
    message: &str,
    version: i16,
) -> SaslAuthenticateResponse {
    wire.call(
        &make!(sasl_authenticate::SaslAuthenticateRequest { auth_bytes: Bytes::from(message.to_owned()) }),
        version,
    )
}

/// Authenticates with SASL/PLAIN.
pub(crate) fn authenticate(wire: &mut Wire, user: &str, password: &str) -> SaslAuthenticateResponse {
    assert_eq!(handshake(wire, "PLAIN", 1), 0);
    sasl_authenticate_with(wire, &format!("\0{user}\0{password}"), 2)
}

impl Endpoints {
    pub(crate) fn connect_as(&self, user: &str) -> Wire {
        let mut wire = Wire::open(&self.secured);
        assert_eq!(authenticate(&mut wire, user, PASSWORD).error_code, 0, "{user}");
        wire
    }
}

/// An ACL for the cluster, or for the prefix `t` (topics), `g` (groups) or `x` (transactional IDs).
pub(crate) fn acl(
    user: &str,
    permission: Permission,
    (kind, operation): (ResourceType, Operation),
) -> AclCreation {
    let (name, resource_pattern_type) = match kind {
        ResourceType::Topic => ("t", 4),
        ResourceType::Group => ("g", 4),
        ResourceType::TransactionalId => ("x", 4),
        _ => ("kafka-cluster", 3),
    };
    AclCreation {
        resource_type: kind as i8,
        resource_name: name.into(),
        resource_pattern_type,
        principal: format!("User:{user}").into(),
        host: "*".into(),
        operation: operation as i8,
        permission_type: permission as i8,
    }
}

/// The filter that finds all ACLs of a user.
pub(crate) fn acls_of(user: &str) -> DescribeAclsRequest {
    make!(describe_acls::DescribeAclsRequest {
        resource_type_filter: 1,
        pattern_type_filter: 1,
        operation: 1,
        permission_type: 1,
        principal_filter: Some(format!("User:{user}").into())
    })
}

pub(crate) fn create(topic: &str, num_partitions: i32) -> CreateTopicsRequest {
    make!(create_topics::CreateTopicsRequest {
        topics: vec![make!(create_topics::CreatableTopic {
            name: topic.into(),
            num_partitions,
            replication_factor: 1
        })]
    })
}

pub(crate) fn metadata(topic: &str) -> MetadataRequest {
    make!(metadata::MetadataRequest {
        topics: Some(vec![make!(metadata::MetadataRequestTopic { name: Some(topic.into()) })])
    })
}

/// A Produce request to the topic `t` with one record of `bytes` bytes.
pub(crate) fn produce(topic_id: Uuid, index: i32, mut batch: BatchBuilder, bytes: usize) -> ProduceRequest {
    batch.append(1, None, Some(&vec![b'x'; bytes]), &[]);
    let partitions = vec![make!(produce::PartitionData { index, records: Some(batch.build().to_bytes()) })];
    make!(produce::ProduceRequest {
        acks: -1,
        timeout_ms: 30_000,
        topics: vec![make!(produce::TopicData { name: "t".into(), topic_id, partitions })]
    })
}

/// A fetch of the first batch of a topic.
pub(crate) fn fetch(topic: &str, topic_id: Uuid) -> FetchRequest {
    let partitions = vec![make!(fetch::FetchPartition { partition_max_bytes: 1 })];
    make!(fetch::FetchRequest {
        min_bytes: 1,
        topics: vec![make!(fetch::FetchTopic { name: topic.into(), topic_id, partitions })]
    })
}
