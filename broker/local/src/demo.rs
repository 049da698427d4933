//! `alluvium demo`: runs a local cluster, times the writing and reading of a million events (the *burst*), and then keeps
//! sample traffic running. It prints a summary with example commands (the *card*) and a status line.
//!
//! The brokers are threads, or with `--chaos` child processes, which are killed in turn. These modules make the traffic:
//!
//! - `traffic`: a producer for the topic `orders`, and the groups `dashboard`, `replay` and `analytics`.
//! - `tally`: with `--chaos`, a consumer that counts lost and duplicated orders.
//! - `queue`: a share group with a dead-letter topic.
//! - `payments`: a topic with a schema.
//! - `reports`: a job queue with a schedule.
//! - `parcels`: an AMQP exchange with two queues.
//! - `device`: an MQTT publisher.
//! - `user`: a user with a quota.
//!
//! The names of topics and groups differ from those in the manual, so that users can run its examples against the demo.

mod amqp;
mod api;
mod brokers;
mod burst;
mod card;
mod device;
mod failover;
mod mqtt;
mod parcels;
mod payments;
mod ports;
mod queue;
mod reports;
mod status;
mod storage;
mod tally;
mod traffic;
mod user;

use std::{
    collections::BTreeMap,
    io::{self, IsTerminal, Write},
    path::PathBuf,
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use alluvium_cli::{
    connection::{context::Context, settings::Settings},
    terminal::{error::CommandError, signals::interrupted},
};
use alluvium_client::{
    Client, TopicPartition,
    failure::{Exit, Failure},
    lock,
};
use alluvium_protocol::ErrorCode;
use alluvium_service::launch::Addresses;
use clap::Args;
use futures_util::future::try_join_all;
use serde_json::json;
use tokio::{sync::Notify, task::JoinSet};

use crate::Server;
use brokers::Brokers;
use storage::Storage;
use tally::Tally;
use traffic::{analytics, dashboard, produce, replay};

const TOPIC: &str = "orders";
const PARTITIONS: i32 = 6;
/// The minimum timeout for the demo's clients. The demo exits when a client times out, and a failover on a busy machine
/// can take longer than the CLI's default timeout.
const MIN_TIMEOUT_MS: u64 = 60_000;
/// How long an interrupted burst may take to delete its topic. After that, the next run deletes it.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(15);
const KILL_INTERVAL: Duration = Duration::from_secs(20);
/// How long a killed broker stays down.
const DOWNTIME: Duration = Duration::from_secs(5);

#[derive(Args)]
pub(crate) struct DemoArgs {
    /// Records per second in the topic orders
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
    /// Skip the initial burst, which writes and replays a million events
    #[arg(long)]
    no_burst: bool,
    /// Instead of the burst and the summary, print one line of JSON once the first record has been consumed
    #[arg(long, value_enum, value_name = "FORMAT")]
    print_ready: Option<ReadyFormat>,
}

impl DemoArgs {
    fn has_burst(&self) -> bool {
        !self.no_burst && self.print_ready.is_none()
    }
}

#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum ReadyFormat {
    /// {"bootstrap", "brokers", "admin", "http", "http_urls", "amqp_urls", "mqtt_urls", "pid", "topic", "queue"}
    Json,
}

/// The brokers' addresses. Each list has one entry per broker.
struct Endpoints {
    brokers: Vec<Addresses>,
    http: Vec<String>,
    amqp: Vec<String>,
    mqtt: Vec<String>,
}

/// State shared by the demo's tasks, shown in the status line.
#[derive(Debug, Default)]
struct Counters {
    produced: AtomicU64,
    dashboard: AtomicU64,
    /// Records that the group `replay` has read.
    replayed: AtomicU64,
    /// Its passes through the whole topic.
    replays: AtomicU64,
    /// Records that the worker of `queue` has processed.
    jobs: AtomicU64,
    payments: AtomicU64,
    /// Attempts that the worker of `reports` has made.
    reports: AtomicU64,
    parcels: AtomicU64,
    /// A message that was published over MQTT and read over Kafka, which the card shows.
    round_trip: OnceLock<device::RoundTrip>,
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

pub(crate) async fn run(
    context: &Context,
    server: Server,
    arguments: DemoArgs,
) -> Result<Exit, CommandError> {
    if arguments.chaos && arguments.nodes < 3 {
        let message = "--chaos needs three brokers or more, so that a majority survives when one is killed";
        return Err(Failure::usage("--chaos", message).into());
    }

    let (mut brokers, ready) = Brokers::start(server, &arguments)?;
    let ready =
        ready.into_iter().enumerate().map(|(index, ready)| async move { ready.await.map_err(|_| index) });
    let started = tokio::select! {
        started = try_join_all(ready) => started,
        () = interrupted() => return Ok(brokers.stop(Exit::Interrupted).await),
    };
    let addresses = match started {
        Ok(addresses) => addresses,
        Err(index) => {
            let message = format!("broker {} did not start: {}", index + 1, brokers.reason(index));
            brokers.stop(Exit::Failed).await;
            return Err(Failure::local(Exit::Failed, "SERVER", "broker", message).into());
        }
    };

    let settings = client_settings(context, &addresses);
    let endpoints = Arc::new(Endpoints {
        http: addresses.iter().filter_map(|broker| broker.http.clone()).collect(),
        amqp: brokers.urls("amqp"),
        mqtt: brokers.urls("mqtt"),
        brokers: addresses,
    });
    let storage = brokers.storage.clone();
    let counters = Arc::new(Counters::default());

    let result = tokio::select! {
        // Check for a signal first. If the child processes got it too, their exit must not be reported as a failure.
        biased;
        () = interrupted() => Ok(Exit::Interrupted),
        result = run_workload(context, &arguments, &settings, &endpoints, &storage, &counters) => result,
        result = run_chaos(&mut brokers, &endpoints.brokers, &counters), if arguments.chaos => result,
    };

    if io::stdout().is_terminal() {
        println!();
    }
    eprintln!("stopping");
    if arguments.keep.is_some() {
        delete_burst(context, &settings, &storage).await;
    }
    match result {
        Ok(exit) => Ok(brokers.stop(exit).await),
        Err(error) => {
            brokers.stop(Exit::Failed).await;
            Err(error)
        }
    }
}

/// The settings of the demo's own clients.
fn client_settings(context: &Context, addresses: &[Addresses]) -> Settings {
    Settings {
        brokers: addresses.iter().map(|broker| broker.bootstrap.clone()).collect(),
        client_id: "demo".to_owned(),
        tls: None,
        credentials: None,
        timeout_ms: context.settings.timeout_ms.max(MIN_TIMEOUT_MS),
        ..context.settings.clone()
    }
}

/// Deletes the topic of an interrupted burst, so that the kept directory does not hold it.
async fn delete_burst(context: &Context, settings: &Settings, storage: &Storage) {
    let deleted = tokio::time::timeout(CLEANUP_TIMEOUT, burst::delete(settings, storage)).await;

    if !matches!(deleted, Ok(Ok(()))) {
        context.terminal.warn("the burst's topic could not be deleted; the next run with --keep deletes it");
    }
}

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

/// Runs the burst, starts the sample traffic, prints the card, and then keeps the status line up to date.
async fn run_workload(
    context: &Context,
    arguments: &DemoArgs,
    settings: &Settings,
    endpoints: &Arc<Endpoints>,
    storage: &Storage,
    counters: &Arc<Counters>,
) -> Result<Exit, CommandError> {
    // An earlier run with `--keep` may have been killed during its burst.
    burst::delete(settings, storage).await?;
    if arguments.has_burst() {
        writeln!(io::stdout(), "{}", card::heading(endpoints))?;
        burst::run(settings, &context.clock, storage).await?;
    }

    let client = Client::connect(settings).await?;
    let mut tasks = start_orders(context, arguments, settings, &client, counters).await?;
    tasks.spawn({
        let client = Arc::clone(&client);
        let endpoints = Arc::clone(endpoints);
        let clock = context.clock.clone();
        let counters = Arc::clone(counters);
        async move { counters.note(queue::run(client, &endpoints.http, clock, &counters).await) }
    });

    // The summary's example commands need the group `dashboard` and the queue to exist.
    counters.wait_until(|| have_begun(&[&counters.dashboard, &counters.jobs])).await?;
    // The JSON line names none of the remaining traffic, so it does not wait for it.
    if arguments.print_ready.is_some() {
        writeln!(io::stdout(), "{}", ready_line(endpoints))?;
    }

    tasks.spawn(run_other_traffic(Arc::clone(&client), Arc::clone(endpoints), Arc::clone(counters)));
    if arguments.print_ready.is_none() {
        let others = [&counters.payments, &counters.reports, &counters.parcels];
        counters.wait_until(|| have_begun(&others) && counters.round_trip.get().is_some()).await?;
        let heading = if arguments.has_burst() { "\n".to_owned() } else { card::heading(endpoints) };
        let card = card::card(context, arguments, endpoints, storage, counters.round_trip.get());
        writeln!(io::stdout(), "{heading}{card}")?;
    }

    io::stdout().flush()?;
    counters.ready.notify_one();
    status::show(&client, counters, arguments).await
}

/// Creates the topic `orders`, and starts its producer and consumers.
async fn start_orders(
    context: &Context,
    arguments: &DemoArgs,
    settings: &Settings,
    client: &Arc<Client>,
    counters: &Arc<Counters>,
) -> Result<JoinSet<()>, Failure> {
    create_topic(client, TOPIC, PARTITIONS).await?;

    let named = |client_id: &str| Settings { client_id: client_id.to_owned(), ..settings.clone() };
    let mut tasks = JoinSet::new();
    for member in ["dashboard-1", "dashboard-2"] {
        tasks.spawn(dashboard(member, named(member), Arc::clone(counters)));
    }
    tasks.spawn(replay(named("replay-1"), Arc::clone(counters)));
    tasks.spawn(analytics(named("analytics-1"), arguments.rate, Arc::clone(counters)));

    // Each demo run numbers its sample orders from 0. With `--keep`, the topic may still hold orders from an earlier
    // run. Record the end offsets, so that the check for lost records can skip those orders.
    let ends = client.watermarks(&client.partitions(&[TOPIC.into()]).await?).await?;
    let ends = ends.into_iter().map(|(partition, (_, end))| (partition, end)).collect();
    tasks.spawn(produce(Arc::clone(client), context.clock.clone(), arguments.rate, Arc::clone(counters)));
    if arguments.chaos {
        let comparison = tally::compare(Arc::clone(client), ends, Arc::clone(counters));
        let counters = Arc::clone(counters);
        tasks.spawn(async move { counters.note(comparison.await) });
    }
    Ok(tasks)
}

/// Runs the traffic that fills the console's remaining pages.
async fn run_other_traffic(client: Arc<Client>, endpoints: Arc<Endpoints>, counters: Arc<Counters>) {
    let device = async {
        let round_trip = device::round_trip(&client, &endpoints.mqtt).await?;
        counters.round_trip.get_or_init(|| round_trip);
        device::run(&endpoints.mqtt).await
    };
    counters.note(tokio::try_join!(
        user::create(&endpoints.http),
        payments::run(&endpoints.http, &counters),
        reports::run(&endpoints.http, &counters),
        parcels::run(&endpoints.amqp, &counters),
        device,
    ));
}

fn ready_line(endpoints: &Endpoints) -> serde_json::Value {
    let first = &endpoints.brokers[0];
    json!({
        "bootstrap": first.bootstrap,
        "brokers": endpoints.brokers.iter().map(|broker| &broker.bootstrap).collect::<Vec<_>>(),
        "admin": first.admin,
        "http": first.http,
        "pid": std::process::id(),
        "topic": TOPIC,
        "http_urls": endpoints.http,
        "amqp_urls": endpoints.amqp,
        "mqtt_urls": endpoints.mqtt,
        "queue": {"topic": queue::JOB_TOPIC, "group": queue::GROUP, "dead_letter_topic": queue::DEAD_LETTER_TOPIC},
    })
}

/// Creates a topic unless it already exists from an earlier run (`--keep`).
async fn create_topic(client: &Client, name: &str, partitions: i32) -> Result<(), Failure> {
    match client.create_topic(name, partitions).await {
        Err(failure) if failure.code != Some(ErrorCode::TopicAlreadyExists.number()) => Err(failure),
        _ => Ok(()),
    }
}

fn have_begun(counts: &[&AtomicU64]) -> bool {
    counts.iter().all(|count| count.load(Ordering::Relaxed) > 0)
}

impl Counters {
    /// Records a task's failure, which ends the demo.
    fn note<T>(&self, result: Result<T, Failure>) {
        if let Err(failure) = result {
            lock(&self.failure).get_or_insert(failure);
        }
    }

    fn fail_if_failed(&self) -> Result<(), Failure> {
        lock(&self.failure).take().map_or(Ok(()), Err)
    }

    async fn wait_until(&self, condition: impl Fn() -> bool) -> Result<(), Failure> {
        while !condition() {
            self.fail_if_failed()?;
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        Ok(())
    }
}
