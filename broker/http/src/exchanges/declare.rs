//! Changes exchanges, queues and bindings as an AMQP client does, with the same ACLs. Each request can be repeated. The
//! fields are those of RabbitMQ's exported definitions.

use alluvium_api::exchanges::{
    AmqpExchangeName, DeclaredAmqpQueue, NewAmqpBinding, NewAmqpExchange, NewAmqpQueue,
};
use alluvium_protocol::ErrorCode;
use alluvium_service::{
    error::ServiceError,
    operations::amqp::{AmqpError, Binding, Destination, Exchange, QueueFlags, ReplyCode, Session},
};
use axum::{Json, http::StatusCode};

use super::{arguments::parse_arguments, check_length};
use crate::{Reply, User, body::Sent, failure::HttpError, openapi::routes};

routes! {
    post "/v1/amqp/exchanges" => declare_exchange,
    post "/v1/amqp/queues" => declare_queue,
    post "/v1/amqp/bindings" => declare_binding,
    delete "/v1/amqp/exchanges" => delete_exchange,
    delete "/v1/amqp/bindings" => delete_binding,
}

/// Declare an AMQP exchange
#[cfg_attr(feature = "openapi", utoipa::path(post, path = "/v1/amqp/exchanges", request_body = NewAmqpExchange,
    responses((status = 204), (status = "default", body = crate::Failure))))]
async fn declare_exchange(user: User, Sent(new): Sent<NewAmqpExchange>) -> Result<StatusCode, HttpError> {
    check_length("name", &new.name, 1)?;
    check_length("type", &new.r#type, 1)?;
    let exchange = Exchange {
        kind: new.r#type,
        is_durable: new.durable.unwrap_or(true),
        is_auto_delete: new.auto_delete.unwrap_or(false),
        is_internal: new.internal.unwrap_or(false),
        arguments: parse_arguments(new.arguments.as_deref())?,
    };

    let session = open_session(&user, new.vhost).await?;
    session.declare_exchange(&new.name, Some(exchange)).await.map_err(service_error)?;
    Ok(StatusCode::NO_CONTENT)
}

/// Declare an AMQP queue, with its virtual host and arguments
#[cfg_attr(feature = "openapi", utoipa::path(post, path = "/v1/amqp/queues", request_body = NewAmqpQueue,
    responses((status = 200, body = DeclaredAmqpQueue), (status = "default", body = crate::Failure))))]
async fn declare_queue(user: User, Sent(new): Sent<NewAmqpQueue>) -> Reply<DeclaredAmqpQueue> {
    // An empty name would ask for a server-named queue, which needs no ACL.
    check_length("name", &new.name, 1)?;
    let arguments = parse_arguments(new.arguments.as_deref())?;
    let flags = QueueFlags {
        is_durable: new.durable.unwrap_or(true),
        is_exclusive: false,
        is_auto_delete: new.auto_delete.unwrap_or(false),
    };

    let session = open_session(&user, new.vhost).await?;
    session.declare_queue(&new.name, flags, arguments).await.map_err(service_error)?;
    let topic = session.topic_of(&new.name).await.map_err(service_error)?;
    Ok(Json(DeclaredAmqpQueue { topic }))
}

/// Bind an AMQP queue or exchange to an exchange
#[cfg_attr(feature = "openapi", utoipa::path(post, path = "/v1/amqp/bindings", request_body = NewAmqpBinding,
    responses((status = 204), (status = "default", body = crate::Failure))))]
async fn declare_binding(user: User, Sent(new): Sent<NewAmqpBinding>) -> Result<StatusCode, HttpError> {
    set_binding(user, new, true).await
}

/// Delete an AMQP binding
#[cfg_attr(feature = "openapi", utoipa::path(delete, path = "/v1/amqp/bindings", request_body = NewAmqpBinding,
    responses((status = 204), (status = "default", body = crate::Failure))))]
async fn delete_binding(user: User, Sent(binding): Sent<NewAmqpBinding>) -> Result<StatusCode, HttpError> {
    set_binding(user, binding, false).await
}

/// Adds the binding if `should_exist`, and removes it otherwise.
async fn set_binding(user: User, new: NewAmqpBinding, should_exist: bool) -> Result<StatusCode, HttpError> {
    let routing_key = new.routing_key.unwrap_or_default();
    check_length("source", &new.source, 1)?;
    check_length("destination", &new.destination, 1)?;
    check_length("routing_key", &routing_key, 0)?;
    let arguments = parse_arguments(new.arguments.as_deref())?;

    let session = open_session(&user, new.vhost).await?;
    let destination = match new.destination_type.as_deref() {
        None | Some("queue") => Destination::Queue(session.name(&new.destination)),
        Some("exchange") => Destination::Exchange(session.name(&new.destination)),
        Some(_) => return Err(ServiceError::invalid("destination_type must be queue or exchange").into()),
    };

    let binding = Binding { source: session.name(&new.source), destination, routing_key, arguments };
    session.set_binding(binding, should_exist).await.map_err(service_error)?;
    Ok(StatusCode::NO_CONTENT)
}

/// Delete an AMQP exchange with its bindings
#[cfg_attr(feature = "openapi", utoipa::path(delete, path = "/v1/amqp/exchanges", request_body = AmqpExchangeName,
    responses((status = 204), (status = "default", body = crate::Failure))))]
async fn delete_exchange(
    user: User,
    Sent(exchange): Sent<AmqpExchangeName>,
) -> Result<StatusCode, HttpError> {
    check_length("name", &exchange.name, 1)?;

    let session = open_session(&user, exchange.vhost).await?;
    let if_unused = false;
    session.delete_exchange(&exchange.name, if_unused).await.map_err(service_error)?;
    Ok(StatusCode::NO_CONTENT)
}

/// Opens an AMQP session in a virtual host. It will own nothing, so it need not be closed.
async fn open_session(user: &User, vhost: Option<String>) -> Result<Session, ServiceError> {
    let vhost = vhost.unwrap_or_else(|| "/".to_owned());
    check_length("vhost", &vhost, 1)?;
    Session::open(user.caller.clone(), vhost).await.map_err(service_error)
}

fn service_error(error: AmqpError) -> ServiceError {
    let code = match error.code {
        ReplyCode::AccessRefused => ErrorCode::TopicAuthorizationFailed,
        ReplyCode::NotFound => ErrorCode::ResourceNotFound,
        ReplyCode::ResourceLocked => ErrorCode::DuplicateResource,
        ReplyCode::PreconditionFailed => ErrorCode::InvalidRequest,
        ReplyCode::ConnectionForced => ErrorCode::RequestTimedOut,
        _ => ErrorCode::UnknownServerError,
    };
    ServiceError::new(code, error.reason)
}
