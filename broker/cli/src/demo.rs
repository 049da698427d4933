//! `alluvium demo`: runs a local cluster with sample traffic, and prints a summary with example commands (the "card")
//! and a status line.
//!
//! ```text
//! ports -> brokers    threads, or child processes with --chaos
//! traffic             producer -> orders -> group dashboard (two members at the tail)
//!                                        -> group replay (rereads everything)
//!                                        -> group analytics (falls behind, then catches up)
//! tally                                  -> with --chaos, a consumer that counts lost and duplicated records
//! queue               producer -> emails -> share group mailers -> emails.dead
//! card, status        the output
//! ```

mod brokers;
mod card;
mod ports;
mod queue;
mod status;
mod tally;
mod traffic;

use std::{
    collections::BTreeMap,
    io::{self, IsTerminal, Write},
    path::PathBuf,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use alluvium_client::{
    Client, TopicPartition,
    failure::{Exit, Failure},
    lock,
};
use alluvium_protocol::ErrorCode;
use alluvium_service::launch::Addresses;
use brokers::Brokers;
use clap::Args;
use futures_util::future::try_join_all;
use serde_json::json;
use tally::Tally;
use tokio::sync::Notify;
use traffic::{analytics, dashboard, produce, replay};

use super::{Context, interrupted, settings::Settings};
use crate::error::CommandError;

const TOPIC: &str = "orders";
const PARTITIONS: i32 = 6;
/// The minimum timeout for the demo's clients. The demo exits when a client times out, and a failover on a busy machine
/// can take longer than the CLI's default timeout.
const MIN_TIMEOUT_MS: u64 = 60_000;

#[derive(Args)]
pub(super) struct DemoArgs {
    /// Records per second
    #[arg(long, default_value_t = 200, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    rate: u64,
    /// Keep the data in this directory [default: a temporary one that is removed at the end]
    #[arg(long, value_name = "DIR")]
    keep: Option<PathBuf>,
    /// Port of the first broker; the others use the following ports, and 0 picks free ports [default: 9092 if it is
    /// free]
    #[arg(long, value_name = "PORT")]
    port: Option<u16>,
    /// Number of brokers
    #[arg(short, long, default_value_t = 3, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=7))]
    nodes: u16,
    /// Kill and restart one broker every 20 seconds, and count lost records
    #[arg(long)]
    chaos: bool,
    /// Instead of the summary, print one line of JSON once the first record has been consumed
    #[arg(long, value_enum, value_name = "FORMAT")]
    print_ready: Option<ReadyFormat>,
}

#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum ReadyFormat {
    /// {"bootstrap", "brokers", "admin", "http", "http_urls", "amqp_urls", "mqtt_urls", "pid", "topic", "queue"}
    Json,
}

/// State shared by the demo's tasks, shown in the status line.
#[derive(Debug, Default)]
struct Counters {
    produced: AtomicU64,
    dashboard: AtomicU64,
    replayed: AtomicU64,
    replays: AtomicU64,
    /// Jobs that the queue's worker has processed.
    jobs: AtomicU64,
    /// Next offset of the `dashboard` group in each partition.
    positions: Mutex<BTreeMap<TopicPartition, i64>>,
    /// Counts lost and duplicated records for `--chaos`.
    tally: Mutex<Tally>,
    /// Notified once the startup summary or the `--print-ready` JSON line is printed.
    ready: Notify,
    /// The latest broker kill or restart, for the status line.
    event: Mutex<String>,
    failure: Mutex<Option<Failure>>,
}

pub(super) async fn run(context: &Context, arguments: DemoArgs) -> Result<Exit, CommandError> {
    if arguments.chaos && arguments.nodes < 3 {
        let message = "--chaos needs three brokers or more, so that a majority survives when one is killed";
        return Err(Failure::usage("--chaos", message).into());
    }
    let (mut brokers, ready) = Brokers::start(context.server, &arguments)?;
    let ready =
        ready.into_iter().enumerate().map(|(index, ready)| async move { ready.await.map_err(|_| index) });
    let addresses = tokio::select! {
        addresses = try_join_all(ready) => addresses,
        () = interrupted() => return Ok(brokers.stop(Exit::Interrupted)),
    };
    let urls = ["amqp", "mqtt"].map(|it| brokers.urls(it));
    let addresses = match addresses {
        Ok(addresses) => addresses,
        Err(index) => {
            let message = format!("broker {} did not start: {}", index + 1, brokers.reason(index));
            brokers.stop(Exit::Failed);
            return Err(Failure::local(Exit::Failed, "SERVER", "broker", message).into());
        }
    };
    let counters = Arc::new(Counters::default());
    let result = tokio::select! {
        // Check for Ctrl-C first. It also stops the child processes, and their exit must not be reported as a failure.
        biased;
        () = interrupted() => Ok(Exit::Interrupted),
        result = run_workload(context, &arguments, (&addresses, &urls), &counters) => result,
        result = run_chaos(&mut brokers, &addresses, &counters), if arguments.chaos => result,
    };
    if io::stdout().is_terminal() {
        println!();
    }
    eprintln!("stopping");
    match result {
        Ok(exit) => Ok(brokers.stop(exit)),
        Err(error) => {
            brokers.stop(Exit::Failed);
            Err(error)
        }
    }
}

const KILL_INTERVAL: Duration = Duration::from_secs(20);
/// How long a killed broker stays down.
const DOWNTIME: Duration = Duration::from_secs(5);

/// Kills and restarts each broker in turn.
async fn run_chaos(
    brokers: &mut Brokers,
    addresses: &[Addresses],
    counters: &Counters,
) -> Result<Exit, CommandError> {
    // Wait for startup, which on a slow machine can take longer than the first kill interval.
    counters.ready.notified().await;
    for index in (0..brokers.count()).cycle() {
        tokio::time::sleep(KILL_INTERVAL - DOWNTIME).await;
        let node = addresses[index].node_id;
        brokers.kill(index);
        *lock(&counters.event) = format!("broker {node} killed");
        tokio::time::sleep(DOWNTIME).await;
        brokers.restart(index).await?;
        *lock(&counters.event) = format!("broker {node} is back");
    }
    Ok(Exit::Success)
}

async fn run_workload(
    context: &Context,
    arguments: &DemoArgs,
    (addresses, other_urls): (&[Addresses], &[Vec<String>; 2]),
    counters: &Arc<Counters>,
) -> Result<Exit, CommandError> {
    let settings = Settings {
        brokers: addresses.iter().map(|broker| broker.bootstrap.clone()).collect(),
        client_id: "demo".to_owned(),
        tls: None,
        credentials: None,
        timeout_ms: context.settings.timeout_ms.max(MIN_TIMEOUT_MS),
        ..context.settings.clone()
    };
    let client = Client::connect(&settings).await?;
    create_topic(&client, TOPIC, PARTITIONS).await?;
    let urls: Vec<_> = addresses.iter().filter_map(|broker| broker.http.clone()).collect();
    let mut tasks = tokio::task::JoinSet::new();
    for member in ["dashboard-1", "dashboard-2"] {
        let settings = Settings { client_id: member.to_owned(), ..settings.clone() };
        tasks.spawn(dashboard(member, settings, Arc::clone(counters)));
    }
    tasks.spawn(replay(
        Settings { client_id: "replay-1".to_owned(), ..settings.clone() },
        Arc::clone(counters),
    ));
    tasks.spawn(analytics(
        Settings { client_id: "analytics-1".to_owned(), ..settings.clone() },
        arguments.rate,
        Arc::clone(counters),
    ));
    // Each demo run numbers its sample orders from 0. With `--keep`, the topic may still hold orders from an earlier
    // run. Record the end offsets, so that the check for lost records can skip those orders.
    let ends = client.watermarks(&client.partitions(&[TOPIC.into()]).await?).await?;
    let ends = ends.into_iter().map(|(partition, (_, end))| (partition, end)).collect();
    tasks.spawn(produce(Arc::clone(&client), context.clock.clone(), arguments.rate, Arc::clone(counters)));
    tasks.spawn({
        let (client, urls) = (Arc::clone(&client), urls.clone());
        let (clock, counters) = (context.clock.clone(), Arc::clone(counters));
        async move {
            if let Err(failure) = queue::run(client, urls, clock, &counters).await {
                lock(&counters.failure).get_or_insert(failure);
            }
        }
    });
    if arguments.chaos {
        let (client, counters) = (Arc::clone(&client), Arc::clone(counters));
        tasks.spawn(async move {
            if let Err(failure) = tally::compare(client, ends, Arc::clone(&counters)).await {
                lock(&counters.failure).get_or_insert(failure);
            }
        });
    }
    // The example commands printed below need the group `dashboard` and the queue to exist.
    while [&counters.dashboard, &counters.jobs].iter().any(|count| count.load(Ordering::Relaxed) == 0) {
        fail_if_failed(counters)?;
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    if arguments.print_ready.is_some() {
        let line = json!({
            "bootstrap": addresses[0].bootstrap,
            "brokers": addresses.iter().map(|broker| &broker.bootstrap).collect::<Vec<_>>(),
            "admin": addresses[0].admin,
            "http": addresses[0].http,
            "pid": std::process::id(),
            "topic": TOPIC,
            "http_urls": urls,
            "amqp_urls": other_urls[0],
            "mqtt_urls": other_urls[1],
            "queue": {"topic": queue::JOB_TOPIC, "group": queue::GROUP, "dead_letter_topic": queue::DEAD_LETTER_TOPIC},
        });
        writeln!(io::stdout(), "{line}")?;
    } else {
        writeln!(io::stdout(), "{}", card::card(context, arguments, addresses, other_urls))?;
    }
    io::stdout().flush()?;
    counters.ready.notify_one();
    status::show(&client, counters, arguments).await
}

/// Creates a topic unless it already exists from an earlier run (`--keep`).
async fn create_topic(client: &Client, name: &str, partitions: i32) -> Result<(), Failure> {
    match client.create_topic(name, partitions).await {
        Err(failure) if failure.code != Some(ErrorCode::TopicAlreadyExists.number()) => Err(failure),
        _ => Ok(()),
    }
}

fn fail_if_failed(counters: &Counters) -> Result<(), Failure> {
    match lock(&counters.failure).take() {
        Some(failure) => Err(failure),
        None => Ok(()),
    }
}
