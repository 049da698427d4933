//! Positions in a partition's log: those that an option names, and the start and end offsets that bound them.

use std::collections::BTreeMap;

use alluvium_cli_terminal::{notice::note, output::Report};
use alluvium_client::{Client, TopicPartition, failure::Failure};
use alluvium_formats::{
    offset_spec::{Bound, OffsetSpec, time_of_day_hint, timestamp_hint},
    time::UTC_ASSUMED,
};

/// The log start offset and the end offset of each partition.
pub(crate) type Watermarks = BTreeMap<TopicPartition, (i64, i64)>;

/// Parses an option's value as a single log position. A range is rejected.
pub(super) fn parse_position(option: &str, text: &str, now_ms: i64) -> Result<Bound, Failure> {
    let invalid = |reason: &str| Failure::usage(option, format!("{option} {text}: {reason}"));

    let (spec, utc_assumed) = OffsetSpec::parse(text, now_ms).map_err(|reason| invalid(&reason))?;
    if spec.to.is_some() {
        return Err(invalid(&format!("expected a single position, not a range{}", time_of_day_hint(text))));
    }

    if utc_assumed {
        note(format!("{option} {text}: {UTC_ASSUMED}"));
    }
    Ok(spec.from)
}

/// Rejects an offset beyond the end of every partition, since the user probably meant a timestamp or another topic.
pub(crate) fn check_reached(option: &str, position: Bound, watermarks: &Watermarks) -> Result<(), Failure> {
    let Bound::Offset(offset) = position else { return Ok(()) };
    if watermarks.is_empty() || watermarks.values().any(|(_, end)| offset <= *end) {
        return Ok(());
    }

    let message = format!("{option} {offset} is an offset, and no partition has reached it");
    let meant = timestamp_hint(offset).unwrap_or_else(|| "end".to_owned());
    Err(Failure::usage(option, message).hint(format!("{option} {meant}")))
}

/// Fetches the watermarks of `partitions`. A partition that fails is left out, and added to `report`.
pub(super) async fn watermarks_or_report(
    client: &Client,
    partitions: &[TopicPartition],
    report: &mut Report,
) -> Result<Watermarks, Failure> {
    let mut watermarks = Watermarks::new();
    for (partition, response) in client.each_watermarks(partitions).await? {
        match response {
            Ok(offsets) => {
                watermarks.insert(partition, offsets);
            }
            Err(failure) => report.fail(failure),
        }
    }
    Ok(watermarks)
}
