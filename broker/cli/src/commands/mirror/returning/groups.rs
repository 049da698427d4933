//! Decides which offsets each group gets at the mirror's source in a `mirror return`, and commits them.
//!
//! Records that are appended at the source may get other offsets than they have in this cluster (*here*), so a group's
//! offsets are *translated*. An offset that a consumer has committed here replaces the source's. One that the mirror has
//! only copied from the source is used only if the source has none any more. In a topic that is still mirrored, and for a
//! share group, offsets only move forward.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use alluvium_cli_terminal::notice::warn;
use alluvium_client::{Client, TopicPartition, failure::Failure};
use alluvium_config::mirror::Settings;
use alluvium_protocol::{ErrorCode, messages::list_groups::ListedGroup};

use super::{
    Job, concurrently,
    coordinator::{Group, Offset, Offsets},
    state::{self, Topic},
    transfer::Transfer,
};
use crate::commands::mirror::unhealthy;

/// What a return does with a group that has offsets in its topics.
pub(super) struct Move {
    pub(super) group: String,
    is_share: bool,
    /// The offsets to commit at the source, translated.
    pub(super) offsets: Offsets,
    /// The reason, if the group's offsets cannot return.
    left_out: Option<&'static str>,
}

impl Move {
    pub(super) fn warning(&self) -> Option<String> {
        Some(format!("the offsets of group '{}' do not return: {}", self.group, self.left_out?))
    }
}

const NO_SHARE_GROUPS: &str = "the source cannot set a share group's start offsets";

struct Planner<'a> {
    job: &'a Job<'a>,
    topics: HashMap<&'a str, &'a Topic>,
    /// These translate the offsets. Empty for the preview, which needs to know only whether an offset changes.
    transfers: HashMap<&'a TopicPartition, &'a Transfer<'a>>,
    /// The mirror's settings without `groups`, so that only `groups.exclude` filters. A group that was created here need
    /// not match `groups`.
    settings: Settings,
    at_source: BTreeMap<String, ListedGroup>,
}

/// Decides what each group gets, and adds the groups that cannot return to `refusals`.
///
/// `copied` has the partitions once all their records are at the source.
pub(super) async fn plan(
    job: &Job<'_>,
    topics: &[Topic],
    copied: Option<&[Transfer<'_>]>,
    refusals: &mut Vec<Failure>,
) -> Result<Vec<Move>, Failure> {
    // `Settings::parse` requires `bootstrap.servers`.
    let mut values = BTreeMap::new();
    for name in ["bootstrap.servers", "groups.exclude"] {
        if let Some(value) = job.settings.get(name) {
            values.insert(name.to_owned(), value.clone());
        }
    }

    let planner = Planner {
        job,
        topics: topics.iter().map(|topic| (&*topic.name, topic)).collect(),
        transfers: copied
            .unwrap_or_default()
            .iter()
            .map(|transfer| (&transfer.partition, transfer))
            .collect(),
        settings: Settings::parse(&values).map_err(|error| Failure::usage(&job.mirror.name, error.reason))?,
        at_source: list(&job.source).await?,
    };

    let here = list(&job.here).await?;
    let mut plans = Vec::new();
    for listed in here.values() {
        plans.push(planner.plan(listed));
    }

    let mut moves = Vec::new();
    for result in concurrently(plans).await {
        match result {
            Ok(planned) => moves.extend(planned),
            Err(refusal) => refusals.push(refusal),
        }
    }
    moves.sort_by(|left, right| left.group.cmp(&right.group));
    Ok(moves)
}

async fn list(client: &Client) -> Result<BTreeMap<String, ListedGroup>, Failure> {
    let (groups, mut failures) = client.groups().await?;
    match failures.pop() {
        Some(failure) => Err(failure),
        None => Ok(groups.into_iter().map(|(id, (_, listed))| (id, listed)).collect()),
    }
}

fn require_stopped(listed: &ListedGroup, place: &str) -> Result<(), Failure> {
    if ["Empty", "Dead"].iter().any(|state| listed.group_state.eq_ignore_ascii_case(state)) {
        return Ok(());
    }
    let id = &*listed.group_id;
    Err(unhealthy("GROUP_IS_RUNNING", id, format!("group '{id}' still has members {place}"))
        .hint("stop its consumers; one that was killed stays a member until its session times out"))
}

fn lacks_share_groups(failure: &Failure) -> bool {
    failure.name == "UNSUPPORTED_API"
        || matches!(failure.error_code(), Some(ErrorCode::UnsupportedVersion | ErrorCode::GroupIdNotFound))
}

impl Planner<'_> {
    /// `None` if the group has no offsets in the returning topics.
    async fn plan(&self, listed: &ListedGroup) -> Result<Option<Move>, Failure> {
        let id = &*listed.group_id;
        let is_share = &*listed.protocol_type == "share";
        let here = Group { client: &self.job.here, place: "here", id, is_share };
        let there = Group { client: &self.job.source, place: "at the source", ..here };
        let left_out =
            |reason| Move { group: id.to_owned(), is_share, offsets: Offsets::new(), left_out: Some(reason) };

        let is_excluded = !self.settings.groups.contains(id);
        let mut own = match here.offsets().await {
            Err(_) if is_excluded => return Ok(None),
            own => own?,
        };
        own.retain(|partition, _| self.topics.contains_key(&*partition.topic));
        if own.is_empty() {
            return Ok(None);
        }
        if is_excluded {
            return Ok(Some(left_out("it matches the mirror's groups.exclude")));
        }
        require_stopped(listed, here.place)?;

        let theirs = match there.offsets().await {
            Err(failure) if is_share && lacks_share_groups(&failure) => {
                return Ok(Some(left_out(NO_SHARE_GROUPS)));
            }
            theirs => theirs?,
        };
        let offsets = self.changes(here, own, &theirs).await?;
        if !offsets.is_empty() {
            there.check_permission().await?;
            if let Some(listed) = self.at_source.get(id) {
                require_stopped(listed, there.place)?;
            }
        }
        Ok(Some(Move { group: id.to_owned(), is_share, offsets, left_out: None }))
    }

    /// The translated offsets that must replace the source's.
    async fn changes(&self, group: Group<'_>, own: Offsets, theirs: &Offsets) -> Result<Offsets, Failure> {
        // The partitions in which the group's offset is still the mirror's copy.
        let mut copied_by_topic: HashMap<Arc<str>, Vec<i32>> = HashMap::new();
        let mut changes = Offsets::new();
        for (partition, Offset { offset, metadata }) in own {
            let topic = self.topics[&*partition.topic];
            let translated = match self.transfers.get(&partition) {
                Some(transfer) => transfer.translate(offset).await?,
                None => offset,
            };

            if let Some(current) = theirs.get(&partition) {
                // The start offset of a share group does not show who has moved it. A mirrored topic is never marked as
                // returned, so its groups may be running at the source again.
                let only_advances = group.is_share || topic.is_mirrored();
                if translated == current.offset || (only_advances && translated < current.offset) {
                    continue;
                }

                // An offset that the mirror has copied, and no consumer has replaced here, is older than the source's. Only
                // one within the mirrored records can be such a copy.
                if !group.is_share && (topic.is_mirrored() || offset <= topic.copy_end(partition.partition)) {
                    if !copied_by_topic.contains_key(&topic.name) {
                        let copied = state::copied_offsets(self.job.mirror, group.id, &topic.name).await?;
                        copied_by_topic.insert(Arc::clone(&topic.name), copied);
                    }
                    if copied_by_topic[&topic.name].contains(&partition.partition) {
                        continue;
                    }
                }
            }
            changes.insert(partition, Offset { offset: translated, metadata });
        }
        Ok(changes)
    }
}

/// Commits the planned offsets at the source.
pub(super) async fn commit(job: &Job<'_>, moves: &mut [Move]) -> Result<(), Vec<Failure>> {
    let mut commits = Vec::new();
    for planned in moves.iter_mut().filter(|planned| !planned.offsets.is_empty()) {
        commits.push(commit_one(job, planned));
    }
    let failures: Vec<_> = concurrently(commits).await.into_iter().filter_map(Result::err).collect();
    if failures.is_empty() { Ok(()) } else { Err(failures) }
}

async fn commit_one(job: &Job<'_>, planned: &mut Move) -> Result<(), Failure> {
    let group =
        Group { client: &job.source, place: "at the source", id: &planned.group, is_share: planned.is_share };
    match group.commit(&planned.offsets).await {
        Err(failure) if planned.is_share && lacks_share_groups(&failure) => {
            planned.offsets.clear();
            planned.left_out = Some(NO_SHARE_GROUPS);
            warn(planned.warning().unwrap_or_default());
            Ok(())
        }
        result => result,
    }
}
