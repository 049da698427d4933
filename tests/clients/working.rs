//! Programs that run beside a test.

use std::{
    fs::File,
    io::{BufRead, BufReader, Read, Seek},
    process::{Child, ChildStdout, Command, Stdio},
    thread,
};

/// A program that works until its standard input ends. It is killed when this is dropped.
pub(crate) struct Working {
    pub(crate) name: &'static str,
    child: Child,
    printed: BufReader<ChildStdout>,
    /// What it writes to stderr, which is shown if the test fails.
    log: File,
}

impl Working {
    /// Starts it, and waits until it prints the line `works`.
    pub(crate) fn start(name: &'static str, command: Command) -> Self {
        let mut program = Self::spawn(name, command);
        let mut line = String::new();
        program.printed.read_line(&mut line).expect("a line");
        assert_eq!(line, "works\n", "{name}");
        program
    }

    /// Starts it.
    pub(crate) fn spawn(name: &'static str, mut command: Command) -> Self {
        let log = tempfile::tempfile().expect("a file for its log");
        let command = command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.stderr(log.try_clone().expect("its log")).spawn().expect("the program");
        let printed = BufReader::new(child.stdout.take().expect("its output"));
        Self { name, child, printed, log }
    }

    /// Has it finish its work, and returns how many records went through.
    pub(crate) fn finish(mut self) -> u64 {
        drop(self.child.stdin.take());
        let mut rest = String::new();
        self.printed.read_to_string(&mut rest).expect("text");
        assert!(self.child.wait().expect("its end").success(), "{}: {rest}", self.name);
        let count = rest.trim().strip_prefix("ok ").and_then(|count| count.parse().ok());
        count.unwrap_or_else(|| panic!("{}: {rest}", self.name))
    }
}

impl Drop for Working {
    fn drop(&mut self) {
        drop(self.child.kill());
        drop(self.child.wait());
        if thread::panicking() {
            let mut log = Vec::new();
            drop(self.log.rewind().and_then(|()| self.log.read_to_end(&mut log)));
            eprintln!("--- the log of {} ---\n{}", self.name, String::from_utf8_lossy(&log));
        }
    }
}
