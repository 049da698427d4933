//! Puts a group's lag, and the verdict on it, into words and into the fields of rows.

use alluvium_api::lag::{GroupLag, PartitionLag, REBALANCE_PERIOD_MS, Status, TotalLag};
use alluvium_cli_terminal::output::{Column, Terminal, count_of};
use serde_json::{Value, json};

/// Tables have this column only after a certain or possible loss. JSON always has the field `lost`.
pub(super) const LOST: Column = Column::right("LOST", "lost_cell").optional();

/// Adds a partition's lag to its row.
pub(super) fn add_lag(row: &mut Value, lag: &PartitionLag, terminal: &Terminal) {
    row["topic"] = json!(lag.topic);
    row["partition"] = json!(lag.partition);
    row["committed"] = json!(lag.committed);
    row["log_end"] = json!(lag.log_end);
    add_figures(row, lag.lag, lag.upper_bound, terminal);
    add_loss(row, lag.lost, lag.lost_upper_bound, lag.possibly_lost, terminal);
}

/// Adds the lag of several partitions to a row.
pub(super) fn add_total(row: &mut Value, total: &TotalLag, terminal: &Terminal) {
    add_figures(row, total.lag, total.upper_bound, terminal);
    add_loss(row, Some(total.lost), total.lost_upper_bound, total.possibly_lost, terminal);
    if total.lag.is_none() {
        row["known_lag"] = json!(total.known_lag);
        if terminal.is_table() {
            row["lag"] = json!(if total.known_lag > 0 {
                format!("{}+", total.known_lag)
            } else {
                "unknown".to_owned()
            });
        }
    }
}

fn add_figures(row: &mut Value, lag: Option<i64>, is_upper_bound: bool, terminal: &Terminal) {
    row["lag"] = match lag {
        Some(lag @ 1..) if is_upper_bound && terminal.is_table() => json!(format!("up to {lag}")),
        _ => json!(lag),
    };
    if is_upper_bound {
        row["upper_bound"] = json!(true);
    }
}

fn add_loss(row: &mut Value, lost: Option<i64>, is_upper_bound: bool, possible: i64, terminal: &Terminal) {
    row["lost"] = json!(lost);
    if is_upper_bound {
        row["lost_upper_bound"] = json!(true);
    }
    if possible > 0 {
        row["possibly_lost"] = json!(possible);
    }

    if terminal.is_table()
        && let Some(lost) = lost.filter(|lost| *lost > 0 || possible > 0)
    {
        row["lost_cell"] = if lost == 0 {
            json!(format!("possibly {possible}"))
        } else if is_upper_bound || possible > 0 {
            json!(format!("up to {}", lost.saturating_add(possible)))
        } else {
            json!(lost)
        };
    }
}

/// The field `progress` of `group describe`.
pub(super) fn to_json(GroupLag { total, progress, .. }: &GroupLag) -> Value {
    json!({
        "status": progress.status,
        "consumed_per_second": progress.consumed_per_second,
        "produced_per_second": progress.produced_per_second,
        "behind_ms": total.behind_ms,
        "catch_up_ms": progress.catch_up_ms,
        "expires_at_ms": total.expires_at_ms,
    })
}

/// The verdict, the loss if there is one, and a line of figures if there are any.
pub(super) fn explain(group: &str, lag: &GroupLag, now_ms: i64) -> Vec<String> {
    let GroupLag { total, progress, .. } = lag;
    let mut lines = vec![format!("group '{group}' {}", verdict(lag))];
    lines.extend(loss(group, total));
    lines.extend(possible_loss(group, total));

    let mut figures = Vec::new();
    if total.known_lag > 0 {
        let bound = if total.upper_bound { "up to " } else { "" };
        let scope = if total.lag.is_none() { " in the other partitions" } else { "" };
        figures.push(format!("lag {bound}{}{scope}", count_of(total.known_lag as usize, "record")));
    }
    if let Some(behind_ms) = total.behind_ms.filter(|ms| *ms >= 1000) {
        figures.push(format!("at least {} behind", long_duration(behind_ms)));
    }
    if let Some(consumed) = progress.consumed_per_second {
        figures.push(format!("consuming {} records/s", format_rate(consumed)));
    }
    if let Some(produced) = progress.produced_per_second {
        figures.push(format!("producers write {} records/s", format_rate(produced)));
    }
    if !figures.is_empty() {
        lines.push(figures.join(", "));
    }

    if let Some(expires_at_ms) = total.expires_at_ms {
        let remaining_ms = expires_at_ms - now_ms;
        let when =
            if remaining_ms > 0 { format!("in {}", long_duration(remaining_ms)) } else { "now".to_owned() };
        lines.push(format!("its oldest unread record expires {when}"));
    }
    lines
}

pub(super) fn loss(group: &str, total: &TotalLag) -> Option<String> {
    let records = count_of(total.lost as usize, "record");
    let bound = if total.lost_upper_bound { "up to " } else { "" };
    (total.lost > 0)
        .then(|| format!("group '{group}' has lost {bound}{records}, deleted before it read them"))
}

pub(super) fn possible_loss(group: &str, total: &TotalLag) -> Option<String> {
    let offsets = count_of(total.possibly_lost as usize, "deleted offset");
    (total.possibly_lost > 0).then(|| {
        format!("group '{group}' had not reached {offsets}, which held either records or transaction markers")
    })
}

/// The rest of a sentence that begins with the name of a group whose lag is unknown.
pub(super) fn unknown_lag(total: &TotalLag) -> String {
    if total.unavailable > 0 {
        let partitions = count_of(total.unavailable, "partition");
        return format!("has an unknown lag: the end offset of {partitions} is unavailable");
    }
    format!(
        "has an unknown lag: it has not committed in {} with records",
        count_of(total.uncommitted, "partition")
    )
}

/// The rest of a sentence that begins with the group's name.
fn verdict(GroupLag { total, progress, .. }: &GroupLag) -> String {
    match &progress.status {
        Status::Unknown => unknown_lag(total),
        Status::NoOffsets => "has not committed an offset yet".into(),
        Status::Redrive => {
            "records the progress of redrives: its lag counts the dead letters from the first that was not redriven".into()
        }
        Status::LostRecords => "has nothing left to read, but has not read everything".into(),
        Status::PossiblyLost => "has nothing left to read, but may have lost records".into(),
        Status::CaughtUp => "has caught up".into(),
        Status::Paused => "lags only in paused partitions: the lag remains until the pause ends".into(),
        Status::NoMembers => "has no members: the lag remains until a consumer joins".into(),
        Status::KeepsRebalancing => {
            let period = long_duration(REBALANCE_PERIOD_MS);
            format!("keeps rebalancing, {} times within {period}: the console shows the causes", progress.rebalances)
        }
        Status::Rebalancing => "is rebalancing: its members continue once they have their new partitions".into(),
        Status::NoTrend => "is behind, with no clear trend".into(),
        Status::NotCommitting => {
            "is not committing offsets: its members may be stuck on a record, or commit rarely".into()
        }
        Status::CatchingUp => {
            let time = progress.catch_up_ms.map(|ms| format!(", in about {}", long_duration(ms)));
            format!("is catching up{}", time.unwrap_or_default())
        }
        Status::FallingBehind => {
            let rate = progress.growth_per_second.map(|rate| format!(" by {} records/s", format_rate(rate)));
            let advice = progress.advice.as_deref().unwrap_or_default();
            format!("is falling behind{}. {advice}", rate.unwrap_or_default())
        }
        Status::KeepingUp => "is keeping up".into(),
        Status::NotCatchingUp => "is behind, and not catching up".into(),
        Status::Other(name) => format!("has the status {name}"),
    }
}

/// Formats a rate, with decimals only if it is small.
fn format_rate(rate: f64) -> String {
    if rate == 0.0 || rate >= 10.0 { format!("{rate:.0}") } else { format!("{rate:.2}") }
}

/// Formats a duration, rounded down, in the largest unit of which there are at least two.
fn long_duration(ms: i64) -> String {
    let seconds = (ms / 1000).max(1) as usize;
    for (unit, length) in [("day", 86_400), ("hour", 3_600), ("minute", 60)] {
        if seconds >= 2 * length {
            return count_of(seconds / length, unit);
        }
    }
    count_of(seconds, "second")
}
