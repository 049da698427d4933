//! `alluvium generate`: shell completions and man pages derived from the clap definitions, and TLS certificates.

use std::{
    io::{self, Write},
    path::{Path, PathBuf},
};

use alluvium_cli_connection::context::Context;
use alluvium_cli_terminal::{
    error::CommandError,
    output::{Column, Report},
};
use alluvium_client::failure::{Exit, Failure};
use clap::{Args, Subcommand};
use clap_complete::{Shell, env::Shells};
use clap_mangen::Man;
use serde_json::json;

use crate::commands::certificates::{self, CertsArgs};

#[derive(Subcommand)]
pub(crate) enum GenerateCommand {
    /// Print a shell script that completes commands, options, topics and groups
    Completions(CompletionsArgs),
    /// Print the manual page, or write one for each command into a directory
    Man(ManArgs),
    /// Generate TLS certificates for a cluster, with their CAs; issue them for another node; or renew them
    Certs(CertsArgs),
}

impl GenerateCommand {
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Self::Completions(_) => "generate completions",
            Self::Man(_) => "generate man",
            Self::Certs(_) => "generate certs",
        }
    }
}

#[derive(Args)]
#[command(
    after_help = "For bash: alluvium generate completions bash > ~/.local/share/bash-completion/completions/alluvium"
)]
pub(crate) struct CompletionsArgs {
    /// The shell
    #[arg(value_name = "SHELL")]
    shell: Shell,
}

#[derive(Args)]
pub(crate) struct ManArgs {
    /// Output directory; created if missing
    #[arg(value_name = "DIR")]
    folder: Option<PathBuf>,
}

pub(crate) fn run(context: &Context, command: GenerateCommand) -> Result<Exit, CommandError> {
    match command {
        GenerateCommand::Completions(arguments) => {
            let script = completions(arguments.shell)?;
            print_text(context, "generate completions", "script", &script)
        }
        GenerateCommand::Man(ManArgs { folder: None }) => {
            let mut page = Vec::new();
            Man::new(command_tree(context)).render(&mut page)?;
            print_text(context, "generate man", "page", &String::from_utf8_lossy(&page))
        }
        GenerateCommand::Man(ManArgs { folder: Some(folder) }) => man_pages(context, &folder),
        GenerateCommand::Certs(arguments) => certificates::generate(context, &arguments),
    }
}

/// Generates a script that calls `alluvium` for each completion, so that completions always match the installed
/// version.
fn completions(shell: Shell) -> Result<String, Failure> {
    let shell = shell.to_string();
    let mut script = Vec::new();
    let written = match Shells::builtins().completer(&shell) {
        Some(completer) => {
            // The variable that asks for completions, the command's name, the binary to complete, and the one to call.
            completer.write_registration("COMPLETE", "alluvium", "alluvium", "alluvium", &mut script)
        }
        None => Err(io::Error::other("completions are not supported for this shell")),
    };

    written.map_err(|error| Failure::usage(&shell, format!("{shell}: {error}")))?;
    Ok(String::from_utf8_lossy(&script).into_owned())
}

/// Prints `text` verbatim in table mode, and as a single row with one field in the other output modes.
fn print_text(
    context: &Context,
    command: &'static str,
    field: &'static str,
    text: &str,
) -> Result<Exit, CommandError> {
    if context.terminal.is_table() {
        io::stdout().write_all(text.as_bytes())?;
        return Ok(Exit::Success);
    }

    let mut report = Report::new(command, &[Column::left(field, field)]);
    report.row(json!({ field: text }));
    report.print(&context.terminal)
}

/// The clap command tree for man pages, without the `help` subcommand. `build` is called so that subcommands have their
/// full names.
fn command_tree(context: &Context) -> clap::Command {
    let mut root = (context.program.command_line)().disable_help_subcommand(true);
    root.build();
    root
}

/// Writes one man page per command, e.g. `alluvium-topic-list.1` for `alluvium topic list`.
fn man_pages(context: &Context, folder: &Path) -> Result<Exit, CommandError> {
    let mut pages = Vec::new();
    let written = std::fs::create_dir_all(folder)
        .and_then(|()| write_pages(&command_tree(context), folder, &mut pages));
    if let Err(error) = written {
        let name = folder.display().to_string();
        return Err(Failure::local(Exit::Failed, "SYSTEM", &name, format!("{name}: {error}")).into());
    }

    let mut report =
        Report::new("generate man", &[Column::left("FILE", "file"), Column::left("COMMAND", "command")]);
    for (command, file) in pages {
        report.row(json!({"file": file.display().to_string(), "command": command}));
    }
    report.print(&context.terminal)
}

/// Recursively writes the man pages of a command and its subcommands, and appends (command name, file) to `pages`.
fn write_pages(command: &clap::Command, folder: &Path, pages: &mut Vec<(String, PathBuf)>) -> io::Result<()> {
    let name = command.get_bin_name().unwrap_or_else(|| command.get_name());
    pages.push((name.to_owned(), Man::new(command.clone()).generate_to(folder)?));

    for subcommand in command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set()) {
        write_pages(subcommand, folder, pages)?;
    }
    Ok(())
}
