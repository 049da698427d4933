//! Changes exchanges, queues and bindings as an AMQP client does, with the same ACLs. Each request can be repeated. The
//! fields are those of RabbitMQ's exported definitions.

use alluvium_formats::amqp::table::{Table, Value};
use alluvium_protocol::ErrorCode;
use alluvium_service::{
    error::ServiceError,
    operations::amqp::{AmqpError, Binding, Destination, Exchange, QueueFlags, ReplyCode, Session},
};
use axum::{Json, http::StatusCode};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value as JsonValue, value::RawValue};

use crate::{Reply, User, body::Sent, failure::HttpError, openapi::routes};

/// Parsed JSON takes many times its size in memory. A stored definition has at most 4 KiB.
const MAX_ARGUMENT_BYTES: usize = 32 << 10;

routes! {
    post "/v1/amqp/exchanges" => declare_exchange,
    post "/v1/amqp/queues" => declare_queue,
    post "/v1/amqp/bindings" => declare_binding,
    delete "/v1/amqp/exchanges" => delete_exchange,
    delete "/v1/amqp/bindings" => delete_binding,
}

#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
struct NewAmqpExchange {
    /// The default is `/`.
    vhost: Option<String>,
    name: String,
    r#type: String,
    /// The default is true.
    durable: Option<bool>,
    auto_delete: Option<bool>,
    internal: Option<bool>,
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Object>))]
    arguments: Option<Box<RawValue>>,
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
    let session = open(&user, new.vhost).await?;
    session.declare_exchange(&new.name, Some(exchange)).await.map_err(service_error)?;
    Ok(StatusCode::NO_CONTENT)
}

#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
struct NewAmqpQueue {
    /// The default is `/`.
    vhost: Option<String>,
    name: String,
    /// The default is true.
    durable: Option<bool>,
    auto_delete: Option<bool>,
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Object>))]
    arguments: Option<Box<RawValue>>,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct DeclaredAmqpQueue {
    /// The queue's topic and share group, which is its name in the other routes.
    topic: String,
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
    let session = open(&user, new.vhost).await?;
    session.declare_queue(&new.name, flags, arguments).await.map_err(service_error)?;
    let topic = session.topic_of(&new.name).await.map_err(service_error)?;
    Ok(Json(DeclaredAmqpQueue { topic }))
}

#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
struct NewAmqpBinding {
    /// The default is `/`.
    vhost: Option<String>,
    source: String,
    destination: String,
    /// `queue`, which is the default, or `exchange`.
    destination_type: Option<String>,
    routing_key: Option<String>,
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Object>))]
    arguments: Option<Box<RawValue>>,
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

async fn set_binding(user: User, new: NewAmqpBinding, exists: bool) -> Result<StatusCode, HttpError> {
    let routing_key = new.routing_key.unwrap_or_default();
    check_length("source", &new.source, 1)?;
    check_length("destination", &new.destination, 1)?;
    check_length("routing_key", &routing_key, 0)?;
    let arguments = parse_arguments(new.arguments.as_deref())?;
    let session = open(&user, new.vhost).await?;
    let destination = match new.destination_type.as_deref() {
        None | Some("queue") => Destination::Queue(session.name(&new.destination)),
        Some("exchange") => Destination::Exchange(session.name(&new.destination)),
        Some(_) => return Err(ServiceError::invalid("destination_type must be queue or exchange").into()),
    };
    let binding = Binding { source: session.name(&new.source), destination, routing_key, arguments };
    session.set_binding(binding, exists).await.map_err(service_error)?;
    Ok(StatusCode::NO_CONTENT)
}

#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
struct AmqpExchangeName {
    /// The default is `/`.
    vhost: Option<String>,
    name: String,
}

/// Delete an AMQP exchange with its bindings
#[cfg_attr(feature = "openapi", utoipa::path(delete, path = "/v1/amqp/exchanges", request_body = AmqpExchangeName,
    responses((status = 204), (status = "default", body = crate::Failure))))]
async fn delete_exchange(user: User, Sent(it): Sent<AmqpExchangeName>) -> Result<StatusCode, HttpError> {
    check_length("name", &it.name, 1)?;
    open(&user, it.vhost).await?.delete_exchange(&it.name, false).await.map_err(service_error)?;
    Ok(StatusCode::NO_CONTENT)
}

/// The session will own nothing, so it need not be closed.
async fn open(user: &User, vhost: Option<String>) -> Result<Session, ServiceError> {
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

/// The service relies on the limit of AMQP's short strings.
fn check_length(field: &str, text: &str, min_bytes: usize) -> Result<(), ServiceError> {
    if !(min_bytes..=255).contains(&text.len()) {
        return Err(ServiceError::invalid(format!("{field} must have {min_bytes} to 255 bytes")));
    }
    Ok(())
}

fn parse_arguments(json: Option<&RawValue>) -> Result<Table, ServiceError> {
    let invalid = || ServiceError::invalid("arguments must be an object of at most 4 KiB and 32 levels");
    let text = json.map_or("{}", RawValue::get);
    if text.len() > MAX_ARGUMENT_BYTES {
        return Err(invalid());
    }
    let Ok(JsonValue::Object(fields)) = serde_json::from_str::<JsonValue>(text) else {
        return Err(invalid());
    };
    // Every node decodes the stored table, so it must be within the decoder's limits.
    let mut encoded = Vec::new();
    table_of(fields)?.encode(&mut encoded);
    Table::decode(&mut Bytes::from(encoded)).map_err(|_| invalid())
}

/// `None` unless a declaration with that JSON has equivalent arguments.
pub(crate) fn arguments_as_json(table: &Table) -> Option<JsonValue> {
    let mut fields = Map::new();
    for (name, value) in table.iter() {
        let json =
            json_of(&value).filter(|it| value_of(it.clone()).is_ok_and(|it| it.is_equivalent(&value)))?;
        fields.insert(str::from_utf8(name).ok()?.to_owned(), json);
    }
    Some(fields.into())
}

fn json_of(value: &Value) -> Option<JsonValue> {
    match value {
        Value::Void => Some(JsonValue::Null),
        Value::Bool(flag) => Some((*flag).into()),
        Value::Integer { value, .. } => Some((*value).into()),
        Value::Double(bits) => Some(f64::from_bits(*bits).into()),
        Value::Array(items) => items.iter().map(|it| json_of(&it)).collect(),
        Value::Table(table) => arguments_as_json(table),
        other => other.as_str().map(JsonValue::from),
    }
}

fn table_of(fields: Map<String, JsonValue>) -> Result<Table, ServiceError> {
    let mut table = Vec::new();
    for (name, json) in fields {
        check_length("the name of an argument", &name, 0)?;
        table.push((name, value_of(json)?));
    }
    Ok(Table::from_iter(table))
}

fn value_of(json: JsonValue) -> Result<Value, ServiceError> {
    Ok(match json {
        JsonValue::Null => Value::Void,
        JsonValue::Bool(flag) => Value::Bool(flag),
        JsonValue::Number(number) => match number.as_i64() {
            Some(integer) => Value::from(integer),
            None => Value::Double(number.as_f64().unwrap_or_default().to_bits()),
        },
        JsonValue::String(text) => Value::Text(text.into()),
        JsonValue::Array(items) => Value::Array(items.into_iter().map(value_of).collect::<Result<_, _>>()?),
        JsonValue::Object(fields) => Value::Table(table_of(fields)?),
    })
}
