//! `alluvium demo`: a cluster in this process with traffic on it, a card of lines to copy, then one live line.
//!
//! ```text
//! threads: three brokers    here: producer -> orders (6 partitions) -> group dashboard (two members, at the tail)
//!                                                                   -> group replay (from the start, again and again)
//!                                                                   -> a reader that compares all with what was acknowledged
//! ```

mod brokers;
mod tally;

use std::{
    collections::BTreeMap,
    io::{self, IsTerminal, Write},
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use clap::Args;
use futures_util::future::join_all;
use serde_json::json;
use tokio::time::Instant;

use super::{
    Context,
    client::{Client, TopicPartition, lock},
    consumer::{FetchOptions, Fetcher},
    failure::{CommandError, Exit, Failure},
    group_member::GroupMember,
    interrupted,
    output::process_env,
    producer::{Producer, ProducerOptions},
    settings::Settings,
};
use crate::{
    clock::{Clock, entropy},
    records::json::ProducedRecord,
    server::Addresses,
};
use brokers::Brokers;
use tally::Tally;

const TOPIC: &str = "orders";
const PARTITIONS: i32 = 6;

#[derive(Args)]
pub(super) struct DemoArgs {
    /// Events a second
    #[arg(long, default_value_t = 200, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    rate: u64,
    /// Keep the data in this directory [default: a temporary one that is removed at the end]
    #[arg(long, value_name = "DIR")]
    keep: Option<PathBuf>,
    /// Port of the first broker, the others have those after it; 0 takes free ones [default: 9092 if it is free]
    #[arg(long, value_name = "PORT")]
    port: Option<u16>,
    /// How many brokers there are
    #[arg(short, long, default_value_t = 3, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=7))]
    nodes: u16,
    /// Kill one of the brokers every 20 seconds, start it again, and count what was lost
    #[arg(long)]
    chaos: bool,
    /// Print one line of JSON once the first record was consumed, and no card
    #[arg(long, value_enum, value_name = "FORMAT")]
    print_ready: Option<ReadyFormat>,
}

#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum ReadyFormat {
    /// {"bootstrap", "admin", "http", "pid", "topic"}
    Json,
}

/// What the live line shows.
#[derive(Debug, Default)]
struct Counters {
    produced: AtomicU64,
    dashboard: AtomicU64,
    replayed: AtomicU64,
    replays: AtomicU64,
    /// Positions of the dashboard, behind what it has seen.
    positions: Mutex<BTreeMap<TopicPartition, i64>>,
    /// What a reader found of what was acknowledged.
    tally: Mutex<Tally>,
    /// The last thing that happened to a broker.
    event: Mutex<String>,
    failure: Mutex<Option<Failure>>,
}

pub(super) async fn run(context: &Context, arguments: DemoArgs) -> Result<Exit, CommandError> {
    if arguments.chaos && arguments.nodes < 3 {
        let message = "--chaos needs three brokers or more: of two, no majority is left when one dies";
        return Err(Failure::usage("--chaos", message).into());
    }
    let (mut brokers, ready) = Brokers::start(&arguments)?;
    let addresses = tokio::select! {
        addresses = join_all(ready) => addresses.into_iter().collect::<Result<Vec<_>, _>>(),
        () = interrupted() => return Ok(brokers.stop(Exit::Interrupted)),
    };
    let Ok(addresses) = addresses else {
        let message = format!("the broker did not start: {}", brokers.why());
        return Err(Failure::local(Exit::Failed, "SERVER", "broker", message).into());
    };
    let counters = Arc::new(Counters::default());
    let result = tokio::select! {
        result = play(context, &arguments, &addresses, &counters) => result,
        result = disturb(&mut brokers, &addresses, &counters), if arguments.chaos => result,
        () = interrupted() => Ok(Exit::Interrupted),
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

/// How often a broker is killed.
const KILL: Duration = Duration::from_secs(20);
/// How long it stays away.
const AWAY: Duration = Duration::from_secs(5);

/// Kills one broker after the other, and starts each again.
async fn disturb(
    brokers: &mut Brokers,
    addresses: &[Addresses],
    counters: &Counters,
) -> Result<Exit, CommandError> {
    for place in (0..brokers.count()).cycle() {
        tokio::time::sleep(KILL - AWAY).await;
        let node = addresses[place].node_id;
        brokers.kill(place);
        *lock(&counters.event) = format!("broker {node} killed");
        tokio::time::sleep(AWAY).await;
        brokers.revive(place, &addresses[place])?;
        *lock(&counters.event) = format!("broker {node} is back");
    }
    Ok(Exit::Success)
}

async fn play(
    context: &Context,
    arguments: &DemoArgs,
    addresses: &[Addresses],
    counters: &Arc<Counters>,
) -> Result<Exit, CommandError> {
    let settings = Settings {
        brokers: addresses.iter().map(|broker| broker.bootstrap.clone()).collect(),
        client_id: "demo".to_owned(),
        tls: None,
        credentials: None,
        ..context.settings.clone()
    };
    let client = Client::connect(&settings).await?;
    match client.create_topic(TOPIC, PARTITIONS).await {
        // a directory that was kept has the topic already
        Err(failure) if failure.code != Some(36) => return Err(failure.into()),
        _ => {}
    }
    let mut tasks = tokio::task::JoinSet::new();
    for member in ["dashboard-1", "dashboard-2"] {
        let settings = Settings { client_id: member.to_owned(), ..settings.clone() };
        tasks.spawn(dashboard(member, settings, Arc::clone(counters)));
    }
    tasks.spawn(replay(
        Settings { client_id: "replay-1".to_owned(), ..settings.clone() },
        Arc::clone(counters),
    ));
    tasks.spawn(produce(Arc::clone(&client), context.clock.clone(), arguments.rate, Arc::clone(counters)));
    if arguments.chaos {
        let (client, counters) = (Arc::clone(&client), Arc::clone(counters));
        tasks.spawn(async move {
            if let Err(failure) = tally::compare(client, Arc::clone(&counters)).await {
                lock(&counters.failure).get_or_insert(failure);
            }
        });
    }
    let first = async {
        while counters.dashboard.load(Ordering::Relaxed) + counters.replayed.load(Ordering::Relaxed) == 0 {
            fail_if_failed(counters)?;
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        Ok::<(), Failure>(())
    };
    first.await?;
    if arguments.print_ready.is_some() {
        let line = json!({
            "bootstrap": addresses[0].bootstrap,
            "brokers": addresses.iter().map(|broker| &broker.bootstrap).collect::<Vec<_>>(),
            "admin": addresses[0].admin,
            "http": addresses[0].http,
            "pid": std::process::id(),
            "topic": TOPIC,
        });
        println!("{line}");
        io::stdout().flush()?;
    } else {
        print_card(context, arguments, addresses)?;
    }
    live(&client, counters, arguments).await
}

fn fail_if_failed(counters: &Counters) -> Result<(), Failure> {
    match lock(&counters.failure).take() {
        Some(failure) => Err(failure),
        None => Ok(()),
    }
}

/// A believable order.
fn order(number: u64, now_ms: i64) -> ProducedRecord {
    const ITEMS: [(&str, u64); 6] = [
        ("espresso", 250),
        ("flat white", 420),
        ("croissant", 310),
        ("bagel", 480),
        ("orange juice", 390),
        ("beans 250 g", 1190),
    ];
    const CITIES: [&str; 5] = ["Lisbon", "Kyoto", "Nairobi", "Tallinn", "Valparaiso"];
    let dice = entropy();
    let pick = |shift: u32, sides: u64| usize::try_from((dice >> shift) % sides).unwrap_or(0);
    let (item, price) = ITEMS[pick(0, 6)];
    let quantity = 1 + (dice >> 8) % 4;
    let customer = format!("customer-{:03}", (dice >> 16) % 400);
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

async fn produce(client: Arc<Client>, clock: Clock, rate: u64, counters: Arc<Counters>) {
    let result = async {
        let (mut producer, mut deliveries) =
            Producer::new(client, TOPIC, ProducerOptions::default(), clock.clone()).await?;
        let began = Instant::now();
        let mut number = 0_u64;
        loop {
            #[expect(clippy::cast_precision_loss, reason = "a pace, not a count")]
            let due = began + Duration::from_secs_f64(number as f64 / rate as f64);
            tokio::select! {
                () = tokio::time::sleep_until(due) => {
                    producer.send(order(number, clock.now_ms()), number).await?;
                    number += 1;
                }
                Some(delivery) = deliveries.recv() => {
                    let offset = delivery.result?;
                    lock(&counters.tally).acknowledged(delivery.token, (delivery.partition, offset));
                    counters.produced.fetch_add(1, Ordering::Relaxed);
                }
            }
        }
    };
    let result: Result<(), Failure> = result.await;
    if let Err(failure) = result {
        lock(&counters.failure).get_or_insert(failure);
    }
}

/// A member of the group that reads the newest records. It is static, so that a demo that keeps its data begins again at once.
async fn dashboard(name: &'static str, settings: Settings, counters: Arc<Counters>) {
    let result = async {
        let client = Client::connect(&settings).await?;
        let mut member =
            GroupMember::new(Arc::clone(&client), "dashboard", vec![TOPIC.into()]).known_as(name);
        loop {
            let mut positions =
                member.join().await?.into_iter().map(|partition| (partition, 0)).collect::<BTreeMap<_, _>>();
            let committed = client.committed("dashboard").await?;
            for (partition, position) in &mut positions {
                *position = committed.get(partition).copied().unwrap_or(0);
            }
            let mut fetcher = Fetcher::start(Arc::clone(&client), positions.clone(), FetchOptions::default());
            let mut next_commit = Instant::now() + Duration::from_secs(1);
            loop {
                tokio::select! {
                    Some(fetched) = fetcher.next() => {
                        let fetched = fetched?;
                        counters.dashboard.fetch_add(fetched.count, Ordering::Relaxed);
                        lock(&counters.positions).insert(fetched.partition.clone(), fetched.next_offset);
                        positions.insert(fetched.partition, fetched.next_offset);
                    }
                    disturbed = member.disturbed() => {
                        disturbed?;
                        break;
                    }
                    () = tokio::time::sleep_until(next_commit) => {
                        next_commit = Instant::now() + Duration::from_secs(1);
                        member.commit(&positions).await?;
                    }
                }
            }
            member.commit(&positions).await?;
        }
    };
    let result: Result<(), Failure> = result.await;
    if let Err(failure) = result {
        lock(&counters.failure).get_or_insert(failure);
    }
}

/// The group that reads everything from the start to the present end, commits, and begins again.
async fn replay(settings: Settings, counters: Arc<Counters>) {
    let result = async {
        let client = Client::connect(&settings).await?;
        let mut member =
            GroupMember::new(Arc::clone(&client), "replay", vec![TOPIC.into()]).known_as("replay-1");
        loop {
            let owned = member.join().await?;
            loop {
                let watermarks = client.watermarks(&owned).await?;
                let mut positions: BTreeMap<TopicPartition, i64> =
                    watermarks.iter().map(|(partition, (start, _))| (partition.clone(), *start)).collect();
                let behind = |positions: &BTreeMap<TopicPartition, i64>| {
                    watermarks.iter().any(|(partition, (_, end))| {
                        positions.get(partition).is_some_and(|position| position < end)
                    })
                };
                let mut fetcher =
                    Fetcher::start(Arc::clone(&client), positions.clone(), FetchOptions::default());
                while behind(&positions) {
                    let Some(fetched) = fetcher.next().await else { break };
                    let fetched = fetched?;
                    counters.replayed.fetch_add(fetched.count, Ordering::Relaxed);
                    positions.insert(fetched.partition, fetched.next_offset);
                }
                drop(fetcher);
                member.commit(&positions).await?;
                counters.replays.fetch_add(1, Ordering::Relaxed);
                tokio::select! {
                    disturbed = member.disturbed() => {
                        disturbed?;
                        break;
                    }
                    () = tokio::time::sleep(Duration::from_secs(5)) => {}
                }
            }
        }
    };
    let result: Result<(), Failure> = result.await;
    if let Err(failure) = result {
        lock(&counters.failure).get_or_insert(failure);
    }
}

/// This program as a shell finds it: by its name where `path` leads to it, else by its path, from `folder` where it is below.
fn program(executable: &Path, path: &str, folder: &Path) -> String {
    let on_path =
        std::env::split_paths(path).map(|folder| folder.join("alluvium")).find(|file| file.is_file());
    let same = |file: PathBuf| file.canonicalize().ok() == executable.canonicalize().ok();
    if on_path.is_some_and(same) {
        return "alluvium".to_owned();
    }
    let below = executable.strip_prefix(folder).ok();
    let name = match below {
        Some(below) if below.components().count() == 1 => format!("./{}", below.display()),
        Some(below) => below.display().to_string(),
        None => executable.display().to_string(),
    };
    let plain = |letter: char| letter.is_alphanumeric() || "/._-+@".contains(letter);
    match name.chars().all(plain) {
        true => name,
        false => format!("'{}'", name.replace('\'', "'\\''")),
    }
}

fn print_card(context: &Context, arguments: &DemoArgs, addresses: &[Addresses]) -> Result<(), CommandError> {
    let bootstrap = &addresses[0].bootstrap;
    let brokers = match addresses {
        [_] => format!("one broker at {bootstrap}"),
        many => {
            let places: Vec<_> = many.iter().map(|broker| broker.bootstrap.as_str()).collect();
            format!("{} brokers at {}", many.len(), places.join(", "))
        }
    };
    let acknowledged = if addresses.len() == 1 { "once on disk" } else { "once on the disks of a majority" };
    // a variable or a file may name another broker
    let option = match context.settings.brokers == [bootstrap.as_str()] {
        true => String::new(),
        false => format!(" -B {bootstrap}"),
    };
    let program = match (std::env::current_exe(), std::env::current_dir()) {
        (Ok(executable), Ok(folder)) => {
            program(&executable, &process_env("PATH").unwrap_or_default(), &folder)
        }
        _ => "alluvium".to_owned(),
    };
    let kept = match &arguments.keep {
        Some(path) => format!("kept in {}", path.display()),
        None => "temporary, removed at the end".to_owned(),
    };
    let console = addresses[0].http.as_deref().unwrap_or("nowhere");
    let admin = addresses[0].admin.as_deref().unwrap_or("nowhere");
    let mut out = io::stdout().lock();
    writeln!(
        out,
        "\
  Alluvium: {brokers}, data {kept}
  Topic orders: {PARTITIONS} partitions, {rate} events/s, acknowledged {acknowledged}
  Group dashboard: two members at the tail. Group replay: all, again and again
  Console: {console}
  Metrics: http://{admin}/metrics

  {program} consume orders -o -5 -n 5{option}
  {program} group lag dashboard{option}
  {program} produce orders '{{\"hello\":\"world\"}}' -k me{option}
  kcat -b {bootstrap} -t orders -C -o -5 -c 5
  python3 -c \"from confluent_kafka import Consumer; c = Consumer({{'bootstrap.servers': '{bootstrap}', 'group.id': 'me'}}); c.subscribe(['orders']); [print(m.value().decode()) for m in iter(lambda: c.poll(10), None)]\"
  Ctrl-C ends it
",
        rate = arguments.rate,
    )?;
    out.flush()?;
    Ok(())
}

/// One line that moves: rates and lag.
async fn live(client: &Client, counters: &Counters, arguments: &DemoArgs) -> Result<Exit, CommandError> {
    let shown = arguments.print_ready.is_none();
    let terminal = io::stdout().is_terminal();
    let topic: Vec<Arc<str>> = vec![TOPIC.into()];
    let partitions = client.partitions(&topic).await?;
    let mut before = [0_u64; 3];
    let mut at = Instant::now();
    let mut seconds = 0_u64;
    let mut ends = client.watermarks(&partitions).await?;
    loop {
        tokio::time::sleep(Duration::from_secs(1)).await;
        fail_if_failed(counters)?;
        seconds += 1;
        let positions = lock(&counters.positions).clone();
        // while a broker is away, the lag is that of before
        if let Ok(now) = client.watermarks(&partitions).await {
            ends = now;
        }
        let lag: i64 = ends
            .iter()
            .map(|(partition, (start, end))| {
                (end - positions.get(partition).copied().unwrap_or(*start)).max(0)
            })
            .sum();
        let now = [&counters.produced, &counters.dashboard, &counters.replayed]
            .map(|counter| counter.load(Ordering::Relaxed));
        let elapsed = at.elapsed().as_secs_f64();
        at = Instant::now();
        #[expect(clippy::cast_precision_loss, reason = "a rate is for reading")]
        let rates = [0, 1, 2].map(|index| ((now[index] - before[index]) as f64 / elapsed).round());
        before = now;
        let line = match arguments.chaos {
            true => {
                let (tally, event) = (lock(&counters.tally).words(), lock(&counters.event).clone());
                let line = format!("  {tally}   {}/s   {event}", rates[0]);
                line.chars().take(columns().map_or(usize::MAX, |columns| columns.saturating_sub(1))).collect()
            }
            false => live_line(now, rates, lag, counters.replays.load(Ordering::Relaxed), columns()),
        };
        let mut out = io::stdout().lock();
        match (shown, terminal) {
            (false, _) => {}
            (true, true) => write!(out, "\r\x1b[2K{line}")?,
            // a file or a pipe gets a line now and then
            (true, false) if seconds % 10 == 1 => writeln!(out, "{line}")?,
            (true, false) => {}
        }
        out.flush()?;
    }
}

/// The widest form of the line that fits: a longer one would move the card up with each second.
fn live_line(
    [acknowledged, ..]: [u64; 3],
    rates: [f64; 3],
    lag: i64,
    replays: u64,
    columns: Option<usize>,
) -> String {
    let [produced, dashboard, replay] = rates;
    let forms = [
        format!(
            "  {acknowledged} acknowledged, {produced}/s   dashboard {dashboard}/s, lag {lag}   \
             replay {replay}/s, {replays} times through"
        ),
        format!(
            "  {acknowledged} acknowledged, {produced}/s   dashboard lag {lag}   replay {replays} times through"
        ),
        format!("  {acknowledged} acknowledged   lag {lag}"),
    ];
    let Some(columns) = columns else { return forms.into_iter().next().unwrap_or_default() };
    let [.., shortest] = &forms;
    let fits = forms.iter().find(|form| form.len() < columns).unwrap_or(shortest);
    fits.chars().take(columns.saturating_sub(1)).collect()
}

/// The width of the terminal, where standard output is one.
fn columns() -> Option<usize> {
    let size = rustix::termios::tcgetwinsize(io::stdout()).ok()?;
    Some(usize::from(size.ws_col)).filter(|columns| *columns > 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_live_line_fits() {
        let line = |columns| live_line([123_456, 0, 0], [200.0, 200.0, 51_234.0], 12, 345, columns);
        assert!(line(None).ends_with("times through") && line(None).len() > 80);
        for columns in 0..200 {
            let line = line(Some(columns));
            assert!(line.len() < columns.max(1), "{columns}: {line}");
            assert!(columns < 80 || line.ends_with("times through"), "{columns}: {line}");
        }
    }

    #[test]
    fn the_program_is_named_as_a_shell_finds_it() {
        let folder = tempfile::tempdir().expect("a folder");
        let root = folder.path().canonicalize().expect("its path");
        let (bin, other) = (root.join("bin"), root.join("it's mine"));
        for folder in [&bin, &other] {
            std::fs::create_dir(folder).expect("a folder");
            std::fs::write(folder.join("alluvium"), "").expect("a file");
        }
        let ours = bin.join("alluvium");
        let named = |path: &Path, from: &Path| program(&ours, &path.display().to_string(), from);
        assert_eq!(named(&bin, &root), "alluvium");
        assert_eq!(named(&other, &root), "bin/alluvium");
        assert_eq!(named(&root, &bin), "./alluvium");
        assert_eq!(named(&root, &other), ours.display().to_string());
        let named = program(&other.join("alluvium"), "", &root);
        assert_eq!(named, r"'it'\''s mine/alluvium'");
    }
}
