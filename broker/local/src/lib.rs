//! The program's `main`, and the commands that need a broker's code: `server`, `demo`, and the tools for a stopped
//! broker's data directory. `alluvium_cli` has the other commands, and the conventions for all of them.
//!
//! Reading order: `command_line`, this file, then any command.

mod command_line;
mod demo;
mod doctor;
mod dump;
mod offline;
mod recover;
mod restore;
mod server;

use std::{ffi::OsString, process::ExitCode};

use alluvium_cli::{
    commands::{complete, dispatch::WORK_VARIABLES},
    connection::{
        context::{Context, Program},
        settings::{GlobalArgs, ProfileUse, Settings},
    },
    terminal::{
        confirmation, notice,
        output::{ColorChoice, OutputMode, Terminal, process_env},
        rpk, suggestions,
    },
};
use alluvium_client::failure::{Exit, Failure};
use alluvium_config::{Sources, config_files, unknown_variables};
use alluvium_service::clock::Clock;

use self::command_line::{Arguments, Command, command_line};
pub use self::server::Server;

const PROGRAM: Program = Program { command_line, server_config: server::config_of_command_line };

/// Runs the command that the process's arguments name.
pub fn main(server: Server) -> ExitCode {
    // If a shell is asking for completions, this prints them and exits.
    clap_complete::CompleteEnv::with_factory(|| complete::with_candidates(command_line())).complete();

    let words: Vec<OsString> = std::env::args_os().collect();
    ExitCode::from(run(&words, server) as u8)
}

fn run(words: &[OsString], server: Server) -> Exit {
    let parser = command_line();
    let known_variables = command_line::variables(&parser);
    let arguments = match command_line::parse(parser, words) {
        Ok(arguments) => arguments,
        Err(error) => return print_usage(error, words),
    };
    if !matches!(arguments.command, Command::Server(_)) {
        warn_of_misspelled_variables(known_variables);
    }

    let settings = match gather_settings(&arguments) {
        Ok(settings) => settings,
        Err(failure) => {
            Terminal::new(OutputMode::Table, ColorChoice::default(), &process_env).print_failure(&failure);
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
        escapes_formulas: arguments.global.escape_formulas,
        ..Terminal::new(settings.output, settings.color, &process_env)
    };
    match arguments.command {
        Command::Server(arguments) => server::run(server, arguments, &terminal),
        command => block_on(&terminal, async {
            let context = Context { settings, terminal, clock: Clock::system(), program: PROGRAM };
            dispatch(&context, server, &arguments.global, command).await
        }),
    }
}

/// Prints what clap has to say: an error, the help or the version.
fn print_usage(mut error: clap::Error, words: &[OsString]) -> Exit {
    suggestions::remove_destructive(&mut error);
    rpk::suggest_equivalent(&mut error, words);

    // Ignore write errors: the stream may be closed.
    let _ = error.print();
    if error.use_stderr() { Exit::Usage } else { Exit::Success }
}

/// Warns of misspelled environment variables, which could send the command to the wrong broker.
fn warn_of_misspelled_variables(mut known_variables: Vec<String>) {
    let Ok(sources) = Sources::from_environment() else { return };
    // `alluvium work` sets these for its child processes, which may run `alluvium` in turn.
    known_variables.extend(WORK_VARIABLES.iter().map(ToString::to_string));

    for variable in unknown_variables(&Sources { known_variables, ..sources }) {
        if variable.suggestion.is_some() {
            notice::warn(variable);
        }
    }
}

fn gather_settings(arguments: &Arguments) -> Result<Settings, Failure> {
    // The server does not read client settings from configuration files.
    let files = match arguments.command {
        Command::Server(_) => Vec::new(),
        _ => config_files(&process_env),
    };

    if arguments.command.is_local() {
        Settings::gather_local(&arguments.global, &process_env, &files)
    } else {
        Settings::gather(&arguments.global, &process_env, &files)
    }
}

/// Runs a command on a runtime with one thread.
fn block_on(terminal: &Terminal, command: impl Future<Output = Exit>) -> Exit {
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            let failure = Failure::local(Exit::Failed, "SYSTEM", "runtime", format!("cannot start: {error}"));
            terminal.print_failure(&failure);
            return failure.exit();
        }
    };
    let exit = runtime.block_on(command);

    // Do not wait for a thread that is still blocked on standard input.
    runtime.shutdown_background();
    exit
}

async fn dispatch(context: &Context, server: Server, flags: &GlobalArgs, command: Command) -> Exit {
    let (name, result) = match command {
        Command::Server(_) => unreachable!("the server command is handled before this runtime starts"),
        Command::Main(command) => return command.run(context, flags).await,
        Command::Auxiliary(command) => return command.run(context).await,
        Command::Demo(arguments) => ("demo", demo::run(context, server, arguments).await),
        Command::Dump(command) => (command.name(), dump::run(context, command)),
        Command::Doctor(arguments) => ("doctor", doctor::run(context, &arguments).await),
        Command::Recover(arguments) => ("recover", recover::run(context, &arguments).await),
        Command::Restore(arguments) => ("restore", restore::run(context, &arguments).await),
    };
    result.unwrap_or_else(|error| context.terminal.end(name, &error))
}
