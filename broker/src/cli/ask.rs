//! Asks the user before a command deletes or aborts something.

use std::io::{self, IsTerminal, Write};

use alluvium_client::failure::{Exit, Failure};
use clap::Args;

use super::output::count_of;

// The flags of a command that deletes.
#[derive(Args)]
pub(super) struct Consent {
    /// Do not ask
    #[arg(short, long)]
    yes: bool,
    /// Show what would be done and change nothing
    #[arg(long)]
    dry_run: bool,
}

impl Consent {
    /// Whether to delete these things. Asks unless a flag says.
    pub(super) async fn deletes(&self, doomed: Vec<String>, noun: &str) -> Result<bool, Failure> {
        self.allows("Delete", doomed, noun).await
    }

    /// The same for another verb.
    pub(super) async fn allows(&self, verb: &str, doomed: Vec<String>, noun: &str) -> Result<bool, Failure> {
        let is_real = !self.dry_run && !doomed.is_empty();
        if is_real && !self.yes {
            let question = format!("{verb} {}?", count_of(doomed.len(), noun));
            ask(doomed, question, noun).await?;
        }
        Ok(is_real)
    }

    pub(super) fn is_dry_run(&self) -> bool {
        self.dry_run
    }

    /// What a row says of each.
    pub(super) fn result(&self) -> &'static str {
        if self.dry_run { "would be deleted" } else { "deleted" }
    }
}

/// Asks before something is lost: lists it on stderr, then the question. An interrupt still ends the command meanwhile.
///
/// # Errors
/// The answer is no, or standard input is no terminal, so that the user cannot answer.
pub(super) async fn ask(lost: Vec<String>, question: String, what: &str) -> Result<(), Failure> {
    if !io::stdin().is_terminal() {
        let message =
            format!("{question} Standard input is no terminal, so nobody can answer; nothing was done.");
        return Err(Failure::usage(what, message).hint("--yes to do it, --dry-run to see what would be done"));
    }
    let asking = move || {
        let list: String = lost.iter().map(|line| format!("  {line}\n")).collect();
        io::stderr().write_all(list.as_bytes())?;
        confirm(&question, &mut io::stdin().lock())
    };
    match tokio::task::spawn_blocking(asking).await.map_err(io::Error::other).flatten() {
        Ok(true) => Ok(()),
        Ok(false) => Err(Failure::local(Exit::Failed, "ABORTED", what, "nothing was done")),
        Err(error) => {
            Err(Failure::local(Exit::Failed, "ABORTED", what, format!("nothing was done: {error}")))
        }
    }
}

/// Asks on stderr and reads the answer from `input`; anything but `y` or `yes`, the end of the input included, is no.
///
/// # Errors
/// The input could not be read.
fn confirm(question: &str, input: &mut dyn io::BufRead) -> io::Result<bool> {
    let mut stderr = io::stderr().lock();
    write!(stderr, "{question} [y/N] ")?;
    stderr.flush()?;
    let mut answer = String::new();
    if input.read_line(&mut answer)? == 0 {
        writeln!(stderr)?;
        return Ok(false);
    }
    Ok(matches!(answer.trim().to_ascii_lowercase().as_str(), "y" | "yes"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn end_of_input_is_no() {
        assert!(!confirm("?", &mut io::Cursor::new("")).unwrap());
        assert!(!confirm("?", &mut io::Cursor::new("\n")).unwrap());
        assert!(confirm("?", &mut io::Cursor::new("YES\n")).unwrap());
    }
}
