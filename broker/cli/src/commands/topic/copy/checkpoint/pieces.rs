//! Stores a checkpoint on the target's partitions alone: as one JSON text, cut into pieces that fit into offset metadata.
//!
//! The pieces fill the partitions of the copy's group, and then those of further groups, `NAME.1` and so on. The first
//! piece begins with the number of pieces and the number of partitions that a group has room for.

use std::collections::BTreeMap;

use alluvium_client::failure::Failure;

use super::{Checkpoint, Entries, Job, damaged, fetch_group};

/// Below the default of `offset.metadata.max.bytes`, with room for the two numbers.
const PIECE_BYTES: usize = 4000;

fn group_name(job: &Job<'_>, number: usize) -> String {
    if number == 0 { job.name.clone() } else { format!("{}.{number}", job.name) }
}

/// The entries of each group.
pub(super) fn split(job: &Job<'_>, checkpoint: &Checkpoint) -> BTreeMap<String, Entries> {
    let target = &job.topics.target;
    let text = serde_json::to_vec(checkpoint).expect("a checkpoint's maps have numbers as keys");
    // The text is ASCII.
    let mut pieces: Vec<String> =
        text.chunks(PIECE_BYTES).map(|piece| String::from_utf8_lossy(piece).into()).collect();
    let room = target.partition_count.unsigned_abs().max(1) as usize;
    pieces[0] = format!("{} {room} {}", pieces.len(), pieces[0]);

    let mut groups = BTreeMap::new();
    for (number, pieces) in pieces.chunks(room).enumerate() {
        let entries =
            (0..).zip(pieces).map(|(partition, piece)| (target.partition(partition), piece.clone()));
        groups.insert(group_name(job, number), entries.collect());
    }
    groups
}

/// `first_group` has the metadata of the copy's group.
pub(super) async fn join(
    job: &Job<'_>,
    first_group: Vec<(i32, String)>,
    require_stable: bool,
) -> Result<Checkpoint, Failure> {
    let mut group: BTreeMap<i32, String> = first_group.into_iter().collect();
    let (count, room, first) =
        group.get(&0).and_then(|piece| split_numbers(piece)).ok_or_else(|| damaged(job))?;

    let mut text = first.to_owned();
    for number in 1..count {
        if number % room == 0 {
            group = fetch_group(job, &group_name(job, number / room), require_stable)
                .await?
                .into_iter()
                .collect();
        }
        let piece = i32::try_from(number % room).ok().and_then(|partition| group.get(&partition));
        text.push_str(piece.ok_or_else(|| damaged(job))?);
    }
    serde_json::from_str(&text).map_err(|_| damaged(job))
}

fn split_numbers(piece: &str) -> Option<(usize, usize, &str)> {
    let (count, rest) = piece.split_once(' ')?;
    let (room, rest) = rest.split_once(' ')?;
    Some((count.parse().ok()?, room.parse().ok().filter(|room| *room > 0)?, rest))
}
