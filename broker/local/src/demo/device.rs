//! The demo's MQTT device: a refrigerator that reports its temperature.

use std::{collections::BTreeMap, convert::Infallible, sync::Arc, time::Duration};

use alluvium_client::{
    Client, TopicPartition,
    consumer::{FetchOptions, Fetcher},
    failure::Failure,
};
use alluvium_service::clock::entropy;
use anyhow::{Context, ensure};

use super::{
    failover::{Failover, REQUEST_TIMEOUT, ticks},
    mqtt::Publisher,
};

/// The Kafka topic that holds all MQTT messages.
pub(super) const TOPIC: &str = "mqtt";
pub(super) const MQTT_TOPIC: &str = "cafe/fridge";
const CLIENT_ID: &str = "cafe-fridge";
const INTERVAL: Duration = Duration::from_secs(2);

/// A message as it was published over MQTT, and the record that a Kafka consumer then read.
#[derive(Debug)]
pub(super) struct RoundTrip {
    pub(super) payload: String,
    pub(super) offset: i64,
    pub(super) key: String,
    pub(super) value: String,
}

pub(super) async fn run(urls: &[String]) -> Result<Infallible, Failure> {
    let mut failover = Failover::new(CLIENT_ID, urls);
    loop {
        let Err(error) = report(&mut failover).await;
        failover.failed(error).await?;
    }
}

async fn report(failover: &mut Failover) -> anyhow::Result<Infallible> {
    let mut publisher = Publisher::connect(failover.address(), CLIENT_ID).await?;
    let mut ticks = ticks(INTERVAL);
    loop {
        ticks.tick().await;
        publisher.publish(MQTT_TOPIC, reading().as_bytes()).await?;
        failover.succeeded();
    }
}

fn reading() -> String {
    let tenths = 30 + entropy() % 20;
    format!(r#"{{"celsius":{}.{}}}"#, tenths / 10, tenths % 10)
}

/// Publishes one reading over MQTT, and fetches it over the Kafka protocol. Must end before [`run`] begins, which uses
/// the same client ID.
pub(super) async fn round_trip(client: &Arc<Client>, urls: &[String]) -> Result<RoundTrip, Failure> {
    let mut failover = Failover::new(CLIENT_ID, urls);
    loop {
        match publish_and_fetch(client, failover.address()).await {
            Ok(round_trip) => return Ok(round_trip),
            Err(error) => failover.failed(error).await?,
        }
    }
}

async fn publish_and_fetch(client: &Arc<Client>, address: &str) -> anyhow::Result<RoundTrip> {
    // The first connection creates the topic.
    let mut publisher = Publisher::connect(address, CLIENT_ID).await?;
    let partition = TopicPartition { topic: TOPIC.into(), partition: 0 };
    let watermarks = client.watermarks(&[partition]).await?;
    let ends: BTreeMap<_, _> = watermarks.into_iter().map(|(partition, (_, end))| (partition, end)).collect();
    let payload = reading();
    publisher.publish(MQTT_TOPIC, payload.as_bytes()).await?;

    let mut fetcher = Fetcher::start(Arc::clone(client), ends, FetchOptions::default());
    let text = |bytes: Option<&[u8]>| String::from_utf8_lossy(bytes.unwrap_or_default()).into_owned();
    loop {
        let fetched = tokio::time::timeout(REQUEST_TIMEOUT, fetcher.next()).await.ok().flatten();
        let fetched = fetched.context("the message did not arrive")??;
        // Other devices may publish too.
        if let Some(record) = fetched.records.iter().find(|record| text(record.key.as_deref()) == MQTT_TOPIC)
        {
            let value = text(record.value.as_deref());
            ensure!(value == payload, "published {payload}, but fetched {value}");
            return Ok(RoundTrip { payload, offset: record.offset, key: text(record.key.as_deref()), value });
        }
    }
}
