//! The demo's topic with a schema: card payments in Avro, which the broker encodes and validates.

use std::{convert::Infallible, sync::atomic::Ordering, time::Duration};

use alluvium_api::registry::SchemaVersion;
use alluvium_client::failure::Failure;
use alluvium_service::clock::entropy;
use anyhow::Context;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{Counters, api::Api, failover::ticks};

pub(super) const TOPIC: &str = "card-payments";
const INTERVAL: Duration = Duration::from_secs(1);

pub(super) async fn run(urls: &[String], counters: &Counters) -> Result<Infallible, Failure> {
    let mut api = Api::new(TOPIC, urls);
    loop {
        let Err(error) = produce(&mut api, counters).await;
        api.failover.failed(error).await?;
    }
}

async fn produce(api: &mut Api, counters: &Counters) -> anyhow::Result<Infallible> {
    let id = register_schemas(api).await?;
    let topic = json!({"name": TOPIC, "partitions": 1, "settings": {"schema.validation.payload": "true"}});
    api.send("POST", "/v1/topics", &topic).await?;

    let path = format!("/v1/topics/{TOPIC}/records?schema={id}");
    let mut ticks = ticks(INTERVAL);
    loop {
        ticks.tick().await;
        api.send("POST", &path, &json!([payment(), payment(), payment()])).await?;
        api.failover.succeeded();
        counters.payments.fetch_add(3, Ordering::Relaxed);
    }
}

/// Registers each version of the schema, and returns the ID of the last.
async fn register_schemas(api: &Api) -> anyhow::Result<i32> {
    let mut response = Value::Null;
    for schema in versions() {
        let body = SchemaVersion { schema: Some(schema.to_string()), ..SchemaVersion::default() };
        response = api.send("POST", &format!("/subjects/{TOPIC}-value/versions"), &body).await?;
    }

    let registered = SchemaVersion::deserialize(&response).unwrap_or_default();
    registered.id.with_context(|| format!("the schema was rejected: {response}"))
}

/// Two versions of the schema, so that the console has a change to show.
fn versions() -> [Value; 2] {
    let fields = [
        json!({"name": "customer", "type": "string"}),
        json!({"name": "cents", "type": "long"}),
        json!({"name": "contactless", "type": "boolean", "default": false}),
    ];
    [&fields[..2], &fields[..]]
        .map(|fields| json!({"type": "record", "name": "CardPayment", "namespace": "cafe", "fields": fields}))
}

fn payment() -> Value {
    let customer = format!("customer-{:03}", entropy() % 400);
    let cents = 250 + entropy() % 400 * 10;
    json!({"key": customer, "value": {"customer": customer, "cents": cents, "contactless": cents < 2500}})
}
