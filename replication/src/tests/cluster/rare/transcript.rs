//! Keeps the log of a history, and prints it if the history fails. A race between threads may not occur again.

use std::{
    fs::File,
    io::{Read, Seek},
    sync::Arc,
};

use tokio::time::Instant;
use tracing::subscriber::{DefaultGuard, set_default};

use super::super::VirtualTime;

pub(super) struct Transcript {
    seed: u64,
    file: Arc<File>,
    _subscriber: DefaultGuard,
    pub(super) has_passed: bool,
}

impl Transcript {
    pub(super) fn begin(seed: u64) -> Self {
        let file = Arc::new(tempfile::tempfile_in(crate::tests::memory_dir()).unwrap());
        let filter = std::env::var("RUST_LOG").unwrap_or("replication=info,log_store=warn".to_owned());
        let lines = tracing_subscriber::fmt().with_env_filter(filter).with_ansi(false).with_target(false);
        let lines = lines.with_timer(VirtualTime(Instant::now())).with_writer(Arc::clone(&file));
        Self { seed, file, _subscriber: set_default(lines.finish()), has_passed: false }
    }
}

impl Drop for Transcript {
    fn drop(&mut self) {
        if !self.has_passed || std::env::var_os("RUST_LOG").is_some() {
            let mut text = String::new();
            self.file.rewind().and_then(|()| self.file.read_to_string(&mut text)).unwrap();
            print!("{}", String::from_iter(text.lines().map(|line| format!("[{}] {line}\n", self.seed))));
        }
    }
}
