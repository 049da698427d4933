//! Reads a cluster's queues, exchanges and bindings over HTTP, as entries of the file that `cluster export` writes.
//!
//! A queue is a topic and a share group of the same name. Several protocols can *declare* the same queue, and it has an
//! entry for each: `[[queue]]`, `[[amqp_queue]]` or `[[sqs_queue]]`.

use alluvium_api::{
    declarations::{BindingDeclaration, Declarations, DeclaredQueue, ExchangeDeclaration},
    queue_descriptions::QueueKind,
    topics::Cluster,
};
use alluvium_cli_connection::{
    context::Context,
    http::{Api, Request, UrlArgs},
};
use alluvium_client::{Client, failure::Failure};
use alluvium_config::group::DEAD_LETTERS;
use hyper::Method;
use serde_json::{Value, json};

use super::{
    live::{Live, Resource},
    model::{Entry, Key},
    sections::Kind,
    settings::Family,
};

/// The sections that Kafka does not have.
pub(super) const KINDS: [Kind; 5] =
    [Kind::Queue, Kind::AmqpQueue, Kind::SqsQueue, Kind::Exchange, Kind::Binding];

pub(super) struct LiveQueue {
    /// Identifies each of its declarations. An exclusive or server-named AMQP queue has a key, but no entry.
    pub(super) keys: Vec<Key>,
    /// False if the queue reads a topic that exists in its own right.
    pub(super) owns_topic: bool,
    pub(super) dead_letter_topic: String,
    pub(super) dead_letter_exchange: Key,
}

/// Connects to the HTTP API, and checks that it belongs to the cluster of `client`.
///
/// An advertised address such as `localhost`, or a stale `--url`, can lead to another cluster.
pub(super) async fn connect(context: &Context, client: &Client, urls: &UrlArgs) -> Result<Api, Failure> {
    let api = Api::connect(context, urls).await?;
    let cluster: Cluster = api.call_for("cluster", Request::new(Method::GET, "cluster".to_owned())).await?;

    if Some(cluster.id.as_str()) != client.metadata(Some(&[])).await?.cluster_id.as_deref() {
        let failure = Failure::usage("--url", "the HTTP address belongs to another cluster than --brokers");
        return Err(failure.hint("pass this cluster's --url"));
    }
    Ok(api)
}

impl Live {
    pub(super) async fn read_queues(
        &mut self,
        context: &Context,
        client: &Client,
        urls: &UrlArgs,
    ) -> Result<(), Failure> {
        let api = connect(context, client, urls).await?;
        let request = Request::new(Method::GET, "declarations".to_owned());
        let declarations: Declarations = api.call_for("queues", request).await?;

        for (name, settings) in declarations.groups {
            let own = self.portable(Kind::Group, &format!("group '{name}'"), Family::Group, &settings);
            self.resources.insert((Family::Group, name), Resource { in_effect: own.clone(), own });
        }
        for queue in &declarations.queues {
            self.add_queue(queue);
        }
        for exchange in &declarations.exchanges {
            self.add_declared(Kind::Exchange, &exchange_fields(exchange));
        }
        for binding in &declarations.bindings {
            self.add_declared(Kind::Binding, &binding_fields(binding));
        }
        Ok(())
    }

    /// Adds an entry for each declaration of a queue. Only that of the protocol that created it has the settings.
    fn add_queue(&mut self, queue: &DeclaredQueue) {
        let topic = &queue.topic;
        let group = self.resources.entry((Family::Group, topic.clone())).or_default();
        group.in_effect.insert(DEAD_LETTERS.to_owned(), queue.dead_letter_topic.clone());
        let group_settings = json!(group.own);

        let mut keys = Vec::new();
        for (kind, mut fields) in declarations_of(queue) {
            if kind == creator_of(queue) {
                fields["settings"] = group_settings.clone();
                self.add_topic_fields(queue, &mut fields);
            }

            let key = Entry::new(kind, &fields).key();
            self.queue_topics.insert(key.clone(), topic.clone());
            keys.push(key);

            let is_temporary = kind == Kind::AmqpQueue && queue.temporary == Some(true);
            if !is_temporary {
                self.add_declared(kind, &fields);
            }
        }

        let vhost = queue.amqp.as_ref().map(|amqp| &amqp.vhost);
        let live_queue = LiveQueue {
            keys,
            owns_topic: queue.topic_settings.is_some(),
            dead_letter_topic: queue.dead_letter_topic.clone(),
            dead_letter_exchange: Key::amqp(
                Kind::Exchange,
                &json!(vhost),
                &json!(queue.dead_letter_exchange),
            ),
        };
        self.queues.insert(topic.clone(), live_queue);
    }

    /// If the queue owns its topic, adds the partition count to `fields`, and the settings that differ from a new queue's.
    fn add_topic_fields(&self, queue: &DeclaredQueue, fields: &mut Value) {
        let Some(changed) = &queue.topic_settings else { return };

        let topic = self.resource(Family::Topic, &queue.topic);
        let mut settings = topic.map(|topic| topic.own.clone()).unwrap_or_default();
        settings.retain(|name, _| changed.contains_key(name));

        fields["topic_settings"] = json!(settings);
        fields["partitions"] = self.topics.get(&queue.topic).map_or(1, |shape| shape.partitions).into();
    }

    /// Adds an entry, unless its arguments are null, by which the broker says that JSON cannot express them.
    fn add_declared(&mut self, kind: Kind, fields: &Value) {
        let entry = Entry::new(kind, fields);
        if fields.get("arguments").is_some_and(Value::is_null) {
            let message = format!("{} has an argument of a type that TOML lacks", entry.title());
            self.add_inexpressible(kind, message);
        } else {
            self.definitions.add(entry);
        }
    }
}

/// The section of the protocol that created the queue.
fn creator_of(queue: &DeclaredQueue) -> Kind {
    match queue.kind {
        QueueKind::Amqp => Kind::AmqpQueue,
        QueueKind::Sqs => Kind::SqsQueue,
        _ => Kind::Queue,
    }
}

/// The fields of each entry that a queue has in a file, without its settings.
fn declarations_of(queue: &DeclaredQueue) -> Vec<(Kind, Value)> {
    let mut declarations = Vec::new();
    if creator_of(queue) == Kind::Queue {
        let fields = json!({
            "name": queue.topic,
            "jobs": queue.kind == QueueKind::Jobs,
            "dead_letters": queue.dead_letter_topic == format!("{}.dead", queue.topic),
        });
        declarations.push((Kind::Queue, fields));
    }

    if let Some(amqp) = &queue.amqp {
        let fields = json!({
            "vhost": amqp.vhost,
            "name": amqp.name,
            "durable": amqp.durable,
            "auto_delete": amqp.auto_delete,
            "arguments": amqp.arguments,
        });
        declarations.push((Kind::AmqpQueue, fields));
    }

    if let Some(sqs) = &queue.sqs {
        let fields = json!({"name": queue.topic, "attributes": sqs.attributes, "tags": sqs.tags});
        declarations.push((Kind::SqsQueue, fields));
    }
    declarations
}

fn exchange_fields(exchange: &ExchangeDeclaration) -> Value {
    json!({
        "vhost": exchange.vhost,
        "name": exchange.name,
        "type": exchange.r#type,
        "durable": exchange.durable,
        "auto_delete": exchange.auto_delete,
        "internal": exchange.internal,
        "arguments": exchange.arguments,
    })
}

fn binding_fields(binding: &BindingDeclaration) -> Value {
    json!({
        "vhost": binding.vhost,
        "source": binding.source,
        "destination": binding.destination,
        "destination_type": binding.destination_type,
        "routing_key": binding.routing_key,
        "arguments": binding.arguments,
    })
}
