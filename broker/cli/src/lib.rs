//! The command line: one file per command.
//!
//! ```text
//! arguments -> Arguments (clap) -> Settings (flags, -X, environment, files) -> a command -> Report -> stdout, exit code
//! ```
//! Conventions for all commands: data on stdout and everything else on stderr; `-O` chooses how results are
//! printed and never changes the exit code; a failed item is a row of `errors` and makes the exit code non-zero;
//! nothing is changed before the whole command line has been checked.
//!
//! Reading order: `error`, `output`, `settings`, the `alluvium_client` crate, then any command.

mod commands;
mod connection;
mod demo;
mod doctor;
mod dump;
mod records;
mod recover;
mod restore;
mod server;
mod terminal;

use std::{ffi::OsString, future::Future, process::ExitCode};

use alluvium_client::failure::{Exit, Failure};
use alluvium_config::{Sources, config_files, unknown_variables};
use alluvium_service::clock::Clock;
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};

pub use self::{
    commands::cluster::fuzz as fuzz_definitions, connection::properties::fuzz as fuzz_properties,
    records::table::fuzz, server::Server,
};
use self::{
    commands::{
        acl, api, asyncapi, bench, bundle, client, cluster, complete, consume, exchange, generate, group,
        job, login, mirror, produce, profile, queue, quota, schema, search, seek, stored_names, tier, topic,
        transactions, user, work,
    },
    connection::{
        diagnosis,
        settings::{GlobalArgs, ProfileUse, Settings},
    },
    terminal::{
        confirmation,
        error::CommandError,
        notice,
        output::{OutputMode, Terminal, process_env},
        suggestions,
    },
};

/// A Kafka-compatible commit log: broker, client and tools in one program.
#[derive(Parser)]
#[command(name = "alluvium", version = alluvium_config::version::with_commit(), max_term_width = 100, after_help = EXIT_CODES)]
struct Arguments {
    #[command(flatten)]
    global: GlobalArgs,
    #[command(subcommand)]
    command: Command,
}

const EXIT_CODES: &str = "Exit codes: 0 success, 1 failure, 2 malformed command line or input, 3 no such topic or group, 4 no broker responded \
 in time, 5 access denied, 6 unhealthy or over a threshold, 7 no record matches, 130 interrupted.\nLong options can also be set as \
 environment variables, such as ALLUVIUM_BROKERS for --brokers, except for --port, partition lists, KEY=VALUE \
 pairs, record filters, and the options of `login`, `mirror`, `restore` and `generate` whose names other commands use differently. Each server setting has its own variable.";

#[derive(Subcommand)]
enum Command {
    /// Run a broker
    Server(server::ServerArgs),
    /// Run a local demo cluster with sample traffic
    Demo(demo::DemoArgs),
    /// List, create, describe and delete topics
    #[command(subcommand, visible_alias = "t")]
    Topic(topic::TopicCommand),
    /// Write records to a topic
    #[command(visible_alias = "p")]
    Produce(produce::ProduceArgs),
    /// Read records from topics
    #[command(visible_alias = "c")]
    Consume(consume::ConsumeArgs),
    /// Find records by key, header, field or text
    Search(search::SearchArgs),
    /// List, describe and delete consumer groups, and reset their offsets
    #[command(subcommand, visible_alias = "g")]
    Group(group::GroupCommand),
    #[command(subcommand)]
    Queue(queue::QueueCommand),
    #[command(subcommand)]
    Job(job::JobCommand),
    #[command(subcommand)]
    Exchange(exchange::ExchangeCommand),
    Work(work::WorkArgs),
    #[command(subcommand)]
    Schema(schema::SchemaCommand),
    Asyncapi(asyncapi::AsyncapiArgs),
    /// List, describe and abort transactions
    #[command(subcommand)]
    Transaction(transactions::TransactionCommand),
    /// Describe and manage the cluster
    #[command(subcommand)]
    Cluster(cluster::ClusterCommand),
    #[command(subcommand)]
    Mirror(mirror::MirrorCommand),
    #[command(subcommand)]
    Tier(tier::TierCommand),
    #[command(subcommand)]
    Client(client::ClientCommand),
    /// Create, list and delete users who authenticate with a password
    #[command(subcommand)]
    User(user::UserCommand),
    /// Create, list, delete and check ACLs
    #[command(subcommand)]
    Acl(acl::AclCommand),
    /// Limit the rates of users, clients and addresses
    #[command(subcommand)]
    Quota(quota::QuotaCommand),
    #[command(subcommand)]
    Profile(profile::ProfileCommand),
    Login(login::LoginArgs),
    /// Delete a profile's tokens, and revoke them at the identity provider
    Logout,
    Whoami(login::WhoamiArgs),
    /// Benchmark any Kafka-compatible broker
    #[command(subcommand)]
    Bench(bench::BenchCommand),
    /// Print the files of a stopped broker
    #[command(subcommand)]
    Dump(dump::DumpCommand),
    /// Check and repair a stopped broker's data directory
    Doctor(doctor::DoctorArgs),
    /// Recover a stopped broker after a majority of its cluster is permanently lost
    Recover(recover::RecoverArgs),
    /// Build a broker's data directory from a cluster's bucket
    Restore(restore::RestoreArgs),
    /// Collect diagnostics for a bug report into one archive
    Bundle(bundle::BundleArgs),
    /// Show the Kafka APIs that a broker supports
    #[command(subcommand)]
    Api(api::ApiCommand),
    /// Generate shell completions, manual pages and certificates
    #[command(subcommand)]
    Generate(generate::GenerateCommand),
    /// Reset a group's offsets (the same as `group seek`)
    #[command(hide = true)]
    ResetOffsets(seek::SeekArgs),
}

impl Command {
    /// Whether the command works without a cluster's credentials. One that needs the address gathers it itself.
    fn is_local(&self) -> bool {
        matches!(
            self,
            Self::Server(_)
                | Self::Demo(_)
                | Self::Profile(_)
                | Self::Login(_)
                | Self::Logout
                | Self::Dump(_)
                | Self::Doctor(_)
                | Self::Recover(_)
                | Self::Restore(_)
                | Self::Generate(_)
        )
    }
}

/// Global state passed to every command.
struct Context {
    settings: Settings,
    terminal: Terminal,
    clock: Clock,
    server: Server,
}

/// Runs the command that the process's arguments name.
pub fn main(server: Server) -> ExitCode {
    clap_complete::CompleteEnv::with_factory(|| complete::with_candidates(command_line())).complete();
    let exit = run(std::env::args_os(), server);
    ExitCode::from(exit as u8)
}

/// The clap command tree, with an environment variable attached to each long option.
fn command_line() -> clap::Command {
    with_variables(Arguments::command())
}

/// Options without an environment variable, as (long name, value name). One variable cannot serve an option whose
/// meaning differs between commands. `--port` is listed because Kubernetes sets `ALLUVIUM_PORT` (to e.g.
/// `tcp://10.0.0.1:9092`) in every pod that shares a namespace with a service named `alluvium`.
const WITHOUT_VARIABLE: [(&str, &str); 20] = [
    ("ca", "DIR"),
    ("fallback", "KEY=VALUE"),
    ("set", "KEY=VALUE"),
    ("config", "KEY=VALUE"),
    ("partitions", "N,.."),
    ("port", "PORT"),
    ("from", "HOST:PORT,.."),
    ("from", "BUCKET"),
    ("node-id", "N"),
    ("oidc-client-id", "CLIENT"),
    ("source-config", "PROPERTIES"),
    ("to", "HOST:PORT,.."),
    ("topics", "REGEX,.."),
    ("unset", "KEY"),
    ("vhost", "VHOST"),
    ("wait", "DURATION"),
    ("key", "TEXT"),
    ("header", "NAME[=VALUE]"),
    ("where", "COMPARISON"),
    ("text", "TEXT"),
];

/// The environment variable name for a long option.
fn variable(long: &str) -> String {
    format!("ALLUVIUM_{}", long.replace('-', "_").to_uppercase())
}

/// Whether clap should read this option from the environment. `Settings` and the server configuration read some
/// variables themselves, to apply their own precedence rules.
fn has_variable(command: &clap::Command, arg: &clap::Arg) -> bool {
    let Some(long) = arg.get_long() else { return false };
    let name = arg.get_value_names().and_then(|names| names.first()).map_or("", |name| name.as_str());
    let settled =
        command.get_name() == "server" && server::SETTING_FLAGS.iter().any(|(flag, _)| *flag == long);
    !settled
        && !arg.is_hide_set()
        && !arg.is_global_set()
        && !matches!(long, "help" | "version")
        && !WITHOUT_VARIABLE.contains(&(long, name))
}

/// Recursively attaches environment variables to the options that have one.
fn with_variables(mut command: clap::Command) -> clap::Command {
    let own: Vec<clap::Id> = command
        .get_arguments()
        .filter(|arg| has_variable(&command, arg))
        .map(|arg| arg.get_id().clone())
        .collect();
    for id in own {
        command = command.mut_arg(id, |arg| {
            let variable = variable(arg.get_long().unwrap_or_default());
            arg.env(variable).hide_env(true)
        });
    }
    command.mut_subcommands(with_variables)
}

/// Accepts the stored name of a queue also if it begins with a hyphen.
fn parse(parser: clap::Command, arguments: &[OsString]) -> Result<Arguments, clap::Error> {
    let matches = parser
        .try_get_matches_from(arguments)
        .or_else(|error| stored_names::parse(command_line, arguments).unwrap_or(Err(error)))?;
    Arguments::from_arg_matches(&matches)
}

fn run(arguments: impl IntoIterator<Item = OsString>, server: Server) -> Exit {
    let command_line = command_line();
    let known_variables = server::variables(&command_line);
    let arguments: Vec<OsString> = arguments.into_iter().collect();
    let parsed = match parse(command_line, &arguments) {
        Ok(parsed) => parsed,
        Err(mut error) => {
            suggestions::remove_destructive(&mut error);
            // Ignore write errors: the stream may be closed.
            let _ = error.print();
            return if error.use_stderr() { Exit::Usage } else { Exit::Success };
        }
    };
    if !matches!(parsed.command, Command::Server(_))
        && let Ok(sources) = Sources::from_environment()
    {
        let mut sources = Sources { known_variables, ..sources };
        sources.known_variables.extend(work::VARIABLES.map(str::to_owned));
        // Warn about misspelled environment variables, which could send the command to the wrong broker.
        let misspelt = unknown_variables(&sources).into_iter().filter(|it| it.suggestion.is_some());
        for variable in misspelt {
            notice::warn(variable);
        }
    }
    // The server does not read client settings from configuration files.
    let files = match parsed.command {
        Command::Server(_) => Vec::new(),
        _ => config_files(&process_env),
    };
    let gather = if parsed.command.is_local() { Settings::gather_local } else { Settings::gather };
    let settings = match gather(&parsed.global, &process_env, &files) {
        Ok(settings) => settings,
        Err(failure) => {
            let terminal = Terminal::new(OutputMode::Table, Default::default(), &process_env);
            terminal.print_failure(&failure);
            return failure.exit();
        }
    };
    for warning in &settings.warnings {
        notice::warn(warning);
    }
    if let ProfileUse::InUse(name) = &settings.profile {
        confirmation::name_profile(name);
    }

    let terminal = Terminal {
        escapes_formulas: parsed.global.escape_formulas,
        ..Terminal::new(settings.output, settings.color, &process_env)
    };
    if let Command::Server(arguments) = parsed.command {
        return server::run(server, arguments, &terminal);
    }
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            let failure = Failure::local(Exit::Failed, "SYSTEM", "runtime", format!("cannot start: {error}"));
            terminal.print_failure(&failure);
            return failure.exit();
        }
    };
    let exit = runtime.block_on(async {
        let context = Context { settings, terminal, clock: Clock::system(), server };
        dispatch(&context, &parsed.global, parsed.command).await
    });
    // Do not wait for a thread that is still blocked on standard input.
    runtime.shutdown_background();
    exit
}

async fn dispatch(context: &Context, flags: &GlobalArgs, command: Command) -> Exit {
    let uses_settings = !command.is_local();
    let (name, result) = match command {
        Command::Server(_) => unreachable!("the server command is handled before this runtime starts"),
        Command::Demo(arguments) => ("demo", demo::run(context, arguments).await),
        Command::Topic(command) => (command.name(), interruptible(topic::run(context, command)).await),
        Command::Produce(arguments) => ("produce", produce::run(context, arguments).await),
        Command::Consume(arguments) => ("consume", consume::run(context, arguments).await),
        Command::Search(arguments) => ("search", search::run(context, arguments).await),
        Command::Group(command) => (command.name(), group::run(context, command).await),
        Command::ResetOffsets(arguments) => {
            ("group seek", group::run(context, group::GroupCommand::Seek(arguments)).await)
        }
        Command::Cluster(command) => (command.name(), interruptible(cluster::run(context, command)).await),
        Command::Transaction(command) => {
            (command.name(), interruptible(transactions::run(context, command)).await)
        }
        Command::Mirror(command) => (command.name(), interruptible(mirror::run(context, command)).await),
        Command::Tier(command) => (command.name(), interruptible(tier::run(context, command)).await),
        Command::Client(command) => (command.name(), interruptible(client::run(context, command)).await),
        Command::User(command) => (command.name(), interruptible(user::run(context, command)).await),
        Command::Acl(command) => (command.name(), interruptible(acl::run(context, command)).await),
        Command::Queue(command) => (command.name(), interruptible(queue::run(context, command)).await),
        Command::Exchange(command) => (command.name(), interruptible(exchange::run(context, command)).await),
        Command::Schema(command) => (command.name(), interruptible(schema::run(context, command)).await),
        Command::Asyncapi(arguments) => ("asyncapi", interruptible(asyncapi::run(context, arguments)).await),
        Command::Job(command) => (command.name(), interruptible(job::run(context, command)).await),
        Command::Work(arguments) => ("work", work::run(context, arguments).await),
        Command::Quota(command) => (command.name(), interruptible(quota::run(context, command)).await),
        Command::Profile(command) => {
            (command.name(), interruptible(profile::run(context, flags, command)).await)
        }
        Command::Login(arguments) => ("login", interruptible(login::login(context, flags, arguments)).await),
        Command::Logout => ("logout", interruptible(login::logout(context, flags)).await),
        Command::Whoami(arguments) => ("whoami", interruptible(login::whoami(context, arguments)).await),
        Command::Bench(command) => (command.name(), bench::run(context, command).await),
        Command::Dump(command) => (command.name(), dump::run(context, command)),
        Command::Doctor(arguments) => ("doctor", doctor::run(context, &arguments).await),
        Command::Recover(arguments) => ("recover", recover::run(context, &arguments).await),
        Command::Restore(arguments) => ("restore", restore::run(context, &arguments).await),
        Command::Bundle(arguments) => ("bundle", interruptible(bundle::run(context, arguments)).await),
        Command::Api(command) => (command.name(), interruptible(api::run(context, command)).await),
        Command::Generate(command) => (command.name(), generate::run(context, command)),
    };
    match result {
        Ok(exit) => exit,
        Err(CommandError::Failure(failure)) if uses_settings => {
            let explained = diagnosis::explain(&context.settings, failure).await;
            context.terminal.end(name, &explained.into())
        }
        Err(error) => context.terminal.end(name, &error),
    }
}

/// Runs a command that is safe to cancel at any point, and cancels it on Ctrl-C or SIGTERM.
async fn interruptible(
    command: impl Future<Output = Result<Exit, CommandError>>,
) -> Result<Exit, CommandError> {
    tokio::select! {
        result = command => result,
        () = interrupted() => Ok(Exit::Interrupted),
    }
}

/// Waits for Ctrl-C or SIGTERM. A second signal during the graceful shutdown exits immediately.
async fn interrupted() {
    use tokio::signal::unix::{SignalKind, signal};
    match (signal(SignalKind::interrupt()), signal(SignalKind::terminate())) {
        (Ok(mut interrupt), Ok(mut terminate)) => {
            let mut once = async move || {
                tokio::select! {
                    _ = interrupt.recv() => {}
                    _ = terminate.recv() => {}
                }
            };
            once().await;
            tokio::spawn(async move {
                once().await;
                std::process::exit(Exit::Interrupted as i32);
            });
        }
        // If the handlers cannot be installed, the default signal action terminates the process.
        _ => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use crate::*;

    #[test]
    fn command_line_is_sound() {
        command_line().debug_assert();
    }

    #[test]
    fn help_lists_exactly_the_public_commands() {
        let names: Vec<String> = command_line()
            .get_subcommands()
            .filter(|command| !command.is_hide_set())
            .map(|command| command.get_name().to_owned())
            .collect();
        assert_eq!(
            names,
            [
                "server",
                "demo",
                "topic",
                "produce",
                "consume",
                "search",
                "group",
                "queue",
                "job",
                "exchange",
                "work",
                "schema",
                "asyncapi",
                "transaction",
                "cluster",
                "mirror",
                "tier",
                "client",
                "user",
                "acl",
                "quota",
                "profile",
                "login",
                "logout",
                "whoami",
                "bench",
                "dump",
                "doctor",
                "recover",
                "restore",
                "bundle",
                "api",
                "generate"
            ]
        );
    }

    /// All options of all commands: (command, option).
    fn options() -> Vec<(String, clap::Arg)> {
        fn walk(command: &clap::Command, path: &str, options: &mut Vec<(String, clap::Arg)>) {
            let path = format!("{path} {}", command.get_name());
            let own = command.get_arguments().filter(|arg| !arg.is_global_set() && arg.get_long().is_some());
            options.extend(own.map(|arg| (path.clone(), arg.clone())));
            for command in command.get_subcommands() {
                walk(command, &path, options);
            }
        }
        let mut options = Vec::new();
        walk(&command_line(), "", &mut options);
        options.retain(|(_, arg)| {
            !arg.is_hide_set() && !matches!(arg.get_long(), Some("help" | "version") | None)
        });
        options
    }

    fn value_name(arg: &clap::Arg) -> Option<String> {
        arg.get_action().takes_values().then(|| format!("{:?}", arg.get_value_names()))
    }

    #[test]
    fn each_long_option_has_a_variable() {
        for (command, arg) in options() {
            let long = arg.get_long().unwrap();
            let settled =
                command.ends_with(" server") && server::SETTING_FLAGS.iter().any(|(flag, _)| *flag == long);
            let without = WITHOUT_VARIABLE.iter().any(|(name, value)| {
                *name == long && value_name(&arg).is_some_and(|names| names.contains(value))
            });
            let wanted = (!settled && !without).then(|| variable(long));
            assert_eq!(arg.get_env().and_then(|name| name.to_str()), wanted.as_deref(), "{command} --{long}");
        }
        let globals = command_line();
        for arg in globals.get_arguments().filter(|arg| arg.is_global_set()) {
            if let Some(long) = arg.get_long() {
                let known = alluvium_config::CLIENT_SETTINGS.iter().find(|setting| setting.name == long);
                let source = match long {
                    "profile" => Some(connection::settings::PROFILE_VARIABLE),
                    "command-config" => Some(connection::settings::COMMAND_CONFIG_VARIABLE),
                    _ => None,
                };
                let own = arg.get_env().and_then(|name| name.to_str()).or(source);
                assert_eq!(known.map(|setting| setting.variable).or(own), Some(&*variable(long)));
            }
        }
    }

    #[test]
    fn options_of_different_meaning_share_no_variable() {
        let setting_of = || Some("a setting".to_owned());
        let mut taken: std::collections::BTreeMap<String, (String, Option<String>)> =
            alluvium_config::SETTINGS
                .iter()
                .map(|setting| {
                    (alluvium_config::environment_name(setting.name), (setting.name.to_owned(), setting_of()))
                })
                .chain(
                    alluvium_config::CLIENT_SETTINGS.iter().map(|setting| {
                        (setting.variable.to_owned(), (setting.name.to_owned(), setting_of()))
                    }),
                )
                .collect();
        for (command, arg) in options() {
            let Some(variable) = arg.get_env().and_then(|name| name.to_str()) else { continue };
            let names = value_name(&arg);
            let (other, known) =
                taken.entry(variable.to_owned()).or_insert_with(|| (command.clone(), names.clone()));
            assert_eq!(*known, names, "{variable} means one thing to {other} and another to {command}");
        }
    }
}
