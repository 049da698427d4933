//! `alluvium server`: builds the broker configuration from flags and starts the broker.

use std::{
    ffi::OsStr,
    io::{self, Write as _},
    path::PathBuf,
    sync::{Arc, atomic::Ordering},
};

use alluvium_cli::terminal::{
    error::CommandError,
    output::{Column, OutputMode, Report, Terminal},
};
use alluvium_client::failure::{Exit, Failure};
use alluvium_config::{Config, ConfigError, Sources, environment_name};
use alluvium_formats::setting_units::plain_value;
use alluvium_service::{
    clock::SYSTEM_OFFSET_MS,
    launch::{Addresses, ServerOptions, Sockets},
};
use clap::FromArgMatches;
use log_store::disk::{
    RealDisk,
    overlay::{OverlayDisk, OverlayFaults},
};
use rustix::process::{Signal, getpid, kill_process};
use serde_json::json;
use tokio::sync::oneshot;

use crate::command_line::{Arguments, Command, command_line, variable, variables};

/// The functions that run a broker. The binary supplies them, so that this crate does not depend on the front ends.
#[derive(Clone, Copy)]
pub struct Server {
    /// Sets up logging, and runs a broker until a signal stops it.
    pub run: fn(Option<Arc<Sockets>>, ServerOptions, FaultSwitch) -> anyhow::Result<()>,
    /// Runs a broker until the receiver completes.
    pub run_until: fn(Arc<Sockets>, ServerOptions, oneshot::Receiver<()>, OnReady) -> anyhow::Result<()>,
}

/// For tests: the file that controls the disk faults of `--simulate-power-cuts` (its `switch=FILE`).
type FaultSwitch = Option<PathBuf>;
/// Called once the broker serves clients.
type OnReady = Box<dyn FnOnce(&Addresses)>;

/// Flags of `alluvium server`. Settings without a flag can be given with `--set` or in the configuration file.
#[derive(clap::Args)]
#[command(after_help = "Without arguments it serves 127.0.0.1:9092 and keeps its data in ./alluvium-data.")]
pub(crate) struct ServerArgs {
    /// Configuration file [default: ./alluvium.toml, ~/.config/alluvium/alluvium.toml and /etc/alluvium/alluvium.toml,
    /// if they exist, in that order of precedence]
    #[arg(short, long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Data directory [default: ./alluvium-data]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<String>,
    /// Node ID of this broker [default: 1]
    #[arg(long, value_name = "N")]
    node_id: Option<String>,
    /// Listener for client connections; may be repeated [default: PLAINTEXT://127.0.0.1:9092]
    #[arg(long, value_name = "NAME://HOST:PORT")]
    listen: Vec<String>,
    /// Address advertised to clients, if it differs from --listen; may be repeated
    #[arg(long, value_name = "NAME://HOST:PORT")]
    advertise: Vec<String>,
    /// Listen on 127.0.0.1 at this port; 0 picks a free port
    #[arg(long, value_name = "PORT")]
    port: Option<u16>,
    /// Listen address for other cluster nodes; keep it on a private network
    #[arg(long, value_name = "HOST:PORT")]
    peer_listen: Option<String>,
    /// Address advertised to other nodes, if it differs from --peer-listen
    #[arg(long, value_name = "HOST:PORT")]
    peer_advertise: Option<String>,
    /// The --peer-listen addresses of the cluster's initial nodes; may include this node
    #[arg(long, value_name = "HOST:PORT,...")]
    seeds: Option<String>,
    /// Listen address for /metrics, /livez, /readyz and /healthz; empty to disable [default: 127.0.0.1:9644]
    #[arg(long, value_name = "HOST:PORT")]
    admin_listen: Option<String>,
    /// Require a password on every listener, enforce ACLs, create the super user admin, and serve the console
    #[arg(long)]
    secure: bool,
    /// With --secure: a file with admin's password [default: ALLUVIUM_ADMIN_PASSWORD, or generated and shown once]
    #[arg(long, value_name = "FILE")]
    admin_password_file: Option<String>,
    /// Use the certificates that `alluvium generate certs DIR` wrote, for TLS with clients and between nodes
    #[arg(long, value_name = "DIR")]
    certs: Option<String>,
    /// Keep the data in a temporary directory and remove it on exit; ports default to free ones
    #[arg(long)]
    ephemeral: bool,
    /// Print one line on stdout once clients can connect
    #[arg(long, value_enum, value_name = "FORMAT")]
    print_ready: Option<ReadyFormat>,
    /// Check the configuration and exit
    #[arg(long)]
    check_config: bool,
    /// For previews of a restart: print this node's values of the cluster's settings as JSON, and exit
    #[arg(long, hide = true)]
    print_statement: bool,
    /// Set any setting, such as --set log.retention.hours=24; may be repeated
    #[arg(long, value_name = "KEY=VALUE")]
    set: Vec<String>,
    /// For images and service units: set a setting unless a flag, variable or file does; may be repeated
    #[arg(long, value_name = "KEY=VALUE")]
    fallback: Vec<String>,
    /// For parent processes: shut down gracefully when standard input closes
    #[arg(long, hide = true)]
    until_stdin_ends: bool,
    /// For the demo: receive the listening sockets on standard input, which is a Unix socket
    #[arg(long, hide = true)]
    sockets_from_stdin: bool,
    /// For crash tests: killing this process simulates a power cut ("seed=7,fail-sync=40,slow-sync=20,switch=FILE", all
    /// optional)
    #[arg(long, hide = true, value_name = "FAULTS", value_parser = OverlayFaults::parse)]
    simulate_power_cuts: Option<OverlayFaults>,
    /// For tests: lowers internal thresholds at random; has no effect in a release build
    #[arg(long, hide = true, value_name = "SEED")]
    draw_thresholds: Option<u64>,
    /// For tests: supports a feature only up to this level, like an older version
    #[cfg(debug_assertions)]
    #[arg(long, hide = true, value_name = "FEATURE=LEVEL", value_parser = parse_feature_level)]
    support_level: Vec<(String, i16)>,
    /// For tests: simulates a system clock that is this far ahead
    #[arg(long, hide = true, value_name = "MS")]
    simulate_clock_offset: Option<i64>,
}

#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum ReadyFormat {
    /// {"bootstrap", "admin", "http", "pid", "node_id"}
    Json,
}

/// Flags that map to a setting, as (flag, setting). The environment variables for these flags must follow the
/// configuration loader's precedence rules, so the loader reads them instead of clap.
pub(crate) const SETTING_FLAGS: [(&str, &str); 11] = [
    ("data-dir", "log.dir"),
    ("node-id", "node.id"),
    ("listen", "listeners"),
    ("advertise", "advertised.listeners"),
    ("admin-listen", "admin.listen"),
    ("peer-listen", "peer.listen"),
    ("peer-advertise", "peer.advertise"),
    ("seeds", "peer.seeds"),
    ("secure", "secure"),
    ("admin-password-file", "admin.password.file"),
    ("certs", "certs.dir"),
];

pub(crate) fn run(server: Server, arguments: ServerArgs, terminal: &Terminal) -> Exit {
    match start(server, arguments, terminal) {
        Ok(exit) => exit,
        Err(error) => terminal.end("server", &error),
    }
}

/// Loads the configuration that a broker with the command line `words` would have in this process's environment.
/// A command line other than `alluvium server` counts as one without flags.
pub(crate) fn config_of_command_line(words: &[&OsStr]) -> Result<Config, String> {
    let arguments = server_arguments(words)
        .or_else(|| server_arguments(&["alluvium", "server"].map(OsStr::new)))
        .ok_or("a variable of `alluvium server` is malformed")?;

    let sources = Sources::from_environment().map_err(|error| error.to_string())?;
    load(&arguments, sources).map_err(|failure| failure.message)
}

fn server_arguments(words: &[&OsStr]) -> Option<ServerArgs> {
    let matches = command_line().try_get_matches_from(words).ok()?;
    match Arguments::from_arg_matches(&matches).ok()?.command {
        Command::Server(arguments) => Some(arguments),
        _ => None,
    }
}

/// Splits the arguments of `--set`, and converts their units.
pub(crate) fn parse_settings(pairs: &[String]) -> Result<Vec<(String, String)>, Failure> {
    let parse = |pair: &String| {
        let (name, value) = pair.split_once('=').ok_or_else(|| {
            Failure::usage("--set", format!("--set {pair}: not KEY=VALUE"))
                .hint("--set log.retention.hours=24")
        })?;
        let value = plain_value(name, value).map_err(|reason| Failure::usage("--set", reason))?;
        Ok((name.to_owned(), value))
    };
    pairs.iter().map(parse).collect()
}

fn start(server: Server, arguments: ServerArgs, terminal: &Terminal) -> Result<Exit, CommandError> {
    let config = load(&arguments, Sources::from_environment().map_err(|error| reject(&error))?)?;
    if arguments.print_statement {
        writeln!(io::stdout(), "{}", json!(config.statement()))?;
        return Ok(Exit::Success);
    }
    if arguments.check_config {
        check_config(&config).map_err(|error| reject(&error))?;
        return print_config(&config, terminal);
    }

    let sockets = if arguments.sockets_from_stdin { Some(Arc::new(receive_sockets()?)) } else { None };
    apply_test_flags(&arguments);
    let fault_switch = arguments.simulate_power_cuts.as_ref().and_then(|faults| faults.switch.clone());
    let options = ServerOptions {
        config,
        ephemeral: arguments.ephemeral,
        print_ready: arguments.print_ready.is_some(),
        temporary: std::env::temp_dir(),
        disk: match arguments.simulate_power_cuts {
            Some(faults) => Arc::new(OverlayDisk::new(faults)),
            None => Arc::new(RealDisk),
        },
    };
    if arguments.until_stdin_ends {
        std::thread::spawn(terminate_when_stdin_ends);
    }

    (server.run)(sockets, options, fault_switch)
        .map_err(|error| Failure::local(Exit::Failed, "SERVER", "server", format!("{error:#}")))?;
    Ok(Exit::Success)
}

fn receive_sockets() -> Result<Sockets, Failure> {
    Sockets::receive(io::stdin()).map_err(|error| {
        Failure::usage("--sockets-from-stdin", format!("no sockets on standard input: {error}"))
    })
}

/// Applies the flags for tests that concern the whole process.
fn apply_test_flags(arguments: &ServerArgs) {
    if let Some(seed) = arguments.draw_thresholds {
        log_store::threshold::draw_for_process(seed);
    }
    #[cfg(debug_assertions)]
    replication::metadata::features::lower_for_process(arguments.support_level.iter().cloned().collect());
    SYSTEM_OFFSET_MS.store(arguments.simulate_clock_offset.unwrap_or(0), Ordering::Relaxed);
}

fn terminate_when_stdin_ends() {
    // Block until EOF, which comes when the parent process exits.
    let _ = io::copy(&mut io::stdin(), &mut io::sink());
    let _ = kill_process(getpid(), Signal::TERM);
}

/// Loads the configuration from the flags and `sources`.
fn load(arguments: &ServerArgs, mut sources: Sources) -> Result<Config, Failure> {
    if arguments.ephemeral && arguments.data_dir.is_some() {
        return Err(Failure::usage("--ephemeral", "--ephemeral and --data-dir cannot be used together"));
    }
    if arguments.port.is_some() && !arguments.listen.is_empty() {
        return Err(Failure::usage("--port", "--port and --listen cannot be used together"));
    }

    for (flag, setting) in SETTING_FLAGS {
        let variable = variable(flag);
        // The loader reads the variable that is named after the setting. Add the one that is named after the flag.
        if variable != environment_name(setting)
            && let Some(value) = sources.environment.get(&variable).cloned()
        {
            sources.variables.push((variable, setting, value));
        }
    }

    sources.file.clone_from(&arguments.config);
    sources.known_variables = variables(&command_line());
    sources.set.extend(parse_settings(&arguments.set)?);
    for (name, value) in parse_settings(&arguments.fallback)? {
        sources.add_fallback(&name, value).map_err(|error| reject(&error))?;
    }

    if arguments.ephemeral && arguments.config.is_none() {
        // These come first, so that the flags below override them.
        sources.flags.extend(ephemeral_defaults(&sources));
    }
    add_flags(arguments, &mut sources);

    let config = Config::load(&sources).map_err(|error| reject(&error))?;
    if !arguments.ephemeral {
        config.check_no_data_is_abandoned(&sources).map_err(|error| reject(&error))?;
    }
    Ok(config)
}

/// Adds the flags that stand for a setting.
fn add_flags(arguments: &ServerArgs, sources: &mut Sources) {
    let mut flag = |name: &'static str, setting: &'static str, value: Option<String>| {
        if let Some(value) = value {
            sources.flags.push((name, setting, value));
        }
    };
    let list = |items: &[String]| (!items.is_empty()).then(|| items.join(","));

    flag("--data-dir", "log.dir", arguments.data_dir.clone());
    flag("--node-id", "node.id", arguments.node_id.clone());
    flag("--listen", "listeners", list(&arguments.listen));
    flag("--port", "listeners", arguments.port.map(|port| format!("PLAINTEXT://127.0.0.1:{port}")));
    flag("--advertise", "advertised.listeners", list(&arguments.advertise));
    flag("--admin-listen", "admin.listen", arguments.admin_listen.clone());
    flag("--peer-listen", "peer.listen", arguments.peer_listen.clone());
    flag("--peer-advertise", "peer.advertise", arguments.peer_advertise.clone());
    flag("--seeds", "peer.seeds", arguments.seeds.clone());
    flag("--secure", "secure", arguments.secure.then(|| true.to_string()));
    flag("--admin-password-file", "admin.password.file", arguments.admin_password_file.clone());
    flag("--certs", "certs.dir", arguments.certs.clone());
}

/// Default listeners for `--ephemeral`, unless a variable or `--set` has them. They use port 0, so that many brokers can
/// run at once.
fn ephemeral_defaults(sources: &Sources) -> Vec<(&'static str, &'static str, String)> {
    let is_given = |name: &str| {
        sources.environment.contains_key(&environment_name(name))
            || sources.variables.iter().any(|(_, setting, _)| *setting == name)
            || sources.set.iter().any(|(setting, _)| setting == name)
    };

    [("listeners", "PLAINTEXT://127.0.0.1:0"), ("admin.listen", "127.0.0.1:0")]
        .into_iter()
        .filter(|(name, _)| !is_given(name))
        .map(|(name, value)| ("--ephemeral", name, value.to_owned()))
        .collect()
}

/// Prints every setting with its origin: as TOML in table mode, otherwise as rows.
fn print_config(config: &Config, terminal: &Terminal) -> Result<Exit, CommandError> {
    if terminal.mode != OutputMode::Table {
        let columns = [
            Column::left("SETTING", "setting"),
            Column::left("VALUE", "value"),
            Column::left("SOURCE", "origin").in_csv("from"),
        ];
        let mut report = Report::new("server", &columns);
        for (name, value, origin) in config.shown() {
            report.row(json!({ "setting": name, "value": value, "origin": origin.to_string() }));
        }
        return report.print(terminal);
    }

    let mut out = io::stdout().lock();
    for (name, value, origin) in config.shown() {
        // Quote the key: in TOML, dots in a bare key would create nested tables.
        writeln!(out, "\"{name}\" = {value:?}  # {origin}")?;
    }
    out.flush()?;
    Ok(Exit::Success)
}

/// Reports what a start would fail on or log.
fn check_config(config: &Config) -> Result<(), ConfigError> {
    let mut warnings = config.warnings.clone();
    warnings.extend(config.security_gaps());
    warnings.extend(config.expected_lockout());
    warnings.extend(config.certificate_flaws());
    for warning in warnings {
        eprintln!("warning: {warning}");
    }

    config.admin_password()?;
    config.check_certificates()
}

#[cfg(debug_assertions)]
fn parse_feature_level(text: &str) -> Result<(String, i16), &'static str> {
    let (feature, level) = text.split_once('=').ok_or("expected FEATURE=LEVEL")?;
    let level = level.parse().or(Err("the level is not a number"))?;
    Ok((feature.to_owned(), level))
}

fn reject(error: &ConfigError) -> Failure {
    let failure = Failure::usage("configuration", error.to_string());
    match error {
        ConfigError::Unknown { .. } => failure.hint("deploy/alluvium.toml lists every setting"),
        _ => failure,
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    fn loaded(flags: &[&str], environment: &[(&str, &str)]) -> Result<Config, Failure> {
        #[derive(Parser)]
        struct Only {
            #[command(flatten)]
            server: ServerArgs,
        }
        let only = Only::try_parse_from(["alluvium"].iter().chain(flags)).unwrap();
        let environment =
            environment.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        load(&only.server, Sources { environment, ..Sources::default() })
    }

    #[test]
    fn setting_flags_have_variables_that_set_overrides() {
        for (flag, setting) in SETTING_FLAGS {
            let (value, other) = match setting {
                "node.id" => ("7", "8"),
                "log.dir" => ("/a", "/b"),
                "secure" => ("true", "false"),
                _ => ("127.0.0.1:9999", "127.0.0.1:1"),
            };
            let name = variable(flag);
            // The other `peer.*` settings require `peer.listen`.
            let listens = ("ALLUVIUM_PEER_LISTEN", "127.0.0.1:9998");
            let listens = if setting == "peer.listen" { ("HOME", "/") } else { listens };
            let listens =
                if setting == "admin.password.file" { ("ALLUVIUM_SECURE", "true") } else { listens };
            let config = loaded(&[], &[listens, (&name, value)]).unwrap();
            let (given, origin) = &config.values[setting];
            assert!(given.ends_with(value), "{flag}: {given}");
            assert_eq!(origin.to_string(), format!("environment variable {name}"));
            let config =
                loaded(&["--set", &format!("{setting}={other}")], &[listens, (&name, value)]).unwrap();
            assert_eq!(config.values[setting].0, other, "{flag}");
            let own = environment_name(setting);
            if own != name {
                let config = loaded(&[], &[listens, (&name, value), (&own, other)]).unwrap();
                assert_eq!(config.values[setting].0, other, "{flag}");
            }
        }
    }

    #[test]
    fn ephemeral_uses_free_ports_unless_configured() {
        let port = |flags: &[&str], environment: &[(&str, &str)]| {
            loaded(&[&["--ephemeral"], flags].concat(), environment).unwrap().listeners[0].port
        };
        assert_eq!(port(&[], &[]), 0);
        let variable = [("ALLUVIUM_LISTEN", "127.0.0.1:2"), ("ALLUVIUM_PORT", "tcp://10.0.0.1:9092")];
        assert_eq!(port(&[], &variable), 2);
        assert_eq!(port(&["--set", "listeners=127.0.0.1:3"], &variable), 3);
        assert_eq!(port(&["--port", "4"], &variable), 4);
        let failure = loaded(&["--ephemeral", "--data-dir", "x"], &[]).unwrap_err();
        assert_eq!(failure.exit(), Exit::Usage);
    }
}
