//! The command that started this process, to run it again with the binary that is installed now.

use std::{
    ffi::OsString,
    io,
    os::unix::process::CommandExt,
    process::{Command, Stdio},
    sync::OnceLock,
};

use replication::metadata::Configs;

static PROGRAM: OnceLock<Program> = OnceLock::new();

pub struct Program {
    /// As it was typed, so that a changed symbolic link or a replaced file counts.
    name: OsString,
    arguments: Vec<OsString>,
}

impl Program {
    /// Says that this process is one broker and nothing else, and that its command line would bring it back.
    pub fn allow_restart() {
        let mut words = std::env::args_os();
        if let Some(name) = words.next() {
            PROGRAM.get_or_init(|| Self { name, arguments: words.collect() });
        }
    }

    /// `None` unless [`Program::allow_restart`] was called.
    pub fn restartable() -> Option<&'static Self> {
        PROGRAM.get()
    }

    /// Has the installed binary check the configuration, and returns its version. Blocks.
    pub fn check(&self) -> Result<String, String> {
        self.output(Command::new(&self.name).args(&self.arguments).arg("--check-config"))?;
        let version = self.output(Command::new(&self.name).arg("--version"))?;
        Ok(version.trim().trim_start_matches("alluvium ").to_owned())
    }

    /// The values that the installed binary would state for the cluster's settings. Blocks.
    pub fn statement(&self) -> Result<Configs, String> {
        let printed = self.output(Command::new(&self.name).args(&self.arguments).arg("--print-statement"))?;
        serde_json::from_str(&printed).map_err(|error| error.to_string())
    }

    /// Replaces this process. Returns only if that fails.
    pub fn execute(&self) -> io::Error {
        Command::new(&self.name).args(&self.arguments).exec()
    }

    fn output(&self, command: &mut Command) -> Result<String, String> {
        let name = self.name.display();
        let output = command
            .env("NO_COLOR", "1")
            .stdin(Stdio::null())
            .output()
            .map_err(|error| format!("{name}: {error}"))?;
        if output.status.success() {
            return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
        }

        let printed = String::from_utf8_lossy(&output.stderr);
        let lines: Vec<&str> =
            printed.lines().filter(|line| !line.starts_with("warning:")).map(str::trim).collect();
        Err(format!("{name} ended with {}: {}", output.status, lines.join(" ")))
    }
}
