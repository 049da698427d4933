//! Reads a password from the terminal or from standard input.

use std::io::{self, IsTerminal, Read};

use alluvium_formats::text_input::decode_text;
use rustix::termios::{LocalModes, OptionalActions, Termios, tcgetattr, tcsetattr};

const MAX_PASSWORD_BYTES: u64 = 16 << 10;

/// Reads the password from a terminal prompt, or as the only line of standard input.
pub(crate) async fn password() -> io::Result<String> {
    let is_typed = io::stdin().is_terminal();
    let _no_echo = if is_typed { Some(NoEchoGuard::begin()?) } else { None };

    let read = tokio::task::spawn_blocking(if is_typed { prompt } else { read_piped });
    match read.await??.trim_end_matches(['\r', '\n']) {
        "" => Err(io::Error::other("standard input is empty")),
        several if several.contains('\n') => Err(io::Error::other("standard input has more than one line")),
        line => Ok(line.to_owned()),
    }
}

fn prompt() -> io::Result<String> {
    eprint!("Password: ");
    io::stdin().lines().next().unwrap_or(Ok(String::new()))
}

fn read_piped() -> io::Result<String> {
    let mut bytes = Vec::new();
    io::stdin().take(MAX_PASSWORD_BYTES + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > MAX_PASSWORD_BYTES {
        return Err(io::Error::other(format!("it has more than {MAX_PASSWORD_BYTES} bytes")));
    }
    decode_text(&bytes).map_err(io::Error::other)
}

/// Disables terminal echo until dropped.
struct NoEchoGuard(Termios);

impl NoEchoGuard {
    fn begin() -> io::Result<Self> {
        let before = tcgetattr(io::stdin())?;
        let mut quiet = before.clone();
        quiet.local_modes = (quiet.local_modes - LocalModes::ECHO) | LocalModes::ECHONL;
        tcsetattr(io::stdin(), OptionalActions::Now, &quiet)?;
        Ok(Self(before))
    }
}

impl Drop for NoEchoGuard {
    fn drop(&mut self) {
        // The terminal may be gone.
        _ = tcsetattr(io::stdin(), OptionalActions::Now, &self.0);
    }
}
