//! Finds queues by their AMQP names.

use alluvium_api::exchanges::{AmqpQueue, AmqpQueues};
use alluvium_service::operations::amqp::names;
use axum::Json;
use serde::Deserialize;

use crate::{Reply, User, openapi::routes, parameters::Query};

routes! {
    get "/v1/amqp/queues" => list_amqp_queues,
}

#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(deny_unknown_fields)]
struct AmqpQueueParams {
    /// Only the queues that have this name, in AMQP or as their topic.
    name: Option<String>,
}

/// List the AMQP queues of all virtual hosts, with the names of their topics
#[cfg_attr(feature = "openapi", utoipa::path(get, path = "/v1/amqp/queues", params(AmqpQueueParams),
    responses((status = 200, body = AmqpQueues), (status = "default", body = crate::Failure))))]
async fn list_amqp_queues(user: User, Query(query): Query<AmqpQueueParams>) -> Reply<AmqpQueues> {
    let found = names::find_queues(&user, query.name.as_deref()).await?;

    let mut queues = Vec::new();
    for names::NamedQueue { name, topic } in found.queues {
        queues.push(AmqpQueue { name: name.name, vhost: name.vhost, topic });
    }
    Ok(Json(AmqpQueues { queues, ambiguous: found.is_ambiguous }))
}
