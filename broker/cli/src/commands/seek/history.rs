//! `group seek --to-committed` and `--undo`: the offsets that a group had earlier.

use alluvium_api::groups::{EarlierOffset, EarlierOffsets};
use alluvium_cli_connection::{
    context::Context,
    http::{Api, Request, encoded},
};
use alluvium_cli_terminal::{
    notice::{note, warn},
    output::count_of,
};
use alluvium_client::{
    TopicPartition,
    failure::{Exit, Failure},
};
use alluvium_formats::{
    offset_spec::{Bound, SeekTarget},
    time::{Rfc3339, UTC_ASSUMED},
};
use alluvium_seek::Offsets;
use hyper::Method;

use super::selection::Selection;

/// The number of partitions that a warning names.
const MAX_NAMED: usize = 5;

#[derive(Clone, Copy)]
pub(super) enum Moment {
    /// Milliseconds since the epoch.
    At(i64),
    BeforeSeek,
}

impl Moment {
    /// Parses the value of `--to-committed`.
    pub(super) fn parse(text: &str, now_ms: i64) -> Result<Self, Failure> {
        let time = format!("@{}", text.strip_prefix('@').unwrap_or(text));
        let Ok((SeekTarget::Bound(Bound::Time(time_ms)), utc_assumed)) = SeekTarget::parse(&time, now_ms)
        else {
            return Err(Failure::usage(
                "--to-committed",
                format!("--to-committed {text}: this is not a time"),
            )
            .hint("@-40m or @2026-11-21T09:00Z"));
        };

        if utc_assumed {
            note(format!("--to-committed {text}: {UTC_ASSUMED}"));
        }
        Ok(Self::At(time_ms))
    }
}

/// Returns the selected offsets of that moment, and tells the user when they were recorded and what they leave out.
pub(super) async fn offsets(
    context: &Context,
    group: &str,
    moment: Moment,
    selection: &Selection,
) -> Result<Offsets, Failure> {
    let Some(api) = Api::over_kafka(context).await? else {
        let message = "the broker keeps no history of offsets";
        return Err(Failure::local(Exit::Failed, "UNSUPPORTED_VERSION", group, message)
            .hint("--to @TIME seeks by the records' timestamps"));
    };

    let request = Request::new(Method::GET, format!("groups/{}/history", encoded(group)));
    let request = match moment {
        Moment::At(time_ms) => request.with("at", Some(Rfc3339(time_ms))),
        Moment::BeforeSeek => request.with("before", Some("seek")),
    };
    let earlier: EarlierOffsets = api.call_for(group, request).await?;

    let time = Rfc3339(earlier.time_ms);
    match moment {
        Moment::At(asked_ms) => note(format!(
            "using the offsets that were recorded at {time}, the last before {}",
            Rfc3339(asked_ms)
        )),
        Moment::BeforeSeek => note(format!(
            "using the offsets from before the seek at {time}; a reset by a tool that joins the group counts as no seek"
        )),
    }

    let left_out = selected(&earlier.without_offset, selection);
    if let Some(TopicPartition { topic, partition }) = left_out.keys().next() {
        warn_of_left_out(&left_out);
        if let Moment::At(_) = moment {
            note(format!(
                "to replay what was written there since: alluvium group seek {group} --topics {topic}:{partition} --to @{time} --back-only --live"
            ));
        }
    }

    let offsets = selected(&earlier.offsets, selection);
    if offsets.is_empty() {
        let message = match moment {
            Moment::At(_) => {
                format!("nothing was moved: group '{group}' had no offset in these partitions then")
            }
            Moment::BeforeSeek => {
                format!(
                    "nothing was moved: that seek replaced no offset of group '{group}' in these partitions"
                )
            }
        };
        return Err(Failure::local(Exit::NotFound, "NOTHING_COMMITTED", group, message));
    }
    Ok(offsets)
}

/// The selected offsets by partition, with -1 where there was none.
fn selected(earlier: &[EarlierOffset], selection: &Selection) -> Offsets {
    let mut offsets = Offsets::new();
    for EarlierOffset { topic, partition, offset } in earlier {
        let partition = TopicPartition { topic: topic.as_str().into(), partition: *partition };
        if selection.contains(&partition) {
            offsets.insert(partition, offset.unwrap_or(-1));
        }
    }
    offsets
}

fn warn_of_left_out(left_out: &Offsets) {
    let named: Vec<String> = left_out.keys().take(MAX_NAMED).map(TopicPartition::to_string).collect();
    let more = if left_out.len() > MAX_NAMED { ", .." } else { "" };
    let partitions = count_of(left_out.len(), "partition");
    warn(format!(
        "not moving {partitions} in which the group had no offset then: {}{more}",
        named.join(", ")
    ));
}
