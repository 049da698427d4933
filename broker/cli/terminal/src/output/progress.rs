//! The progress indicator of commands that may take long.

use std::{
    io::{self, IsTerminal},
    time::Duration,
};

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use tokio::task::JoinHandle;

/// A command that ends sooner shows no indicator.
const DELAY: Duration = Duration::from_secs(1);
const TICK_INTERVAL: Duration = Duration::from_millis(200);

/// A progress indicator on stderr. It appears after one second, only on a terminal, and is cleared on drop.
pub struct Progress {
    bar: ProgressBar,
    /// The task that makes the bar visible.
    timer: Option<JoinHandle<()>>,
}

impl Progress {
    /// Starts an indicator. `template` uses the syntax of the `indicatif` crate.
    pub fn start(template: &str) -> Self {
        let bar = ProgressBar::with_draw_target(None, ProgressDrawTarget::hidden());
        if let Ok(style) = ProgressStyle::with_template(template) {
            bar.set_style(style);
        }

        let timer =
            if io::stderr().is_terminal() { Some(tokio::spawn(show_after_delay(bar.clone()))) } else { None };
        Self { bar, timer }
    }

    pub fn at(&self, position: u64) {
        self.bar.set_position(position);
    }

    /// Sets the position at which the work is complete.
    pub fn ends_at(&self, length: u64) {
        self.bar.set_length(length);
    }

    /// Hides the indicator while `print` writes to the terminal.
    pub fn hidden<T>(&self, print: impl FnOnce() -> T) -> T {
        self.bar.suspend(print)
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if let Some(timer) = &self.timer {
            timer.abort();
        }
        self.bar.finish_and_clear();
    }
}

async fn show_after_delay(bar: ProgressBar) {
    tokio::time::sleep(DELAY).await;
    bar.set_draw_target(ProgressDrawTarget::stderr());
    bar.enable_steady_tick(TICK_INTERVAL);
}
