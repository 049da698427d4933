//! Serves the requests that other nodes forward to this one.

use std::sync::Arc;

use alluvium_protocol::{
    Request, RequestHeader,
    header::key_and_version,
    messages::{
        alter_client_quotas::AlterClientQuotasRequest, alter_configs::AlterConfigsRequest,
        alter_partition_reassignments::AlterPartitionReassignmentsRequest,
        alter_user_scram_credentials::AlterUserScramCredentialsRequest, create_acls::CreateAclsRequest,
        create_partitions::CreatePartitionsRequest, create_topics::CreateTopicsRequest,
        delete_acls::DeleteAclsRequest, delete_topics::DeleteTopicsRequest,
        describe_quorum::DescribeQuorumRequest, elect_leaders::ElectLeadersRequest, fetch::FetchRequest,
        incremental_alter_configs::IncrementalAlterConfigsRequest,
        unregister_broker::UnregisterBrokerRequest, update_features::UpdateFeaturesRequest,
    },
};
use bytes::Bytes;
use replication::Cancellation;

use super::{CallId, erased::Descriptor, kafka::context_of, wire};
use crate::{
    broker::{Broker, BrokerInternals},
    context::Context,
    tasks::blocking::run_cancellable,
};

/// Installs the handler of forwarded Kafka requests. `handler` gets the identity of the original client, and
/// returns the response frame, or `None` if the Kafka server has stopped.
pub fn serve_peers<F: Future<Output = Bytes> + Send>(
    broker: &Arc<Broker>,
    handler: impl Fn(Context, Bytes) -> Option<F> + Clone + Send + Sync + 'static,
) {
    if broker.config().peers.is_none() {
        return;
    }

    let weak = Arc::downgrade(broker);
    broker.node.set_client_handler(Arc::new(move |frame, cancellation| {
        let broker = weak.upgrade();
        let handler = handler.clone();
        Box::pin(async move {
            let broker = broker?;
            if wire::is_call(&frame) {
                return Some(respond(broker, &frame, cancellation).await);
            }

            let header = RequestHeader::decode(frame.clone(), i16::MAX).ok();
            let Some(context) = header.and_then(|(header, _)| context_of(&header.client_id)) else {
                return Some(Bytes::new());
            };

            let key = key_and_version(&frame).map(|(key, _)| key);
            // ElectLeaders is forwarded only for unclean elections, which need the controller.
            let needs_controller = |key| is_controller_api(key) || key == ElectLeadersRequest::KEY;
            let _guard = if key.is_some_and(needs_controller) {
                Some(broker.node.controller_guard().await?)
            } else {
                None
            };

            let cancellation = (key == Some(FetchRequest::KEY)).then_some(cancellation);
            Some(unless_cancelled(cancellation, Box::pin(handler(context, frame)?)).await)
        })
    }));
}

pub(super) fn accept(broker: &mut Broker, call: &'static Descriptor) {
    assert!(!accepts(broker, call.id), "two calls have the ID {:?}", call.id);
    broker.extend(call);
}

pub(super) fn accepts(broker: &Broker, id: CallId) -> bool {
    broker.extensions::<Descriptor>().iter().any(|call| call.id == id)
}

async fn respond(broker: Arc<Broker>, frame: &[u8], cancellation: Cancellation) -> Bytes {
    let Some((call, user)) = wire::decode_call(broker.extensions(), frame) else { return Bytes::new() };
    let descriptor = call.descriptor();
    let cancellation = call.is_cancellable().then_some(cancellation);

    let response = async {
        let result = call.run(broker, user).await;
        let encode = || wire::encode_result(descriptor, result);
        if descriptor.has_large_response {
            run_cancellable(encode).await.unwrap_or_default()
        } else {
            encode()
        }
    };
    unless_cancelled(cancellation, response).await
}

/// Ends a read early, with an empty response. Otherwise the long polls that clients abandon on other nodes would pile up
/// here, each with about 10 kB outside the memory budget. Writes get no `cancellation`, because they have to complete.
async fn unless_cancelled(
    cancellation: Option<Cancellation>,
    response: impl Future<Output = Bytes>,
) -> Bytes {
    tokio::select! {
        biased;
        response = response => response,
        () = cancellation.unwrap_or_default().wait() => Bytes::new(),
    }
}

/// Whether an API must be forwarded to the controller: those that change cluster metadata, and DescribeQuorum.
const fn is_controller_api(key: i16) -> bool {
    matches!(
        key,
        AlterClientQuotasRequest::KEY
            | AlterConfigsRequest::KEY
            | AlterPartitionReassignmentsRequest::KEY
            | AlterUserScramCredentialsRequest::KEY
            | CreateAclsRequest::KEY
            | CreatePartitionsRequest::KEY
            | CreateTopicsRequest::KEY
            | DeleteAclsRequest::KEY
            | DeleteTopicsRequest::KEY
            | DescribeQuorumRequest::KEY
            | IncrementalAlterConfigsRequest::KEY
            | UnregisterBrokerRequest::KEY
            | UpdateFeaturesRequest::KEY
    )
}
