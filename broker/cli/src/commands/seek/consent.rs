//! Shows what a seek would do, and asks whether to go ahead.

use alluvium_api::seeks::NextRecord;
use alluvium_cli_connection::context::Context;
use alluvium_cli_terminal::{
    confirmation::Consent,
    notice::{note, warn},
};
use alluvium_client::failure::Failure;
use alluvium_formats::time::Rfc3339;
use alluvium_seek::{Plan, Request, Target};

use crate::commands::preview;

/// Returns whether to go ahead. An undo always needs consent, and another seek only on a terminal and if it skips records.
pub(crate) async fn accept(
    context: &Context,
    consent: &Consent,
    group: &str,
    request: &Request,
    plan: &Plan,
) -> Result<bool, Failure> {
    if let Some(time_ms) = request.time_ms() {
        note(format!("seeking to the first records at or after {}", Rfc3339(time_ms)));
    }
    for warning in &plan.warnings {
        warn(warning);
    }

    if matches!(request.target, Target::Undo(_)) {
        let effects = plan.effects();
        if effects.is_empty() {
            return Ok(!consent.is_dry_run());
        }
        warn(format!("group '{group}': the undo {}.", plan.outcome().unwrap_or_default()));
        return consent.allows("Undo the seek in", effects, "partition").await;
    }

    let is_skip = request.records_to_skip().is_some();
    if is_skip {
        show_next_records(plan);
    }

    // The broker measures the offsets that are passed. A skip has counted its records itself.
    let forward = plan.forward();
    let counted = || vec![format!("group '{group}': {}.", plan.outcome().unwrap_or_default())];
    let mut losses = if forward.is_empty() {
        Vec::new()
    } else if is_skip {
        counted()
    } else {
        preview::losses(context, &preview::seeks(group, &forward)).await.unwrap_or_else(counted)
    };
    losses.extend(plan.unknown_effect(group));

    let question = match forward.len() {
        0 | 1 => "Skip them?".to_owned(),
        partitions => format!("Skip records in {partitions} partitions? --partitions would select some."),
    };
    consent.accepts_loss(&losses, &question).await
}

fn show_next_records(plan: &Plan) {
    for jump in &plan.jumps {
        let partition = format!("{}-{}", jump.topic, jump.partition);
        let Some(NextRecord { offset, timestamp_ms, key, value }) = &jump.next else {
            note(format!("{partition} has no record to skip"));
            continue;
        };

        let time = timestamp_ms.map(|time_ms| format!(", time {}", Rfc3339(time_ms))).unwrap_or_default();
        let key = key.as_deref().unwrap_or("null");
        let value = value.as_deref().unwrap_or("null");
        note(format!("the next record of {partition} has offset {offset}{time}, key {key}, value {value}"));
    }
}
