//! The demo's live status line.

use std::{
    io::{self, IsTerminal, Write},
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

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
    let shown = arguments.print_ready.is_none();
    let terminal = io::stdout().is_terminal();
    let topic: Vec<Arc<str>> = vec![TOPIC.into()];
    let partitions = client.partitions(&topic).await?;
    let counts =
        || [&counters.produced, &counters.dashboard, &counters.replayed].map(|it| it.load(Ordering::Relaxed));
    let mut before = counts();
    let mut at = Instant::now();
    let mut seconds = 0_u64;
    let mut last_event = String::new();
    let mut ends = client.watermarks(&partitions).await?;
    loop {
        tokio::time::sleep(Duration::from_secs(1)).await;
        counters.fail_if_failed()?;
        seconds += 1;
        let positions = lock(&counters.positions).clone();
        // Keep the previous end offsets if a broker is down.
        if let Ok(now) = client.watermarks(&partitions).await {
            ends = now;
        }
        let lag: i64 = ends
            .iter()
            .map(|(partition, (start, end))| {
                (end - positions.get(partition).copied().unwrap_or(*start)).max(0)
            })
            .sum();
        let now = counts();
        let elapsed = at.elapsed().as_secs_f64();
        at = Instant::now();
        #[expect(clippy::cast_precision_loss, reason = "for display only")]
        let rates = [0, 1, 2].map(|index| ((now[index] - before[index]) as f64 / elapsed).round());
        before = now;
        let event = lock(&counters.event).clone();
        let line = if arguments.chaos {
            let tally = lock(&counters.tally).summary();
            let line = format!("  {tally}   {}/s   {event}", rates[0]);
            line.chars().take(columns().map_or(usize::MAX, |columns| columns.saturating_sub(1))).collect()
        } else {
            live_line(now, rates, lag, counters.replays.load(Ordering::Relaxed), columns())
        };
        let mut out = io::stdout().lock();
        match (shown, terminal) {
            (false, _) => {}
            (true, true) => write!(out, "\r\x1b[2K{line}")?,
            // If the output is a file or pipe, print a status line every ten seconds, and whenever a broker is killed
            // or restarted.
            (true, false) if seconds % 10 == 1 || event != last_event => writeln!(out, "{line}")?,
            (true, false) => {}
        }
        out.flush()?;
        last_event = event;
    }
}

/// Picks the widest status line that fits the terminal. A line that wraps would scroll the screen on every update.
fn live_line(
    [acknowledged, ..]: [u64; 3],
    rates: [f64; 3],
    lag: i64,
    replays: u64,
    columns: Option<usize>,
) -> String {
    let [produced, dashboard, replay] = rates;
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
    let Some(columns) = columns else { return forms.into_iter().next().unwrap_or_default() };
    let [.., shortest] = &forms;
    let fits = forms.iter().find(|form| form.len() < columns).unwrap_or(shortest);
    fits.chars().take(columns.saturating_sub(1)).collect()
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
        let line = |columns| live_line([123_456, 0, 0], [200.0, 200.0, 51_234.0], 12, 345, columns);
        assert!(line(None).ends_with("times through") && line(None).len() > 80);
        for columns in 0..200 {
            let line = line(Some(columns));
            assert!(line.len() < columns.max(1), "{columns}: {line}");
            assert!(columns < 80 || line.ends_with("times through"), "{columns}: {line}");
        }
    }
}
