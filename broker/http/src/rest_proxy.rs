//! Endpoints compatible with Confluent REST Proxy v2, in all its embedded formats.

mod consumers;
mod instance;
mod schemas;

use alluvium_formats::records::{
    json::{ProducedRecord, decode_base64, encode_base64},
    json_text::canonical_with_numbers,
};
use alluvium_protocol::ErrorCode;
use alluvium_schemas::Format as SchemaFormat;
use alluvium_service::{
    error::ServiceError,
    operations::{
        append::{WithinQuota, append},
        configs, topics,
        topics::find,
    },
};
use axum::{
    Extension, Json, Router,
    http::{HeaderMap, HeaderValue, StatusCode, Uri, header},
    middleware,
    response::{IntoResponse, Response},
    routing::get,
};
use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize, de::Error};
use serde_json::{
    Map, Value, json,
    value::{RawValue, to_raw_value},
};

use super::{
    Reply, User,
    body::{bounded, parse},
    failure::Detail,
    producing::producer_id,
    settings,
    topics::{Partition, partitions_of},
};
use crate::{admin::pages::text, failure::HttpError};
use crate::{erased::erased, parameters::Path};

pub(super) fn routes(scheme: &'static str) -> Router {
    Router::new()
        .route("/brokers", get(erased(brokers)))
        .route("/topics", get(erased(topics)))
        .route("/topics/{topic}", get(erased(topic)).post(erased(produce)))
        .route("/topics/{topic}/partitions", get(erased(partitions)))
        .route("/topics/{topic}/partitions/{partition}", get(erased(partition)).post(erased(produce)))
        .route("/topics/{topic}/partitions/{partition}/offsets", get(erased(offsets)))
        .merge(consumers::routes(scheme))
        .route_layer(middleware::map_response(async |mut response: Response| {
            if let Some(kind) = response
                .headers_mut()
                .get_mut(header::CONTENT_TYPE)
                .filter(|kind| *kind == "application/json")
            {
                *kind = HeaderValue::from_static("application/vnd.kafka.v2+json");
            }
            response
        }))
}

/// Removes a trailing slash from the paths of REST Proxy and the schema registry, which accept both forms.
pub(super) fn strip_trailing_slash(uri: &mut Uri) {
    if let Some(path) = uri.path().strip_suffix('/')
        && (["/topics", "/consumers", "/brokers"].iter().any(|root| path.starts_with(root))
            || crate::registry::has_path(path))
        && let Ok(shorter) =
            format!("{path}{}{}", uri.query().map_or("", |_| "?"), uri.query().unwrap_or_default()).parse()
    {
        *uri = shorter;
    }
}

/// A number that clients may also send as a JSON string.
#[derive(Clone, Copy)]
struct Number<T>(T);

impl<'a, T: std::str::FromStr> Deserialize<'a> for Number<T> {
    fn deserialize<D: Deserializer<'a>>(number: D) -> Result<Self, D::Error> {
        let json = Box::<RawValue>::deserialize(number)?;
        json.get()
            .trim_matches('"')
            .parse()
            .map(Self)
            .map_err(|_| Error::custom(format!("{:.40} is not an integer in the valid range", json.get())))
    }
}

/// An error and the last two digits of its REST Proxy error code.
struct Rejection(ServiceError, Detail);

impl<T: Into<ServiceError>> From<T> for Rejection {
    fn from(error: T) -> Self {
        Self(error.into(), Detail(1))
    }
}

impl IntoResponse for Rejection {
    fn into_response(self) -> Response {
        (Extension(self.1), HttpError(self.0)).into_response()
    }
}

fn no_partition(error: ServiceError) -> Rejection {
    Rejection(error, Detail(2))
}

/// How record keys and values are encoded in JSON. REST Proxy calls this the "embedded format".
#[derive(Clone, Copy)]
enum Format {
    Binary,
    Json,
    Schema(SchemaFormat),
}

impl Format {
    const ALL: [(&str, Self); 5] = [
        ("binary", Self::Binary),
        ("json", Self::Json),
        ("avro", Self::Schema(SchemaFormat::Avro)),
        ("protobuf", Self::Schema(SchemaFormat::Protobuf)),
        ("jsonschema", Self::Schema(SchemaFormat::Json)),
    ];

    fn named(name: Option<&str>) -> Result<Self, ServiceError> {
        let name = name.unwrap_or("binary");
        Self::ALL.into_iter().find(|it| it.0.eq_ignore_ascii_case(name)).map(|it| it.1).ok_or_else(|| {
            ServiceError::invalid(format!(
                "the format '{name:.40}' is not one of {}",
                Self::ALL.map(|it| it.0).join(", ")
            ))
        })
    }

    fn content_type(self) -> &'static str {
        match self {
            Self::Binary => "application/vnd.kafka.binary.v2+json",
            Self::Json => "application/vnd.kafka.json.v2+json",
            Self::Schema(SchemaFormat::Avro) => "application/vnd.kafka.avro.v2+json",
            Self::Schema(SchemaFormat::Protobuf) => "application/vnd.kafka.protobuf.v2+json",
            Self::Schema(SchemaFormat::Json) => "application/vnd.kafka.jsonschema.v2+json",
        }
    }

    fn read(
        self,
        value: Option<Box<RawValue>>,
        as_text: fn(&RawValue) -> String,
    ) -> Result<Option<Bytes>, ServiceError> {
        let bytes = value.map(|value| match self {
            Self::Json | Self::Schema(_) => Ok(as_text(&value).into()),
            Self::Binary => serde_json::from_str(value.get())
                .ok()
                .and_then(|text: String| decode_base64(&text))
                .map(Bytes::from)
                .ok_or(ServiceError::invalid("the key or value is not base64")),
        });
        bytes.transpose()
    }

    /// Encodes a key or value. So that one bad record cannot block a consumer, invalid JSON is returned as a string, and
    /// what a schema cannot decode as base64.
    fn write(self, bytes: Option<Bytes>) -> Option<Box<RawValue>> {
        let bytes = bytes?;
        let json = match self {
            Self::Json => {
                serde_json::from_slice(&bytes).or_else(|_| to_raw_value(&String::from_utf8_lossy(&bytes)))
            }
            Self::Schema(_) => {
                serde_json::from_slice(&bytes).or_else(|_| to_raw_value(&encode_base64(&bytes)))
            }
            Self::Binary => to_raw_value(&encode_base64(&bytes)),
        };
        json.ok()
    }
}

#[derive(Deserialize)]
struct Target {
    topic: String,
    partition: Option<i32>,
}

impl Target {
    async fn partition(&self, user: &User) -> Result<Partition, Rejection> {
        let found = partitions_of(user, &self.topic)
            .await?
            .into_iter()
            .find(|it| Some(it.partition) == self.partition);
        found.ok_or(no_partition(ServiceError::new(
            ErrorCode::UnknownTopicOrPartition,
            "the topic has no such partition",
        )))
    }
}

fn partition_json(partition: Partition) -> Value {
    let replica = |node: &i32| json!({"broker": node, "leader": *node == partition.leader, "in_sync": partition.in_sync.contains(node)});
    json!({"partition": partition.partition, "leader": partition.leader, "replicas": Value::from_iter(partition.replicas.iter().map(replica))})
}

async fn brokers(user: User) -> Reply<Value> {
    Ok(Json(
        json!({"brokers": Value::from_iter(topics::list(&user).await?.brokers.iter().map(|it| it.node_id))}),
    ))
}

async fn topics(user: User) -> Reply<Value> {
    Ok(Json(
        topics::list(&user)
            .await?
            .topics
            .iter()
            .filter(|it| !it.is_internal)
            .map(|it| it.name.as_deref())
            .collect(),
    ))
}

async fn topic(user: User, Path(name): Path<String>) -> Reply<Value> {
    let Json(all) = settings::show(&user, configs::TOPIC, &name).await?;
    let configs: Map<_, _> = all.settings.into_iter().map(|it| (it.name, it.value.into())).collect();
    Ok(Json(json!({"name": name, "configs": configs, "partitions": *partitions(user, Path(name)).await?})))
}

async fn partitions(user: User, Path(name): Path<String>) -> Reply<Value> {
    Ok(Json(partitions_of(&user, &name).await?.into_iter().map(partition_json).collect()))
}

async fn partition(user: User, Path(target): Path<Target>) -> Result<Json<Value>, Rejection> {
    Ok(Json(partition_json(target.partition(&user).await?)))
}

async fn offsets(user: User, Path(target): Path<Target>) -> Result<Json<Value>, Rejection> {
    let Partition { start, end, .. } = target.partition(&user).await?;
    Ok(Json(json!({"beginning_offset": start, "end_offset": end.ok_or(ErrorCode::LeaderNotAvailable)?})))
}

#[derive(Deserialize)]
struct NewRecords {
    #[serde(deserialize_with = "bounded")]
    records: Vec<NewRecord>,
    key_schema: Option<String>,
    key_schema_id: Option<Number<i32>>,
    value_schema: Option<String>,
    value_schema_id: Option<Number<i32>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct NewRecord {
    key: Option<Box<RawValue>>,
    value: Option<Box<RawValue>>,
    partition: Option<Number<i32>>,
}

async fn produce(
    user: User,
    Path(target): Path<Target>,
    Extension(within_quota): Extension<WithinQuota>,
    headers: HeaderMap,
    body: Bytes,
) -> Result<Response, Rejection> {
    let formats = Format::ALL.map(|it| it.1);
    let Some(format) =
        formats.into_iter().find(|it| text(&headers, header::CONTENT_TYPE).starts_with(it.content_type()))
    else {
        let error = ServiceError::invalid(format!(
            "Content-Type must be {}",
            formats.map(Format::content_type).join(" or ")
        ));
        return Ok((StatusCode::UNSUPPORTED_MEDIA_TYPE, HttpError(error)).into_response());
    };
    let NewRecords { records, key_schema, key_schema_id, value_schema, value_schema_id } = parse(&body)?;
    let records = records.into_iter().enumerate().map(|(at, NewRecord { key, value, partition })| {
        let read =
            |value, as_text| format.read(value, as_text).map_err(|it| it.of(format_args!("records[{at}]")));
        Ok(ProducedRecord {
            key: read(key, canonical_with_numbers)?,
            value: read(value, RawValue::to_string)?,
            partition: partition.map(|it| it.0).or(target.partition),
            ..Default::default()
        })
    });
    let (mut records, mut ids) = (records.collect::<Result<Vec<_>, ServiceError>>()?, [None; 2]);
    let mut label = matches!(format, Format::Binary).then_some("base64");
    if let Format::Schema(format) = format {
        let given = [(key_schema, key_schema_id), (value_schema, value_schema_id)]
            .map(|(text, id)| (text, id.map(|it| it.0)));
        (records, ids) = match schemas::encode(&user, &target.topic, format, given, records).await {
            Ok(encoded) => encoded,
            Err(response) => return Ok(*response),
        };
        label = Some(format.name());
    }
    let producer = producer_id(&user, &headers, &body, None, label);
    let topic = find(&user, &target.topic, true).await?;
    for index in records.iter().filter_map(|it| it.partition) {
        topic.check_partition(index).map_err(no_partition)?;
    }
    let results = append(&user, within_quota, &topic, &records, producer).await?.results;
    let offsets = results.into_iter().map(|(partition, result)| match result {
        Ok(offset) => {
            Placed { partition: Some(partition), offset: Some(offset), error_code: None, error: None }
        }
        Err(it) => Placed {
            partition: None,
            offset: None,
            error_code: Some(50_002 + i32::from(it.error.is_retriable())),
            error: Some(it.reason),
        },
    });
    Ok(Json(Produced { key_schema_id: ids[0], value_schema_id: ids[1], offsets: offsets.collect() })
        .into_response())
}

#[derive(Serialize)]
struct Produced {
    key_schema_id: Option<i32>,
    value_schema_id: Option<i32>,
    offsets: Vec<Placed>,
}

#[derive(Serialize)]
struct Placed {
    partition: Option<i32>,
    offset: Option<i64>,
    error_code: Option<i32>,
    error: Option<String>,
}
