//! The source's side: tells another cluster's mirror the definitions of its queues, which are their groups' settings,
//! their schedules, and their AMQP and SQS declarations.

use alluvium_service_amqp::{
    known_topology,
    portable::{self, PortableBinding, PortableExchange, PortableQueue},
    topology::{Destination, Name, Topology},
};
use alluvium_service_core::{
    access::{AccessCheck, CLUSTER, author::portable::PortableAuthor},
    broker::{Broker, BrokerInternals},
    caller::Caller,
    configs::{
        dead_letter_route::author_in, group_settings::LACKS_DEAD_LETTERS, queue_policy::QueuePolicy,
        queue_topic::OWN_TOPIC,
    },
    error::ServiceError,
    rpc::kafka::context_of,
};
use alluvium_service_queues::jobs::schedules::{Stored, is_schedule};
use alluvium_service_sqs::definition::{Definition, author_of};
use replication::metadata::{
    MetadataImage, TopicInfo,
    access::acl::{
        Operation::{Describe, DescribeConfigs, Read},
        ResourceType::{Group, Topic},
    },
    features::OVERRIDES_DECLARATION,
};

use super::{
    Definitions, DefinitionsRequest, DefinitionsResponse, GroupDefinition, JobSchedule, SqsQueue,
    TopicDefinitions,
};
use crate::copied::digest;

/// Requires DESCRIBE on the cluster. It lists as denied the topics without READ and DESCRIBE_CONFIGS, the groups without
/// DESCRIBE_CONFIGS, and the exchanges without DESCRIBE.
pub async fn export_definitions(
    caller: &Caller,
    request: DefinitionsRequest,
) -> Result<DefinitionsResponse, ServiceError> {
    AccessCheck::new(&caller.broker, &caller.context).require(Describe, CLUSTER)?;
    caller.confirm_metadata().await?;

    let definitions = collect(caller, &request);
    let digest = digest(&serde_json::to_vec(&definitions).expect("these types can be encoded"));
    let is_known = request.known_digest.as_ref() == Some(&digest);
    Ok(DefinitionsResponse { digest, definitions: (!is_known).then_some(definitions) })
}

fn collect(Caller { broker, context }: &Caller, request: &DefinitionsRequest) -> Definitions {
    let access = AccessCheck::new(broker, context);
    let image = broker.node().metadata();
    let topology = known_topology(broker);
    let is_visible = |name: &Name| portable::may_describe(&access, &Destination::Exchange(name.clone()));
    let mut all = Definitions::default();

    for name in &request.topics {
        if !access.is_allowed(Read, (Topic, name)) || !access.is_allowed(DescribeConfigs, (Topic, name)) {
            all.denied_topics.insert(name.clone());
            continue;
        }
        let Some(topic) = image.topics.get(name.as_str()) else { continue };

        let mut definitions = of_topic(broker, &image, &topology, topic);
        if let Some(queue) = &mut definitions.amqp {
            let count = queue.bindings.len();
            queue.bindings.retain(|bound| is_visible(&bound.binding.source));
            let dead_letter_exchange = queue.dead_letter_exchange.as_deref().filter(|name| !name.is_empty());
            let hides_dead_letters =
                dead_letter_exchange.is_some_and(|name| !is_visible(&queue.name.sibling(name)));
            if queue.bindings.len() < count || hides_dead_letters {
                all.problems.push(format!(
                    "an exchange of queue {} is not copied: the source's user needs DESCRIBE on the topic exchange/NAME",
                    queue.name
                ));
            }
        }
        all.topics.insert(name.clone(), definitions);
    }

    for group in request.groups.iter().filter(|group| image.group_configs.contains_key(*group)) {
        if access.is_allowed(DescribeConfigs, (Group, group)) {
            all.groups.insert(group.clone(), of_group(broker, &image, group));
        } else {
            all.denied_groups.insert(group.clone());
        }
    }

    all.denied_exchanges = request.exchanges.iter().filter(|name| !is_visible(name)).cloned().collect();
    for (name, exchange) in topology.exchanges.iter().filter(|(name, _)| is_visible(name)) {
        all.exchanges.push(PortableExchange::of(broker, &topology, name, exchange));
    }
    for (destination, bindings) in &topology.inbound {
        if matches!(destination, Destination::Exchange(name) if is_visible(name)) {
            let visible = bindings.iter().filter(|binding| is_visible(&binding.source));
            all.bindings.extend(visible.map(|binding| PortableBinding::of(broker, &topology, binding)));
        }
    }
    all
}

fn of_topic(
    broker: &Broker,
    image: &MetadataImage,
    topology: &Topology,
    topic: &TopicInfo,
) -> TopicDefinitions {
    let mut definitions = TopicDefinitions { id: topic.id, ..TopicDefinitions::default() };

    let queue =
        portable::lasting_queue(topology, &topic.name).filter(|queue| queue.storage.topic_id == topic.id);
    definitions.amqp = queue.map(|queue| PortableQueue::of(broker, topology, queue));

    definitions.sqs = Definition::of(image, topic.id).map(|definition| SqsQueue {
        author: author_of(&definition).map(|author| PortableAuthor::of(broker, author)),
        definition,
    });

    for (name, value) in image.catalog.of_topic(topic.id).filter(|(name, _)| is_schedule(name)) {
        let Ok(Stored { schedule, creator, created_ms }) = postcard::from_bytes(value) else { continue };
        let Some(creator) = context_of(&creator) else { continue };
        let creator = PortableAuthor::of_client(broker, &creator);
        definitions.schedules.insert(name.to_owned(), JobSchedule { schedule, creator, created_ms });
    }
    definitions
}

fn of_group(broker: &Broker, image: &MetadataImage, group: &str) -> GroupDefinition {
    let policy = QueuePolicy::of(broker, image, group);
    let author = image.group_configs.get(group).and_then(author_in);
    let topic_id = image.topics.get(group).map(|topic| topic.id.to_string());
    GroupDefinition {
        settings: policy.own(),
        author: author.map(|author| PortableAuthor::of(broker, &author)),
        overrides_declaration: policy.group.is_set(OVERRIDES_DECLARATION),
        owns_topic: topic_id.is_some_and(|id| policy.group.text(OWN_TOPIC) == id),
        lacks_dead_letters: policy.group.is_set(LACKS_DEAD_LETTERS),
    }
}
