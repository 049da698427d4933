//! Runs a command on a pseudoterminal.

use std::{
    fs::File,
    io::{BufRead, BufReader, Read, Write},
    process::Command,
};

use rustix::pty::{self, OpenptFlags};

use super::broker::program;

/// Calls `answer` once the command has asked a question, and types the result. Returns the exit code and what the
/// terminal shows.
pub(crate) fn answer_prompt(
    brokers: &str,
    line: &str,
    answer: impl FnOnce() -> String,
) -> (Option<i32>, String) {
    let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
    let terminal = File::from(pty::openpt(flags).expect("a pseudoterminal"));
    pty::unlockpt(&terminal).expect("unlocking it");
    let device = pty::ioctl_tiocgptpeer(&terminal, flags).expect("its device");
    let stream = || device.try_clone().expect("a descriptor");
    let mut child = Command::new(program())
        .args(line.split(' '))
        .env("ALLUVIUM_BROKERS", brokers)
        .stdin(stream())
        .stdout(stream())
        .stderr(stream())
        .spawn()
        .expect("starting alluvium");
    drop(device);
    let mut shown = Vec::new();
    let mut terminal = BufReader::new(terminal);
    if terminal.read_until(b'?', &mut shown).is_ok() {
        terminal.get_mut().write_all(answer().as_bytes()).expect("typing");
    }
    // The read fails with EIO when the command has exited.
    drop(terminal.read_to_end(&mut shown));
    (child.wait().expect("the exit status").code(), String::from_utf8_lossy(&shown).into_owned())
}
