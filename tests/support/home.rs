//! Runs `alluvium` in a temporary home directory, away from the real user's profiles and variables.

use std::{
    fs::{self, Permissions},
    io::Write,
    os::unix::fs::PermissionsExt,
    path::PathBuf,
    process::{Command, Stdio},
};

use tempfile::TempDir;

use super::broker::program;

pub(crate) struct Home(TempDir);

#[derive(Debug)]
pub(crate) struct Ran {
    line: String,
    code: Option<i32>,
    /// Standard output, then standard error.
    pub(crate) text: String,
}

impl Home {
    pub(crate) fn new() -> Self {
        Self(tempfile::tempdir().expect("a directory"))
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    pub(crate) fn write(&self, name: &str, contents: impl AsRef<[u8]>, mode: u32) {
        fs::write(self.path(name), contents).expect("writing");
        self.set_mode(name, mode);
    }

    pub(crate) fn set_mode(&self, name: &str, mode: u32) {
        fs::set_permissions(self.path(name), Permissions::from_mode(mode)).expect("a mode");
    }

    /// Runs a shell line in the home directory. `alluvium` in it is the program under test.
    pub(crate) fn run(&self, line: &str) -> Ran {
        let program = program();
        let folder = program.parent().expect("a directory").display();
        let inherited = std::env::var("PATH").unwrap_or_default();
        let mut shell = Command::new("timeout")
            .args(["120", "sh"])
            .current_dir(self.0.path())
            .env_clear()
            .env("HOME", self.0.path())
            .env("PATH", format!("{}:{folder}:{inherited}", self.0.path().display()))
            .env("ALLUVIUM_TIMEOUT", "30s")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("a shell");
        shell.stdin.take().expect("a pipe").write_all(line.as_bytes()).expect("the line");

        let output = shell.wait_with_output().expect("the output");
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        Ran { line: line.to_owned(), code: output.status.code(), text }
    }
}

impl Ran {
    #[track_caller]
    pub(crate) fn exits(self, code: i32) -> Self {
        assert_eq!(self.code, Some(code), "{}\n{}", self.line, self.text);
        self
    }

    #[track_caller]
    pub(crate) fn says(self, words: &str) -> Self {
        assert!(self.text.contains(words), "{}\nlacks {words:?}:\n{}", self.line, self.text);
        self
    }

    #[track_caller]
    pub(crate) fn omits(self, words: &str) -> Self {
        assert!(!self.text.contains(words), "{}\nhas {words:?}:\n{}", self.line, self.text);
        self
    }
}
