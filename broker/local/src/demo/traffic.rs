//! The traffic on the topic `orders`: one producer and three consumer groups.

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use alluvium_cli::connection::settings::Settings;
use alluvium_client::{
    Client, TopicPartition,
    consumer::{FetchOptions, Fetcher},
    failure::Failure,
    group_member::GroupMember,
    lock,
    producer::{Producer, ProducerOptions},
};
use alluvium_formats::records::json::ProducedRecord;
use alluvium_service::clock::{Clock, entropy};
use bytes::Bytes;
use serde_json::json;
use tokio::time::{Instant, MissedTickBehavior};

use super::{Counters, PARTITIONS, TOPIC, tally::Location};

/// The producer's linger time. With a batch for each order, a debug build would keep most of a core busy.
const LINGER: Duration = Duration::from_millis(100);
const COMMIT_INTERVAL: Duration = Duration::from_secs(1);
const REPLAY_PAUSE: Duration = Duration::from_secs(5);
/// `analytics` reads at half of the producer's rate for this long.
const SLOW_SECONDS: u64 = 180;
/// It then catches up at three times that rate for this long.
const FAST_SECONDS: u64 = 60;

/// The next offset to read in each partition.
type Positions = BTreeMap<TopicPartition, i64>;

pub(super) const CITIES: [&str; 5] = ["Lisbon", "Kyoto", "Nairobi", "Tallinn", "Valparaiso"];

/// Generates a random sample order.
pub(super) fn order(number: u64, now_ms: i64) -> ProducedRecord {
    const ITEMS: [(&str, u64); 6] = [
        ("espresso", 250),
        ("flat white", 420),
        ("croissant", 310),
        ("bagel", 480),
        ("orange juice", 390),
        ("beans 250 g", 1190),
    ];

    // Each choice uses other bits of one random number.
    let random = entropy();
    let pick = |shift: u32, sides: u64| usize::try_from((random >> shift) % sides).unwrap_or(0);
    let (item, price) = ITEMS[pick(0, 6)];
    let quantity = 1 + (random >> 8) % 4;
    let customer = format!("customer-{:03}", (random >> 16) % 400);

    let value = json!({
        "order": number,
        "customer": customer,
        "item": item,
        "quantity": quantity,
        "cents": price * quantity,
        "city": CITIES[pick(32, 5)],
    });
    ProducedRecord {
        key: Some(Bytes::from(customer)),
        value: Some(Bytes::from(value.to_string())),
        timestamp: Some(now_ms),
        ..Default::default()
    }
}

/// Produces `rate` orders per second.
pub(super) async fn produce(client: Arc<Client>, clock: Clock, rate: u64, counters: Arc<Counters>) {
    counters.note(run_producer(client, clock, rate, &counters).await);
}

/// Runs a member of the `dashboard` group, which tails the topic. Static membership lets it rejoin immediately when a
/// demo with `--keep` restarts.
pub(super) async fn dashboard(name: &'static str, settings: Settings, counters: Arc<Counters>) {
    counters.note(run_dashboard(name, &settings, &counters).await);
}

/// Runs the `replay` group, which repeatedly reads the topic from start to end and commits.
pub(super) async fn replay(settings: Settings, counters: Arc<Counters>) {
    counters.note(run_replay(&settings, &counters).await);
}

/// Runs the `analytics` group, which is too slow for a while, so that the console has lag to show.
pub(super) async fn analytics(settings: Settings, rate: u64, counters: Arc<Counters>) {
    counters.note(run_analytics(&settings, rate).await);
}

async fn run_producer(
    client: Arc<Client>,
    clock: Clock,
    rate: u64,
    counters: &Counters,
) -> Result<(), Failure> {
    let options = ProducerOptions { linger: LINGER, ..Default::default() };
    let (mut producer, mut deliveries) = Producer::new(client, TOPIC, options, clock.timestamps()).await?;

    let began = Instant::now();
    let mut number = 0_u64;
    loop {
        #[expect(clippy::cast_precision_loss, reason = "rates need not be exact")]
        let due = began + Duration::from_secs_f64(number as f64 / rate as f64);
        tokio::select! {
            () = tokio::time::sleep_until(due) => {
                producer.send(order(number, clock.now_ms()), number).await?;
                number += 1;
            }
            Some(delivery) = deliveries.recv() => {
                let base_offset = delivery.result?;
                for (position, token) in (0..).zip(delivery.tokens) {
                    let offset = if base_offset < 0 { base_offset } else { base_offset + position };
                    lock(&counters.tally).acknowledged(token, Location { partition: delivery.partition, offset });
                    counters.produced.fetch_add(1, Ordering::Relaxed);
                }
            }
        }
    }
}

async fn run_dashboard(name: &'static str, settings: &Settings, counters: &Counters) -> Result<(), Failure> {
    let client = Client::connect(settings).await?;
    let mut member =
        GroupMember::new(Arc::clone(&client), "dashboard", vec![TOPIC.into()]).with_instance_id(name);

    loop {
        let assigned = member.join().await?;
        let mut positions = committed_positions(&client, "dashboard", assigned).await?;
        let mut fetcher = Fetcher::start(Arc::clone(&client), positions.clone(), FetchOptions::default());

        let mut next_commit = Instant::now() + COMMIT_INTERVAL;
        loop {
            tokio::select! {
                Some(fetched) = fetcher.next() => {
                    let fetched = fetched?;
                    counters.dashboard.fetch_add(fetched.count, Ordering::Relaxed);
                    lock(&counters.positions).insert(fetched.partition.clone(), fetched.next_offset);
                    positions.insert(fetched.partition, fetched.next_offset);
                }
                rejoin_needed = member.rejoin_needed() => {
                    rejoin_needed?;
                    break;
                }
                () = tokio::time::sleep_until(next_commit) => {
                    next_commit = Instant::now() + COMMIT_INTERVAL;
                    member.commit(&positions).await?;
                }
            }
        }
        member.commit(&positions).await?;
    }
}

async fn run_replay(settings: &Settings, counters: &Counters) -> Result<(), Failure> {
    let client = Client::connect(settings).await?;
    let mut member =
        GroupMember::new(Arc::clone(&client), "replay", vec![TOPIC.into()]).with_instance_id("replay-1");

    loop {
        let assigned = member.join().await?;
        loop {
            let positions = read_from_start(&client, &assigned, counters).await?;
            member.commit(&positions).await?;
            counters.replays.fetch_add(1, Ordering::Relaxed);

            tokio::select! {
                rejoin_needed = member.rejoin_needed() => {
                    rejoin_needed?;
                    break;
                }
                () = tokio::time::sleep(REPLAY_PAUSE) => {}
            }
        }
    }
}

/// Reads the partitions up to their present ends, and returns the positions after that.
async fn read_from_start(
    client: &Arc<Client>,
    partitions: &[TopicPartition],
    counters: &Counters,
) -> Result<Positions, Failure> {
    let watermarks = client.watermarks(partitions).await?;
    let mut positions: Positions =
        watermarks.iter().map(|(partition, (start, _))| (partition.clone(), *start)).collect();
    let mut fetcher = Fetcher::start(Arc::clone(client), positions.clone(), FetchOptions::default());

    while watermarks.iter().any(|(partition, (_, end))| positions[partition] < *end) {
        let Some(fetched) = fetcher.next().await else { break };
        let fetched = fetched?;
        counters.replayed.fetch_add(fetched.count, Ordering::Relaxed);
        positions.insert(fetched.partition, fetched.next_offset);
    }
    Ok(positions)
}

async fn run_analytics(settings: &Settings, rate: u64) -> Result<(), Failure> {
    let client = Client::connect(settings).await?;
    let mut member = GroupMember::new(Arc::clone(&client), "analytics", vec![TOPIC.into()])
        .with_instance_id("analytics-1");

    let mut seconds = 0;
    let mut ticks = tokio::time::interval(Duration::from_secs(1));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    loop {
        let assigned = member.join().await?;
        let mut positions = committed_positions(&client, "analytics", assigned).await?;
        let mut fetcher = Fetcher::start(Arc::clone(&client), positions.clone(), FetchOptions::default());

        // The group fetches ahead, and commits what it has processed.
        let mut fetched = positions.clone();
        loop {
            tokio::select! {
                Some(records) = fetcher.next() => {
                    let records = records?;
                    fetched.insert(records.partition, records.next_offset);
                }
                rejoin_needed = member.rejoin_needed() => {
                    rejoin_needed?;
                    break;
                }
                _ = ticks.tick() => {
                    let pace = analytics_pace(rate, seconds);
                    for (partition, position) in &mut positions {
                        *position = fetched[partition].min(position.saturating_add(pace));
                    }
                    seconds += 1;
                    member.commit(&positions).await?;
                }
            }
        }
    }
}

/// How many records of each partition `analytics` processes in the second after `seconds`.
fn analytics_pace(rate: u64, seconds: u64) -> i64 {
    let is_slow = seconds % (SLOW_SECONDS + FAST_SECONDS) < SLOW_SECONDS;
    let total = if is_slow { rate / 2 } else { rate.saturating_mul(3) };

    (i64::try_from(total).unwrap_or(i64::MAX) / i64::from(PARTITIONS)).max(1)
}

/// The group's committed offset in each partition, or 0 where it has none.
async fn committed_positions(
    client: &Client,
    group: &str,
    partitions: impl IntoIterator<Item = TopicPartition>,
) -> Result<Positions, Failure> {
    let committed = client.committed(group).await?;

    let mut positions = Positions::new();
    for partition in partitions {
        let offset = committed.get(&partition).copied().unwrap_or(0);
        positions.insert(partition, offset);
    }
    Ok(positions)
}
