//! The summary ("card") that the demo prints at startup: what is running, and commands to paste. It fits in 80 columns.

use std::path::{Path, PathBuf};

use alluvium_cli::{commands::profile, connection::context::Context, terminal::output::process_env};
use alluvium_service::launch::Addresses;

use super::{
    DemoArgs, Endpoints, KILL_INTERVAL, PARTITIONS, TOPIC,
    device::{self, RoundTrip},
    parcels, payments,
    queue::{DEAD_LETTER_TOPIC, GROUP, JOB_TOPIC},
    reports,
    storage::Storage,
};

const COLUMNS: usize = 80;

/// The first lines, which are printed before the results of the demo's opening benchmark (the burst).
pub(super) fn heading(endpoints: &Endpoints) -> String {
    let bootstrap: Vec<_> = endpoints.brokers.iter().map(|node| node.bootstrap.as_str()).collect();
    let brokers = match bootstrap.len() {
        1 => "one broker".to_owned(),
        count => format!("{count} brokers"),
    };
    row("Alluvium:", &format!("{brokers}, Kafka at {}", bootstrap.join(", ")))
        + &row("Console:", &endpoints.http[0])
}

/// A label and its word-wrapped text.
pub(super) fn row(label: &str, text: &str) -> String {
    wrap(&format!("{label:>9} "), text.split(' '), 10, "")
}

/// Everything after the heading and the burst.
pub(super) fn card(
    context: &Context,
    arguments: &DemoArgs,
    endpoints: &Endpoints,
    storage: &Storage,
    round_trip: Option<&RoundTrip>,
) -> String {
    let program = match (std::env::current_exe(), std::env::current_dir()) {
        (Ok(executable), Ok(folder)) => {
            program(&executable, &process_env("PATH").unwrap_or_default(), &folder)
        }
        _ => "alluvium".to_owned(),
    };

    // An environment variable or config file may point the CLI at another broker. The printed example commands then
    // need `-B` to reach the demo.
    let first = &endpoints.brokers[0];
    let is_default = context.settings.brokers == [first.bootstrap.as_str()];

    [
        addresses(endpoints) + &data(arguments, storage.is_in_memory()),
        traffic(arguments.rate) + &round_trip.map(round_trip_rows).unwrap_or_default(),
        commands(&program, is_default, first),
        footer(arguments),
    ]
    .join("\n")
}

fn addresses(endpoints: &Endpoints) -> String {
    [
        row("HTTP API:", &endpoints.http.join(", ")),
        row("", "gRPC, SQS and the schema registry are at the same addresses"),
        row("AMQP:", &endpoints.amqp.join(", ")),
        row("MQTT:", &endpoints.mqtt.join(", ")),
        row("Admin:", &format!("http://{}/metrics", endpoints.brokers[0].admin.as_deref().unwrap_or("none"))),
    ]
    .concat()
}

fn data(arguments: &DemoArgs, is_in_memory: bool) -> String {
    let lifetime = match &arguments.keep {
        Some(path) => format!("kept in {}", path.display()),
        None => "temporary, removed on exit".to_owned(),
    };
    row("Data:", &format!("{lifetime} ({})", if is_in_memory { "in memory: tmpfs" } else { "on disk" }))
}

fn traffic(rate: u64) -> String {
    [
        row(
            "Topics:",
            &format!(
                "{TOPIC} ({PARTITIONS} partitions, {rate} records/s), {} (Avro schema)",
                payments::TOPIC
            ),
        ),
        row("Groups:", "dashboard (at the tail), replay (rereads all), analytics (too slow)"),
        row(
            "Queues:",
            &format!(
                "{JOB_TOPIC} (share group {GROUP}; rejected records go to {DEAD_LETTER_TOPIC}), \
                 {} (jobs with a schedule), AMQP exchange {}",
                reports::QUEUE,
                parcels::EXCHANGE
            ),
        ),
    ]
    .concat()
}

/// One message that went in by one protocol and came out by another.
fn round_trip_rows(RoundTrip { payload, offset, key, value }: &RoundTrip) -> String {
    row("In:", &format!("MQTT publish to {}: {payload}", device::MQTT_TOPIC))
        + &row("Out:", &format!("Kafka fetch from {}, offset {offset}: {key} {value}", device::TOPIC))
}

fn commands(program: &str, is_default: bool, first: &Addresses) -> String {
    let bootstrap = &first.bootstrap;
    let address = (!is_default).then(|| format!("-B {bootstrap}"));
    let no_profile = profile::is_selected().then_some("--profile none");
    let our_command = |arguments: &str| {
        wrap(
            "  ",
            [program].into_iter().chain(arguments.split(' ')).chain(address.as_deref()).chain(no_profile),
            6,
            " \\",
        )
    };
    let other_tool = |words: &[&str]| wrap("  ", words.iter().copied(), 6, " \\");

    let http = first.http.as_deref().unwrap_or_default();
    [
        our_command(&format!("consume {TOPIC} -o -5 -n 5")),
        our_command("group lag dashboard"),
        our_command(&format!("group seek dashboard --topics {TOPIC} --to @-1m --live")),
        our_command(&format!(r#"produce {TOPIC} '{{"hello":"world"}}' -k me"#)),
        our_command(&format!("queue describe {GROUP}")),
        our_command(&format!("consume {DEAD_LETTER_TOPIC} -n 1 --jsonl")),
        other_tool(&["curl", &format!("'{http}/v1/topics/{TOPIC}/records?offset=-1&limit=3'")]),
        other_tool(&[&format!("kcat -b {bootstrap} -t {TOPIC} -C -o -5 -c 5")]),
        // The shell removes a backslash and newline inside double quotes too, so Python sees one line.
        other_tool(&[
            "python3 -c \"from confluent_kafka import Consumer;",
            &format!("c = Consumer({{'bootstrap.servers': '{bootstrap}',"),
            "'group.id': 'me'});",
            &format!("c.subscribe(['{TOPIC}']);"),
            "[print(m.value().decode()) for m in iter(lambda: c.poll(10), None)]\"",
        ]),
    ]
    .concat()
}

fn footer(arguments: &DemoArgs) -> String {
    let seconds = KILL_INTERVAL.as_secs();
    let chaos = if arguments.chaos {
        format!("--chaos kills a broker every {seconds} seconds; lost records are counted below.")
    } else {
        format!("Run with --chaos to kill a broker every {seconds} seconds and count lost records.")
    };
    let replay = "The seek replays a minute of orders while dashboard's consumers keep running.";
    format!("  {replay}\n  {chaos}\n  Ctrl-C stops the demo.\n")
}

/// Word-wraps `words`, starting the first line with `prefix`. Later lines are indented by `indent`, and every line but
/// the last ends with `continuation`.
///
/// A word is never split, so a path that is longer than a line exceeds [`COLUMNS`].
fn wrap<'a>(prefix: &str, words: impl Iterator<Item = &'a str>, indent: usize, continuation: &str) -> String {
    let mut words = words.peekable();
    let mut text = String::new();
    let mut line = format!("{prefix}{}", words.next().unwrap_or_default());
    while let Some(word) = words.next() {
        let reserved = if words.peek().is_some() { continuation.len() } else { 0 };
        if line.chars().count() + 1 + word.chars().count() + reserved <= COLUMNS {
            line = format!("{line} {word}");
        } else {
            text += &format!("{line}{continuation}\n");
            line = format!("{:indent$}{word}", "");
        }
    }
    format!("{text}{line}\n")
}

/// Returns the shell command that runs `executable`. `path` is the value of the PATH variable. If searching `path`
/// finds this executable, the command is `alluvium`. Otherwise the command is the executable's file path, which is
/// relative if the file is inside `folder`.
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

    let plain = |character: char| character.is_alphanumeric() || "/._-+@".contains(character);
    if name.chars().all(plain) { name } else { format!("'{}'", name.replace('\'', "'\\''")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_card_fits_with_any_number_of_brokers_and_long_paths() {
        let node = |node_id| Addresses {
            bootstrap: format!("127.0.0.1:6000{node_id}"),
            admin: Some(format!("127.0.0.1:6100{node_id}")),
            http: Some(format!("http://127.0.0.1:6200{node_id}")),
            node_id,
        };
        for (nodes, length) in (1..=7).flat_map(|nodes| (1..=69).map(move |length| (nodes, length))) {
            let brokers: Vec<_> = (1..=i32::from(nodes)).map(node).collect();
            let path = "p".repeat(length);
            let keep = Some(PathBuf::from(&path));
            let chaos = nodes > 3;
            let arguments = DemoArgs {
                rate: u64::MAX,
                keep,
                port: None,
                nodes,
                chaos,
                no_burst: false,
                print_ready: None,
            };
            let urls = |scheme| vec![format!("{scheme}://127.0.0.1:63001"); nodes.into()];
            let endpoints = Endpoints {
                brokers: brokers.clone(),
                http: urls("http"),
                amqp: urls("amqp"),
                mqtt: urls("mqtt"),
            };
            let card = heading(&endpoints)
                + &addresses(&endpoints)
                + &data(&arguments, true)
                + &traffic(arguments.rate)
                + &commands(&path, false, &brokers[0])
                + &footer(&arguments);
            assert!(card.lines().all(|line| line.len() <= COLUMNS), "{card}");
            assert!(brokers.iter().all(|node| card.contains(&node.bootstrap)), "{card}");
            assert_eq!(card.split_whitespace().filter(|word| *word == path).count(), 7, "{card}");
        }
    }

    #[test]
    fn the_program_is_named_as_a_shell_finds_it() {
        let folder = tempfile::tempdir().expect("a folder");
        let root = folder.path().canonicalize().expect("its path");
        let bin = root.join("bin");
        let other = root.join("it's mine");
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
