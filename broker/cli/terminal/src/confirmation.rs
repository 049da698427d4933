//! Confirmation prompts for commands that delete or abort something.

use std::{
    io::{self, IsTerminal, Write},
    sync::OnceLock,
};

use alluvium_client::failure::{Exit, Failure};
use clap::Args;

use crate::{notice, output::count_of};

/// The name of the profile (the saved connection settings) that the command connects with.
static PROFILE: OnceLock<String> = OnceLock::new();

/// Makes every prompt name the profile, because the command line may not show which cluster it changes.
pub fn name_profile(name: &str) {
    PROFILE.get_or_init(|| name.to_owned());
}

// Flags shared by destructive commands.
#[derive(Args)]
pub struct Consent {
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
    /// Show what would be done and change nothing
    #[arg(long)]
    dry_run: bool,
}

impl Consent {
    /// Returns whether to go ahead with the deletion. Prompts unless `--yes` or `--dry-run` is set.
    pub async fn confirm_deletion(&self, targets: Vec<String>, noun: &str) -> Result<bool, Failure> {
        self.allows("Delete", targets, noun).await
    }

    /// Like `confirm_deletion`, with a custom verb in the prompt.
    pub async fn allows(&self, verb: &str, targets: Vec<String>, noun: &str) -> Result<bool, Failure> {
        let should_apply = !self.dry_run && !targets.is_empty();
        if should_apply && !self.yes {
            let question = format!("{verb} {}?", count_of(targets.len(), noun));
            confirm(targets, question, noun).await?;
        }
        Ok(should_apply)
    }

    /// Prints `loss`, and returns whether to go ahead. Prompts only if something would be lost and standard input is a
    /// terminal, so a script continues without `--yes`.
    pub async fn accepts_loss(&self, loss: &[String], question: &str) -> Result<bool, Failure> {
        for line in loss {
            notice::warn(line);
        }

        let should_ask = !self.dry_run && !self.yes && !loss.is_empty() && io::stdin().is_terminal();
        if should_ask {
            confirm(Vec::new(), question.to_owned(), "confirmation").await?;
        }
        Ok(!self.dry_run)
    }

    pub fn is_dry_run(&self) -> bool {
        self.dry_run
    }

    /// The value of the RESULT column for each deleted item.
    pub fn result(&self) -> &'static str {
        if self.dry_run { "would be deleted" } else { "deleted" }
    }
}

/// Lists the affected items on stderr and prompts for confirmation. Ctrl-C still works during the prompt.
///
/// Fails if the user declines or standard input is not a terminal. `what` is the item that the failure names.
pub async fn confirm(affected: Vec<String>, question: String, what: &str) -> Result<(), Failure> {
    let question = match PROFILE.get() {
        Some(profile) => format!("Profile '{profile}': {question}"),
        None => question,
    };

    if !io::stdin().is_terminal() {
        let message =
            format!("{question} Cannot prompt because standard input is not a terminal; nothing was done.");
        return Err(Failure::usage(what, message).hint("--yes to do it, --dry-run to see what would be done"));
    }

    let show_prompt = move || {
        let list: String = affected.iter().map(|line| format!("  {line}\n")).collect();
        io::stderr().write_all(list.as_bytes())?;
        prompt(&question, &mut io::stdin().lock())
    };
    match tokio::task::spawn_blocking(show_prompt).await.map_err(io::Error::other).flatten() {
        Ok(true) => Ok(()),
        Ok(false) => Err(Failure::local(Exit::Failed, "ABORTED", what, "nothing was done")),
        Err(error) => {
            Err(Failure::local(Exit::Failed, "ABORTED", what, format!("nothing was done: {error}")))
        }
    }
}

/// Prompts on stderr and reads a line from `input`. Anything other than `y` or `yes`, including EOF, means no.
fn prompt(question: &str, input: &mut dyn io::BufRead) -> io::Result<bool> {
    let mut stderr = io::stderr().lock();
    write!(stderr, "{question} [y/N] ")?;
    stderr.flush()?;

    let mut response = String::new();
    if input.read_line(&mut response)? == 0 {
        writeln!(stderr)?;
        return Ok(false);
    }
    Ok(matches!(response.trim().to_ascii_lowercase().as_str(), "y" | "yes"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn end_of_input_is_no() {
        assert!(!prompt("?", &mut io::Cursor::new("")).unwrap());
        assert!(!prompt("?", &mut io::Cursor::new("\n")).unwrap());
        assert!(prompt("?", &mut io::Cursor::new("YES\n")).unwrap());
    }
}
