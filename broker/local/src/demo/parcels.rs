//! The demo's AMQP traffic: a topic exchange that routes parcels to two queues, which a courier empties.

use std::{convert::Infallible, sync::atomic::Ordering, time::Duration};

use alluvium_client::failure::Failure;
use alluvium_service::clock::entropy;
use serde_json::json;

use super::{
    Counters,
    amqp::Channel,
    failover::{Failover, ticks},
    traffic::CITIES,
};

pub(super) const EXCHANGE: &str = "logistics";
/// Each queue with its binding key.
const QUEUES: [(&str, &str); 2] = [("parcels.express", "parcel.express.*"), ("parcels.all", "parcel.#")];
const INTERVAL: Duration = Duration::from_secs(1);

pub(super) async fn run(urls: &[String], counters: &Counters) -> Result<Infallible, Failure> {
    let mut failover = Failover::new(EXCHANGE, urls);
    loop {
        let Err(error) = publish_and_consume(&mut failover, counters).await;
        failover.failed(error).await?;
    }
}

async fn publish_and_consume(failover: &mut Failover, counters: &Counters) -> anyhow::Result<Infallible> {
    let mut channel = Channel::open(failover.address()).await?;
    channel.declare_topic_exchange(EXCHANGE).await?;
    for (queue, binding_key) in QUEUES {
        channel.declare_queue(queue).await?;
        channel.bind(queue, EXCHANGE, binding_key).await?;
    }

    let mut ticks = ticks(INTERVAL);
    loop {
        ticks.tick().await;
        let number = counters.parcels.load(Ordering::Relaxed);
        let service = if number.is_multiple_of(3) { "express" } else { "standard" };
        let city = CITIES[entropy() as usize % CITIES.len()];
        let parcel = json!({"parcel": number, "city": city, "grams": 250 * (1 + entropy() % 8)});

        let routing_key = format!("parcel.{service}.{}", city.to_lowercase());
        channel.publish(EXCHANGE, &routing_key, parcel.to_string().as_bytes()).await?;
        for (queue, _) in QUEUES {
            channel.drain(queue).await?;
        }
        failover.succeeded();
        counters.parcels.fetch_add(1, Ordering::Relaxed);
    }
}
