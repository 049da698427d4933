//! Reads a cluster's queues, exchanges and bindings over HTTP.

use alluvium_client::{Client, failure::Failure};
use alluvium_service::operations::queues::DEAD_LETTERS;
use hyper::Method;
use serde_json::{Value, json};

use super::{
    live::{Live, Resource},
    model::{Entry, Key, Kind, configs_of, items_of, text_of},
    settings::Family,
};
use crate::{
    Context,
    connection::http::{Api, Request, UrlArgs},
};

/// The sections that Kafka does not have.
pub(super) const KINDS: [Kind; 5] =
    [Kind::Queue, Kind::AmqpQueue, Kind::SqsQueue, Kind::Exchange, Kind::Binding];

pub(super) struct LiveQueue {
    /// One for each way in which it is declared. A temporary declaration has a key, but no entry.
    pub(super) keys: Vec<Key>,
    pub(super) owns_topic: bool,
    pub(super) dead_letter_topic: String,
    pub(super) dead_letter_exchange: Key,
}

/// The key of an exchange or an AMQP queue.
pub(super) fn amqp_key(kind: Kind, vhost: &Value, name: &Value) -> Key {
    Entry::new(kind, &json!({"vhost": vhost, "name": name})).key()
}

/// An advertised address such as `localhost`, or a stale `--url`, can lead to another cluster.
pub(super) async fn connect(context: &Context, client: &Client, urls: &UrlArgs) -> Result<Api, Failure> {
    let api = Api::connect(context, urls).await?;
    let cluster = api.call("cluster", Request::new(Method::GET, "cluster".to_owned())).await?;
    if cluster["id"].as_str() != client.metadata(Some(&[])).await?.cluster_id.as_deref() {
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
        let request = Request::new(Method::GET, "declarations".to_owned());
        let all = connect(context, client, urls).await?.call("queues", request).await?;
        for (name, settings) in all["groups"].as_object().into_iter().flatten() {
            let own =
                self.portable(Kind::Group, &format!("group '{name}'"), Family::Group, &configs_of(settings));
            self.resources.insert((Family::Group, name.clone()), Resource { in_effect: own.clone(), own });
        }
        for queue in items_of(&all["queues"]) {
            self.add_queue(queue);
        }
        for exchange in items_of(&all["exchanges"]) {
            self.add_declared(Kind::Exchange, exchange);
        }
        for binding in items_of(&all["bindings"]) {
            self.add_declared(Kind::Binding, binding);
        }
        Ok(())
    }

    fn add_declared(&mut self, kind: Kind, fields: &Value) {
        let entry = Entry::new(kind, fields);
        if fields.get("arguments").is_some_and(Value::is_null) {
            self.add_inexpressible(
                kind,
                format!("{} has an argument of a type that TOML lacks", entry.title()),
            );
        } else {
            self.definitions.add(entry);
        }
    }

    /// The entry of the protocol that created the queue gets its settings.
    fn add_queue(&mut self, queue: &Value) {
        let topic = text_of(&queue["topic"]);
        let mut live = LiveQueue {
            keys: Vec::new(),
            owns_topic: queue["topic_settings"].is_object(),
            dead_letter_topic: text_of(&queue["dead_letter_topic"]),
            dead_letter_exchange: amqp_key(
                Kind::Exchange,
                &queue["amqp"]["vhost"],
                &queue["dead_letter_exchange"],
            ),
        };
        let group = self.resources.entry((Family::Group, topic.clone())).or_default();
        group.in_effect.insert(DEAD_LETTERS.to_owned(), live.dead_letter_topic.clone());
        let settings = json!(group.own);
        let (creator, named) = match queue["kind"].as_str() {
            Some("amqp") => (Kind::AmqpQueue, Value::Null),
            Some("sqs") => (Kind::SqsQueue, Value::Null),
            kind => (
                Kind::Queue,
                json!({"jobs": kind == Some("jobs"), "dead_letters": live.dead_letter_topic == format!("{topic}.dead")}),
            ),
        };
        let declarations = [
            (Kind::Queue, named),
            (Kind::AmqpQueue, queue["amqp"].clone()),
            (Kind::SqsQueue, queue["sqs"].clone()),
        ];
        for (kind, mut fields) in declarations.into_iter().filter(|it| it.1.is_object()) {
            if kind != Kind::AmqpQueue {
                fields["name"] = json!(topic);
            }
            if kind == creator {
                fields["settings"] = settings.clone();
            }
            if kind == creator && live.owns_topic {
                let mut own =
                    self.resource(Family::Topic, &topic).map(|it| it.own.clone()).unwrap_or_default();
                own.retain(|name, _| queue["topic_settings"].get(name).is_some());
                fields["topic_settings"] = json!(own);
                fields["partitions"] = self.topics.get(&topic).map_or(1, |it| it.0).into();
            }
            let key = Entry::new(kind, &fields).key();
            self.queue_topics.insert(key.clone(), topic.clone());
            live.keys.push(key);
            if kind != Kind::AmqpQueue || queue["temporary"] != true {
                self.add_declared(kind, &fields);
            }
        }
        self.queues.insert(topic, live);
    }
}
