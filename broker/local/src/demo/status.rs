//! The demo's live status line. It shows the producer of the sample orders, and two of their consumer groups: `dashboard`,
//! which follows the end of the topic, and `replay`, which rereads all of it. With `--chaos`, it shows the lost records.

use std::{
    io::{self, IsTerminal, Write},
    sync::atomic::Ordering,
    time::Duration,
};

use alluvium_api::lag::Reading;
use alluvium_cli::terminal::error::CommandError;
use alluvium_client::{Client, failure::Exit, lock};
use tokio::time::Instant;

use super::{Counters, DemoArgs, TOPIC};

/// Updates the status line with rates and lag once per second.
pub(super) async fn show(
    client: &Client,
    counters: &Counters,
    arguments: &DemoArgs,
) -> Result<Exit, CommandError> {
    let is_shown = arguments.print_ready.is_none();
    let is_terminal = io::stdout().is_terminal();
    let partitions = client.partitions(&[TOPIC.into()]).await?;

    let mut previous = Sample::take(counters);
    let mut previous_event = String::new();
    let mut seconds = 0_u64;
    let mut watermarks = client.watermarks(&partitions).await?;
    loop {
        tokio::time::sleep(Duration::from_secs(1)).await;
        counters.fail_if_failed()?;
        seconds += 1;

        let positions = lock(&counters.positions).clone();
        // Keep the previous end offsets if a broker is down.
        if let Ok(current) = client.watermarks(&partitions).await {
            watermarks = current;
        }
        let mut lag = 0;
        for (partition, (start, end)) in &watermarks {
            lag += Reading::from_offsets(positions.get(partition).copied(), *start, *end).records;
        }

        let sample = Sample::take(counters);
        let rates = sample.rates_since(&previous);
        let event = lock(&counters.event).clone();
        let line = if arguments.chaos {
            let tally = lock(&counters.tally).summary();
            fitted(&format!("  {tally}   {}/s   {event}", rates.produced), columns())
        } else {
            live_line(sample.produced, rates, lag, counters.replays.load(Ordering::Relaxed), columns())
        };

        // A file or a pipe gets a line every ten seconds, and whenever a broker is killed or restarted.
        let is_due = seconds % 10 == 1 || event != previous_event;
        let mut out = io::stdout().lock();
        if is_shown && is_terminal {
            write!(out, "\r\x1b[2K{line}")?;
        } else if is_shown && is_due {
            writeln!(out, "{line}")?;
        }
        out.flush()?;

        previous = sample;
        previous_event = event;
    }
}

/// The numbers of records that the producer and two of the groups have handled up to some time.
struct Sample {
    time: Instant,
    produced: u64,
    dashboard: u64,
    replayed: u64,
}

/// Records per second.
#[derive(Clone, Copy)]
struct Rates {
    produced: f64,
    dashboard: f64,
    replay: f64,
}

impl Sample {
    fn take(counters: &Counters) -> Self {
        Self {
            time: Instant::now(),
            produced: counters.produced.load(Ordering::Relaxed),
            dashboard: counters.dashboard.load(Ordering::Relaxed),
            replayed: counters.replayed.load(Ordering::Relaxed),
        }
    }

    fn rates_since(&self, earlier: &Self) -> Rates {
        let seconds = (self.time - earlier.time).as_secs_f64();
        let rate = |records: u64| (records as f64 / seconds).round();

        Rates {
            produced: rate(self.produced - earlier.produced),
            dashboard: rate(self.dashboard - earlier.dashboard),
            replay: rate(self.replayed - earlier.replayed),
        }
    }
}

/// Picks the widest status line that fits the terminal. A line that wraps would scroll the screen on every update.
fn live_line(acknowledged: u64, rates: Rates, lag: i64, replays: u64, columns: Option<usize>) -> String {
    let Rates { produced, dashboard, replay } = rates;
    let forms = [
        format!(
            "  {acknowledged} acknowledged, {produced}/s   dashboard {dashboard}/s, lag {lag}   \
             replay {replay}/s, {replays} times through"
        ),
        format!(
            "  {acknowledged} acknowledged, {produced}/s   dashboard lag {lag}   replay {replays} times through"
        ),
        format!("  {acknowledged} acknowledged   lag {lag}"),
    ];

    let [.., shortest] = &forms;
    let fits = |form: &&String| columns.is_none_or(|columns| form.len() < columns);
    fitted(forms.iter().find(fits).unwrap_or(shortest), columns)
}

/// Cuts a line so that it does not reach the last column.
fn fitted(line: &str, columns: Option<usize>) -> String {
    line.chars().take(columns.map_or(usize::MAX, |columns| columns.saturating_sub(1))).collect()
}

/// The terminal width; `None` if standard output is not a terminal.
fn columns() -> Option<usize> {
    let size = rustix::termios::tcgetwinsize(io::stdout()).ok()?;
    Some(usize::from(size.ws_col)).filter(|columns| *columns > 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_live_line_fits() {
        let rates = Rates { produced: 200.0, dashboard: 200.0, replay: 51_234.0 };
        let line = |columns| live_line(123_456, rates, 12, 345, columns);
        assert!(line(None).ends_with("times through") && line(None).len() > 80);
        for columns in 0..200 {
            let line = line(Some(columns));
            assert!(line.len() < columns.max(1), "{columns}: {line}");
            assert!(columns < 80 || line.ends_with("times through"), "{columns}: {line}");
        }
    }
}
