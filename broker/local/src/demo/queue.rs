//! The demo's queue: a producer of email jobs, and a worker that rejects those with an invalid address.
//!
//! The worker uses the HTTP API, as a script would. The topic and group names differ from those in the manual's
//! guides, so that users can run those examples against the demo without a clash.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use alluvium_api::queues::Receipts;
use alluvium_client::{
    Client,
    failure::Failure,
    producer::{Producer, ProducerOptions},
};
use alluvium_formats::records::json::ProducedRecord;
use alluvium_service::{
    clock::Clock,
    operations::queues::{DEAD_LETTERS, RESET},
};
use bytes::Bytes;
use serde_json::json;

use super::{
    Counters,
    api::{self, Api},
    create_topic,
    failover::ticks,
};

pub(super) const JOB_TOPIC: &str = "emails";
pub(super) const DEAD_LETTER_TOPIC: &str = "emails.dead";
pub(super) const GROUP: &str = "mailers";

const JOB_INTERVAL: Duration = Duration::from_millis(500);
/// One job in this many is invalid. The very first job is one of them, so that the demo has a dead-letter record to
/// show right away.
const INVALID_EVERY: u64 = 25;

/// Creates the queue and runs its producer and worker. `urls` are the HTTP addresses of all brokers.
pub(super) async fn run(
    client: Arc<Client>,
    urls: &[String],
    clock: Clock,
    counters: &Counters,
) -> Result<(), Failure> {
    create_topic(&client, JOB_TOPIC, 1).await?;
    create_topic(&client, DEAD_LETTER_TOPIC, 1).await?;

    let mut api = Api::new(GROUP, urls);
    let settings = json!({"errors.deadletterqueue.group.enable": "true"});
    api.call("PATCH", &format!("/v1/topics/{DEAD_LETTER_TOPIC}/settings"), &settings).await?;
    let settings = json!({DEAD_LETTERS: DEAD_LETTER_TOPIC, RESET: "earliest"});
    api.call("PATCH", &format!("/v1/groups/{GROUP}/settings"), &settings).await?;

    tokio::select! {
        result = produce(client, clock) => result,
        result = work(api, counters) => result,
    }
}

async fn produce(client: Arc<Client>, clock: Clock) -> Result<(), Failure> {
    let (mut producer, mut deliveries) =
        Producer::new(client, JOB_TOPIC, ProducerOptions::default(), clock.timestamps()).await?;

    let mut ticks = ticks(JOB_INTERVAL);
    let mut number = 0;
    loop {
        tokio::select! {
            _ = ticks.tick() => {
                producer.send(job(number), number).await?;
                number += 1;
            }
            Some(delivery) = deliveries.recv() => delivery.result.map(drop)?,
        }
    }
}

fn job(number: u64) -> ProducedRecord {
    // An invalid address lacks the @.
    let at = if number.is_multiple_of(INVALID_EVERY) { "." } else { "@" };
    let value = json!({"job": number, "to": format!("customer-{:03}{at}example.com", number % 400)});
    ProducedRecord { value: Some(Bytes::from(value.to_string())), ..Default::default() }
}

async fn work(mut api: Api, counters: &Counters) -> Result<(), Failure> {
    let receive = format!("/v1/queues/{GROUP}/receive?topic={JOB_TOPIC}&limit=10&wait=1");
    loop {
        let response = api.call("POST", &receive, &json!({})).await?;

        for job in api::deliveries(response) {
            let is_valid = job.value.as_str().is_some_and(|value| value.contains('@'));
            let verb = if is_valid { "ack" } else { "reject" };
            let body = Receipts { receipts: vec![job.receipt], ..Receipts::default() };

            api.call("POST", &format!("/v1/queues/{GROUP}/{verb}"), &body).await?;
            counters.jobs.fetch_add(1, Ordering::Relaxed);
        }
    }
}
