//! Finds the queue that an argument names.
//!
//! A queue is stored as a topic and a group. If its AMQP name is no legal topic name, or is in another virtual host than
//! `/`, then its *stored name* differs from it. Commands accept both. Tables show the AMQP name, and the formats for scripts
//! keep the stored one, which needs no `--vhost`.

use std::{collections::HashMap, time::Duration};

use alluvium_api::exchanges::{AmqpQueue, AmqpQueues};
use alluvium_cli_connection::{
    context::Context,
    http::{Api, Request, UrlArgs},
};
use alluvium_cli_terminal::notice::note;
use alluvium_client::failure::{Exit, Failure};
use clap::Args;
use hyper::Method;
use serde::de::DeserializeOwned;

/// How long to wait for the HTTP API. A command that can work through the Kafka API alone then continues without it.
const TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Args)]
pub(crate) struct VhostArgs {
    /// The virtual host of an AMQP queue [default: /]
    #[arg(long, value_name = "VHOST")]
    vhost: Option<String>,
}

impl VhostArgs {
    pub(super) fn name(&self) -> Option<&str> {
        self.vhost.as_deref()
    }
}

pub(super) struct QueueName {
    /// As the user wrote it.
    pub(super) given: String,
    pub(super) stored: String,
    /// If no AMQP queue of this name is in the virtual host `/`, another virtual host that has one.
    pub(super) other_vhost: Option<String>,
}

impl QueueName {
    pub(super) fn new(given: &str, stored: &str) -> Self {
        Self { given: given.to_owned(), stored: stored.to_owned(), other_vhost: None }
    }

    /// Puts the user's name into a message that quotes the stored one.
    pub(super) fn reword(&self, message: &str) -> String {
        message.replace(&format!("'{}'", self.stored), &format!("'{}'", self.given))
    }

    /// The name for a report's row.
    pub(super) fn shown(&self, context: &Context) -> &str {
        if context.terminal.is_table() { &self.given } else { &self.stored }
    }

    /// The name for a confirmation prompt, which must leave no doubt about the queue.
    pub(super) fn in_full(&self) -> String {
        if self.given == self.stored {
            self.given.clone()
        } else {
            format!("{} ({})", self.given, self.stored)
        }
    }

    /// The topic that an argument names. No argument, or the queue's name as given, means the queue's own topic.
    pub(super) fn topic(&self, argument: Option<&str>) -> String {
        match argument {
            Some(topic) if topic != self.given => topic.to_owned(),
            _ => self.stored.clone(),
        }
    }
}

/// Reads from the HTTP API. The outer error means that no broker can be reached. The inner one means that the request
/// failed, or that the brokers are Kafka's and have no such API.
pub(super) async fn ask<T: DeserializeOwned>(
    context: &Context,
    urls: Option<&UrlArgs>,
    request: Request,
) -> Result<Result<T, Failure>, Failure> {
    let api = match urls {
        Some(urls) if urls.is_given() => Some(Api::connect(context, urls).await?),
        _ => Api::over_kafka(context).await?,
    };
    let Some(api) = api else { return Ok(Err(unsupported())) };

    let response = tokio::time::timeout(TIMEOUT, api.call_for("queues", request)).await;
    Ok(response.unwrap_or_else(|_| {
        Err(Failure::local(Exit::Unreachable, "UNREACHABLE", "queues", "the HTTP API does not respond"))
    }))
}

fn unsupported() -> Failure {
    Failure::local(Exit::Failed, "UNSUPPORTED_VERSION", "--vhost", "the broker cannot look up AMQP names")
        .hint("use the name of the queue's topic without --vhost")
}

/// Like `look_up`, and points out a queue in another virtual host that the user may have meant.
pub(super) async fn find(
    context: &Context,
    urls: Option<&UrlArgs>,
    given: &str,
    vhost: Option<&str>,
) -> Result<QueueName, Failure> {
    let queue = look_up(context, urls, given, vhost).await?;
    if let Some(vhost) = &queue.other_vhost {
        note(vhost_hint(given, vhost));
    }
    Ok(queue)
}

/// Finds the stored name of the queue that the user calls `given`.
///
/// With `vhost`, the queue must be in that virtual host, with `given` as its AMQP name or else as its stored name.
/// Without `vhost`, the first of these applies:
///
/// 1. A queue is stored as `given`: that queue.
/// 2. A queue in `/` has the AMQP name `given`: that queue.
/// 3. There is no such queue, or the lookup fails: `given`, unchanged.
pub(super) async fn look_up(
    context: &Context,
    urls: Option<&UrlArgs>,
    given: &str,
    vhost: Option<&str>,
) -> Result<QueueName, Failure> {
    let named = |stored: &str| QueueName::new(given, stored);

    let request = Request::new(Method::GET, "amqp/queues".to_owned()).with("name", Some(given));
    let found: AmqpQueues = match ask(context, urls, request).await? {
        Ok(found) => found,
        Err(_) if vhost.is_none() => return Ok(named(given)),
        Err(failure) => return Err(failure),
    };

    let in_vhost = || found.queues.iter().filter(|queue| queue.vhost == vhost.unwrap_or("/"));
    let stored = in_vhost()
        .find(|queue| queue.name == given)
        .or_else(|| in_vhost().find(|queue| queue.topic == given))
        .map(|queue| queue.topic.as_str());
    let other_vhost = found.queues.iter().find(|queue| queue.name == given).map(|queue| queue.vhost.as_str());

    if let Some(vhost) = vhost {
        let Some(stored) = stored else {
            let message = format!("the virtual host '{vhost}' has no queue '{given}'");
            let hint = other_vhost
                .map_or_else(|| "alluvium queue list".to_owned(), |other| vhost_hint(given, other));
            return Err(Failure::local(Exit::NotFound, "GROUP_ID_NOT_FOUND", given, message).hint(hint));
        };
        return Ok(named(stored));
    }

    // The name is both the stored name of one queue and the AMQP name of another.
    if found.ambiguous {
        if stored.is_some_and(|stored| stored != given) {
            note(format!(
                "this is the share group '{given}'; for the AMQP queue of that name, add --vhost /"
            ));
        }
        return Ok(named(given));
    }
    Ok(match stored {
        Some(stored) => named(stored),
        None => QueueName { other_vhost: other_vhost.map(str::to_owned), ..named(given) },
    })
}

pub(super) fn vhost_hint(name: &str, vhost: &str) -> String {
    format!("for the AMQP queue '{name}', use --vhost {vhost}")
}

/// All AMQP queues, by stored name. Empty if the broker does not tell them.
pub(super) async fn amqp_queues(api: &Api) -> HashMap<String, AmqpQueue> {
    let request = Request::new(Method::GET, "amqp/queues".to_owned());
    let Ok(listed) = api.call_for::<AmqpQueues>("queues", request).await else { return HashMap::new() };
    listed.queues.into_iter().map(|queue| (queue.topic.clone(), queue)).collect()
}
