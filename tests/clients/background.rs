//! Client programs that run in the background during a test.

use std::{
    fs::File,
    io::{BufRead, BufReader, Read, Seek},
    process::{Child, ChildStdout, Command, Stdio},
    thread,
};

/// A background program that runs until its stdin is closed. It is killed on drop.
pub(crate) struct BackgroundProgram {
    pub(crate) name: &'static str,
    child: Child,
    printed: BufReader<ChildStdout>,
    /// Captured stderr, printed if the test fails.
    log: File,
}

impl BackgroundProgram {
    /// Spawns the program and waits until it signals readiness by printing the line `works`.
    pub(crate) fn start(name: &'static str, command: Command) -> Self {
        let mut program = Self::spawn(name, command);
        let mut line = String::new();
        program.printed.read_line(&mut line).expect("a line");
        assert_eq!(line, "works\n", "{name}");
        program
    }

    pub(crate) fn spawn(name: &'static str, mut command: Command) -> Self {
        let log = tempfile::tempfile().expect("a file for its log");
        let command = command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.stderr(log.try_clone().expect("the log")).spawn().expect("the binary");
        let printed = BufReader::new(child.stdout.take().expect("its output"));
        Self { name, child, printed, log }
    }

    /// Closes stdin, waits for the program to exit, and returns the number of records it processed.
    pub(crate) fn finish(mut self) -> u64 {
        drop(self.child.stdin.take());
        let mut rest = String::new();
        self.printed.read_to_string(&mut rest).expect("text");
        assert!(self.child.wait().expect("the exit status").success(), "{}: {rest}", self.name);
        let count = rest.trim().strip_prefix("ok ").and_then(|count| count.parse().ok());
        count.unwrap_or_else(|| panic!("{}: {rest}", self.name))
    }
}

impl Drop for BackgroundProgram {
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
