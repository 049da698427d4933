//! AlterReplicaLogDirs (34), versions 1 and 2: assigns replicas to a broker's directories (KIP-113).
//!
//! A broker has one data directory, so nothing moves. The API exists for reassignment plans that name directories, as
//! the rollback plan of `kafka-reassign-partitions` does.

use std::sync::Arc;

use alluvium_protocol::{
    ErrorCode,
    messages::alter_replica_log_dirs::{
        AlterReplicaLogDirPartitionResult, AlterReplicaLogDirTopicResult, AlterReplicaLogDirsRequest,
        AlterReplicaLogDirsResponse,
    },
};
use alluvium_service::{
    broker::{Broker, Context},
    operations::cluster::OwnLogDir,
};

use super::error_response::ErrorResponse;

pub(crate) async fn handle(
    broker: &Arc<Broker>,
    context: &Context,
    request: AlterReplicaLogDirsRequest,
) -> AlterReplicaLogDirsResponse {
    let own = match OwnLogDir::for_altering(broker, context) {
        Ok(own) => own,
        Err(code) => return request.error_response(code.number()),
    };

    let mut results = Vec::new();
    for directory in request.dirs {
        let target = own.find(&directory.path);
        for topic in directory.topics {
            let partitions = topic.partitions.iter().map(|&partition_index| {
                let result = target.and_then(|target| target.check_replica(&topic.name, partition_index));
                let error_code = result.err().map_or(0, ErrorCode::number);
                AlterReplicaLogDirPartitionResult { partition_index, error_code }
            });
            let partitions = partitions.collect();
            results.push(AlterReplicaLogDirTopicResult { topic_name: topic.name, partitions });
        }
    }
    AlterReplicaLogDirsResponse { throttle_time_ms: 0, results }
}
