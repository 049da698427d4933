//! Works out the offsets to which a seek moves a group.

use alluvium_cli_terminal::notice::warn;
use alluvium_client::{
    Client,
    failure::{Exit, Failure},
};
use alluvium_formats::offset_spec::{Bound, SeekTarget, timestamp_hint};
use consumer_groups::pause::Scope;

use super::{Offsets, SeekArgs, live, selection::Selection};
use crate::commands::{
    group::{
        known,
        uncommitted::{Place, Uncommitted, UncommittedArgs},
    },
    topic::resolve_topics,
};

/// The source of the new offsets: `--to`, `--to-group`, or a list from a file or from the group's history.
pub(super) enum Destination<'a> {
    Place(SeekTarget),
    Group(&'a str),
    Offsets(Offsets),
}

/// A `Destination` after another group's offsets have been fetched, and listed offsets clamped to the logs.
enum Target {
    Place(SeekTarget),
    Offsets(Offsets),
}

/// The offsets that a group has, and those to which it would go.
pub(super) struct Plan {
    pub(super) committed: Offsets,
    pub(super) new: Offsets,
}

/// Works out where a seek goes from the offsets that the group has at the moment.
pub(super) struct Planner<'a> {
    client: &'a Client,
    arguments: &'a SeekArgs,
    target: Target,
    selection: Selection,
}

impl<'a> Planner<'a> {
    pub(super) async fn new(
        client: &'a Client,
        arguments: &'a SeekArgs,
        destination: Destination<'_>,
        selection: Selection,
    ) -> Result<Self, Failure> {
        let target = match destination {
            Destination::Place(place) => Target::Place(place),
            Destination::Group(other) => {
                let offsets = known(client, other).await?.committed;
                Target::Offsets(clamped(client, offsets).await?)
            }
            Destination::Offsets(offsets) => Target::Offsets(clamped(client, offsets).await?),
        };
        Ok(Self { client, arguments, target, selection })
    }

    pub(super) async fn plan(&self) -> Result<Plan, Failure> {
        let group = self.arguments.group.as_str();
        let committed = self.client.committed(group).await?;
        let mut new = match &self.target {
            Target::Offsets(offsets) => offsets.clone(),
            Target::Place(place) => {
                offsets_at(self.client, *place, &committed, &self.selection.patterns()).await?
            }
        };
        self.selection.apply(&mut new)?;

        if self.arguments.back_only {
            new.retain(|partition, _| committed.contains_key(partition));
            for (partition, offset) in &mut new {
                *offset = committed[partition].min(*offset);
            }
        }

        if new.is_empty() {
            let message = format!("group '{group}' has no committed offsets to move");
            return Err(Failure::local(Exit::NotFound, "NOTHING_COMMITTED", group, message)
                .hint("specify topics: --topics TOPIC,.."));
        }
        Ok(Plan { committed, new })
    }

    /// For `--live`: warns of what happens in the partitions without a committed offset, also in those that do not move.
    /// `--uncommitted` gives the `place` at which the members continue there.
    pub(super) async fn check_uncommitted(&self, plan: &Plan) -> Result<(), Failure> {
        let SeekArgs { group, uncommitted: UncommittedArgs { place }, consent, .. } = self.arguments;
        if place.is_none() && !consent.is_dry_run() {
            // The broker waits a moment for the missing commits, and rejects the pause if they do not come.
            return Ok(());
        }

        let uncommitted = Uncommitted::find(self.client, group).await?;
        let is_distance = matches!(self.target, Target::Place(SeekTarget::Shift(_)));
        if is_distance
            && *place == Some(Place::End)
            && let Some(partition) = plan.new.keys().find(|partition| uncommitted.contains(partition))
        {
            let message = format!("group '{group}' has no committed offset in {partition} to count from");
            return Err(Failure::usage("--to", message).hint("name the offset, as in --to 42"));
        }
        uncommitted.warn(group, *place);
        Ok(())
    }

    /// What a live seek must pause.
    pub(super) async fn scopes(&self, plan: &Plan) -> Result<Vec<Scope>, Failure> {
        if matches!(self.target, Target::Place(_)) && self.selection.is_everything() {
            return Ok(vec![Scope::All]);
        }
        live::scopes_of(self.client, &plan.new).await
    }
}

/// Clamps each offset to its partition's range, with a warning.
///
/// Fails if a partition does not exist.
async fn clamped(client: &Client, mut offsets: Offsets) -> Result<Offsets, Failure> {
    let partitions: Vec<_> = offsets.keys().cloned().collect();
    for (partition, (start, end)) in client.watermarks(&partitions).await? {
        let Some(offset) = offsets.get_mut(&partition) else { continue };

        let clamped = (*offset).clamp(start, end);
        if clamped != *offset {
            warn(format!("{partition} has the offsets {start} to {end}, so {offset} becomes {clamped}"));
        }
        *offset = clamped;
    }
    Ok(offsets)
}

/// Resolves `target` in each partition of `topics`, or in each partition with a committed offset if `topics` is empty.
async fn offsets_at(
    client: &Client,
    target: SeekTarget,
    committed: &Offsets,
    topics: &[String],
) -> Result<Offsets, Failure> {
    let partitions = if topics.is_empty() {
        committed.keys().cloned().collect()
    } else {
        let (names, missing) = resolve_topics(client, topics).await?;
        if let Some(failure) = missing.into_iter().next() {
            return Err(failure);
        }
        client.partitions(&names).await?
    };
    let watermarks = client.watermarks(&partitions).await?;

    let mut offsets = Offsets::new();
    match target {
        SeekTarget::Shift(distance) => {
            for (partition, (start, end)) in watermarks {
                let from = committed.get(&partition).copied().unwrap_or(start);
                offsets.insert(partition, from.saturating_add(distance).clamp(start, end));
            }
        }
        SeekTarget::Bound(Bound::Offset(offset)) => {
            // A timestamp without its `@` would skip every record.
            if watermarks.values().all(|(_, end)| offset > *end)
                && let Some(time) = timestamp_hint(offset)
            {
                let message = format!("--to {offset} is an offset, and no partition has reached it");
                return Err(Failure::usage("--to", message).hint(format!("--to {time}")));
            }

            for (partition, (start, end)) in watermarks {
                offsets.insert(partition, offset.clamp(start, end));
            }
        }
        SeekTarget::Bound(bound) => return client.resolve(bound, &watermarks).await,
    }
    Ok(offsets)
}
