//! The requests of `cluster apply` that go through the HTTP API: those for queues, exchanges and bindings. An `Entry` is
//! the table of the applied file that describes one of these.

use std::time::Duration;

use alluvium_api::{
    exchanges::{AmqpExchangeName, DeclaredAmqpQueue, NewAmqpBinding, NewAmqpExchange, NewAmqpQueue},
    named_queues::NewQueue,
    sqs_queues::NewSqsQueue,
};
use alluvium_cli_connection::http::{Api, Request, encoded};
use alluvium_client::failure::Failure;
use hyper::Method;
use metadata::Configs;
use serde::Serialize;
use serde_json::value::{RawValue, to_raw_value};

use super::model::Entry;

/// A declaration may wait for the concurrent ones, and for the user's quota.
const TIMEOUT: Duration = Duration::from_secs(60);

pub(super) enum HttpStep {
    DeclareQueue { name: String, body: NewQueue },
    DeclareAmqpQueue(NewAmqpQueue),
    DeclareSqsQueue { name: String, attributes: Configs, tags: Configs },
    DeleteQueue { name: String },
    DeclareExchange(NewAmqpExchange),
    DeleteExchange(AmqpExchangeName),
    Bind(NewAmqpBinding),
    Unbind(NewAmqpBinding),
}

impl HttpStep {
    pub(super) fn declare_amqp_queue(queue: &Entry) -> Self {
        Self::DeclareAmqpQueue(NewAmqpQueue {
            vhost: Some(queue.text("vhost").to_owned()),
            name: queue.text("name").to_owned(),
            durable: queue.flag("durable"),
            auto_delete: queue.flag("auto_delete"),
            arguments: Some(raw_json(&queue.fields["arguments"])),
        })
    }

    pub(super) fn declare_exchange(exchange: &Entry) -> Self {
        Self::DeclareExchange(NewAmqpExchange {
            vhost: Some(exchange.text("vhost").to_owned()),
            name: exchange.text("name").to_owned(),
            r#type: exchange.text("type").to_owned(),
            durable: exchange.flag("durable"),
            auto_delete: exchange.flag("auto_delete"),
            internal: exchange.flag("internal"),
            arguments: Some(raw_json(&exchange.fields["arguments"])),
        })
    }

    pub(super) fn delete_exchange(exchange: &Entry) -> Self {
        Self::DeleteExchange(AmqpExchangeName {
            vhost: Some(exchange.text("vhost").to_owned()),
            name: exchange.text("name").to_owned(),
        })
    }

    pub(super) fn bind(binding: &Entry) -> Self {
        Self::Bind(binding_body(binding))
    }

    pub(super) fn unbind(binding: &Entry) -> Self {
        Self::Unbind(binding_body(binding))
    }

    /// Sends the request. For an AMQP queue, returns the topic that the broker chose. `item` names it in a failure.
    pub(super) async fn send(&self, api: &Api, item: &str) -> Result<Option<String>, Failure> {
        let mut request = self.request();
        request.timeout = TIMEOUT;

        if let Self::DeclareAmqpQueue(_) = self {
            let declared: DeclaredAmqpQueue = api.call_for(item, request).await?;
            return Ok(Some(declared.topic));
        }
        api.call(item, request).await?;
        Ok(None)
    }

    fn request(&self) -> Request {
        match self {
            Self::DeclareQueue { name, body } => {
                with_body(Method::PUT, &format!("queues/{}", encoded(name)), body)
            }
            Self::DeclareAmqpQueue(body) => with_body(Method::POST, "amqp/queues", body),
            Self::DeclareSqsQueue { name, attributes, tags } => {
                let body = NewSqsQueue { attributes: Some(raw_json(attributes)), tags: Some(raw_json(tags)) };
                with_body(Method::PUT, &format!("sqs/queues/{}", encoded(name)), &body)
            }
            Self::DeleteQueue { name } => Request::new(Method::DELETE, format!("queues/{}", encoded(name))),
            Self::DeclareExchange(body) => with_body(Method::POST, "amqp/exchanges", body),
            Self::DeleteExchange(body) => with_body(Method::DELETE, "amqp/exchanges", body),
            Self::Bind(body) => with_body(Method::POST, "amqp/bindings", body),
            Self::Unbind(body) => with_body(Method::DELETE, "amqp/bindings", body),
        }
    }
}

fn binding_body(binding: &Entry) -> NewAmqpBinding {
    NewAmqpBinding {
        vhost: Some(binding.text("vhost").to_owned()),
        source: binding.text("source").to_owned(),
        destination: binding.text("destination").to_owned(),
        destination_type: Some(binding.text("destination_type").to_owned()),
        routing_key: Some(binding.text("routing_key").to_owned()),
        arguments: Some(raw_json(&binding.fields["arguments"])),
    }
}

fn with_body(method: Method, path: &str, body: &impl Serialize) -> Request {
    Request::new(method, path.to_owned()).body(raw_json(body).get().to_owned())
}

fn raw_json(value: &impl Serialize) -> Box<RawValue> {
    to_raw_value(value).expect("all keys are strings")
}
