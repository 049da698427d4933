//! `alluvium group`: implements `list` and `describe`, and dispatches the other subcommands.

pub(crate) mod config;
mod delete;
mod delete_offsets;
mod export;
mod insight;
mod lag;
pub(crate) mod pause;
mod pause_status;
mod progress;
mod trend;
pub(crate) mod uncommitted;

use std::collections::{BTreeMap, BTreeSet};

use alluvium_client::{
    Client, TopicPartition,
    connection::kafka_failure,
    failure::{Exit, Failure},
    group_member::{decode_assignment, encode_assignment},
};
use alluvium_protocol::{
    ErrorCode, Str,
    messages::{
        consumer_group_describe::ConsumerGroupDescribeRequest,
        describe_groups::{DescribeGroupsRequest, DescribedGroup, DescribedGroupMember},
    },
};
use clap::{Args, Subcommand};
use serde_json::{Value, json};

pub(crate) use self::config::settings_of;
use self::{
    insight::Insight,
    pause_status::PAUSED,
    progress::{Facts, Progress},
};
use crate::{
    Context,
    commands::seek,
    interruptible,
    terminal::{
        error::CommandError,
        notice::note,
        output::{Column, Report, Terminal},
    },
};

#[derive(Subcommand)]
pub(crate) enum GroupCommand {
    /// List groups
    #[command(visible_alias = "ls")]
    List,
    /// Show members, assignments and lag of groups, and whether they are catching up
    Describe(DescribeArgs),
    /// Show the lag of all groups, or the per-partition lag of the given groups
    Lag(lag::LagArgs),
    /// Take partitions away from a group's consumers, without stopping them
    Pause(pause::PauseArgs),
    /// Give paused partitions back to a group's consumers
    Resume(pause::ResumeArgs),
    /// Move the committed offsets of a group, to replay or skip records
    #[command(visible_aliases = ["reset", "reset-offsets"])]
    Seek(seek::SeekArgs),
    /// Show or change the settings of a group or a queue
    Config(config::ConfigArgs),
    /// Print a group's committed offsets in the format that `group seek --to-file` reads
    Export(export::ExportArgs),
    /// Delete groups and their committed offsets
    #[command(visible_alias = "rm")]
    Delete(delete::DeleteArgs),
    /// Delete a group's committed offsets for topics that it no longer consumes
    DeleteOffsets(delete_offsets::DeleteOffsetsArgs),
}

impl GroupCommand {
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Self::List => "group list",
            Self::Describe(_) => "group describe",
            Self::Lag(_) => "group lag",
            Self::Pause(_) => "group pause",
            Self::Resume(_) => "group resume",
            Self::Seek(_) => "group seek",
            Self::Config(_) => "group config",
            Self::Export(_) => "group export",
            Self::Delete(_) => "group delete",
            Self::DeleteOffsets(_) => "group delete-offsets",
        }
    }
}

#[derive(Args)]
pub(crate) struct DescribeArgs {
    /// Groups
    #[arg(required = true, value_name = "GROUP")]
    groups: Vec<String>,
}

pub(crate) async fn run(context: &Context, command: GroupCommand) -> Result<Exit, CommandError> {
    match command {
        GroupCommand::List => interruptible(list(context)).await,
        GroupCommand::Describe(arguments) => interruptible(describe(context, &arguments)).await,
        GroupCommand::Lag(arguments) => lag::run(context, &arguments).await,
        GroupCommand::Pause(arguments) => interruptible(pause::pause(context, &arguments)).await,
        GroupCommand::Resume(arguments) => interruptible(pause::resume(context, &arguments)).await,
        GroupCommand::Seek(arguments) => seek::run(context, &arguments).await,
        GroupCommand::Config(arguments) => {
            interruptible(config::run(context, "group config", arguments)).await
        }
        GroupCommand::Export(arguments) => interruptible(export::run(context, &arguments)).await,
        GroupCommand::Delete(arguments) => interruptible(delete::run(context, &arguments)).await,
        GroupCommand::DeleteOffsets(arguments) => {
            interruptible(delete_offsets::run(context, &arguments)).await
        }
    }
}

async fn list(context: &Context) -> Result<Exit, CommandError> {
    let client = Client::connect(&context.settings).await?;
    let mut report = Report::new(
        "group list",
        &[
            Column::left("GROUP", "group"),
            Column::left("STATE", "state"),
            Column::left("PROTOCOL-TYPE", "protocol_type").wide(),
            Column::right("COORDINATOR", "coordinator").wide(),
            PAUSED,
        ],
    );
    let (groups, failures) = client.groups().await?;
    for failure in failures {
        report.fail(failure);
    }

    let names: Vec<String> = groups.keys().cloned().collect();
    let paused = Insight::connect(context).await.pauses(&names).await;
    for (id, (coordinator, group)) in groups {
        report.row(json!({
            "group": id,
            "state": &*group.group_state,
            "protocol_type": &*group.protocol_type,
            "coordinator": coordinator,
            "pause": paused.get(&id).map(|status| status.of_group(&context.terminal)),
        }));
    }
    report.print(&context.terminal)
}

/// The description and committed offsets of an existing group.
pub(crate) struct GroupDetails {
    described: DescribedGroup,
    pub(crate) committed: BTreeMap<TopicPartition, i64>,
}

impl GroupDetails {
    /// The partitions that are assigned to a member or have a committed offset.
    fn partitions(&self) -> BTreeSet<TopicPartition> {
        let members = self.described.members.iter();
        let assigned = members.flat_map(|member| decode_assignment(&member.member_assignment));
        assigned.chain(self.committed.keys().cloned()).collect()
    }
}

/// Fetches a group's description and committed offsets from its coordinator.
///
/// Fails with GROUP_ID_NOT_FOUND if the group does not exist.
pub(crate) async fn known(client: &Client, group: &str) -> Result<GroupDetails, Failure> {
    let (described, committed) = (described(client, group).await?, client.committed(group).await?);
    if &*described.group_state == "Dead" && committed.is_empty() {
        let missing =
            kafka_failure(ErrorCode::GroupIdNotFound.number(), group, &format!("group '{group}'"), None);
        let is_share_group =
            client.share_group_offsets(group, false).await.is_ok_and(|queues| !queues.is_empty());
        if is_share_group {
            return Err(missing
                .with_message(format!("'{group}' is a share group"))
                .hint(format!("alluvium queue describe {group}")));
        }
        return Err(missing);
    }
    Ok(GroupDetails { described, committed })
}

/// Describes a classic or consumer-protocol (KIP-848) group. The state is `Dead` if the group does not exist.
pub(crate) async fn described(client: &Client, group: &str) -> Result<DescribedGroup, Failure> {
    let unless_missing =
        |code: Option<i16>| code.filter(|code| *code != ErrorCode::GroupIdNotFound.number()).unwrap_or(0);
    let request = DescribeGroupsRequest { groups: vec![Str::from(group)], ..Default::default() };
    let mut response = client
        .request_coordinator(group, &request, |it| unless_missing(it.groups.first().map(|it| it.error_code)))
        .await?;
    let classic = response.groups.pop().unwrap_or_default();
    if classic.error_code != ErrorCode::GroupIdNotFound.number() {
        return Ok(classic);
    }
    let request = ConsumerGroupDescribeRequest { group_ids: request.groups, ..Default::default() };
    let response = client
        .request_coordinator(group, &request, |it| it.groups.first().map_or(0, |it| it.error_code))
        .await;
    let Some(newer) = response.ok().and_then(|mut it| it.groups.pop()) else { return Ok(classic) };
    let members = newer.members.into_iter().map(|it| {
        let owned = it.assignment.topic_partitions.iter().flat_map(|it| {
            it.partitions
                .iter()
                .map(|index| TopicPartition { topic: (*it.topic_name).into(), partition: *index })
        });
        let member_assignment = encode_assignment(&owned.collect::<Vec<_>>());
        DescribedGroupMember {
            member_id: it.member_id,
            client_id: it.client_id,
            client_host: it.client_host,
            member_assignment,
            ..Default::default()
        }
    });
    Ok(DescribedGroup {
        group_state: newer.group_state,
        protocol_data: newer.assignor_name,
        members: members.collect(),
        ..classic
    })
}

async fn describe(context: &Context, arguments: &DescribeArgs) -> Result<Exit, CommandError> {
    let client = Client::connect(&context.settings).await?;
    let mut report = Report::new(
        "group describe",
        &[
            Column::left("GROUP", "group"),
            Column::left("STATE", "state"),
            Column::left("TOPIC", "topic"),
            Column::right("PARTITION", "partition"),
            Column::right("COMMITTED", "committed"),
            Column::right("LOG-END", "log_end"),
            Column::right("LAG", "lag"),
            Column::left("CLIENT-ID", "client_id"),
            Column::left("HOST", "host"),
            Column::left("MEMBER", "member").wide(),
            Column::left("ASSIGNOR", "assignor").wide(),
            PAUSED,
        ],
    );
    let insight = Insight::connect(context).await;
    let paused = insight.pauses(&arguments.groups).await;

    let mut notes = Vec::new();
    for group in &arguments.groups {
        let known = match known(&client, group).await {
            Ok(known) => known,
            Err(failure) if failure.code.is_some() => {
                report.fail(failure);
                continue;
            }
            Err(failure) => return Err(failure.into()),
        };

        let mut owners = BTreeMap::new();
        for member in &known.described.members {
            for partition in decode_assignment(&member.member_assignment) {
                owners.insert(partition, member);
            }
        }
        let lags = lag::lags(&client, &known, &mut report).await?;
        let facts = Facts { group: &known.described, lags: &lags, owners: &owners, pause: paused.get(group) };
        let progress = Progress::of(&facts, &insight, context.clock.now_ms()).await;

        for mut row in describe_rows(&facts, &context.terminal) {
            if let Some(progress) = &progress {
                row["progress"] = progress.to_json();
            }
            report.row(row);
        }

        if let Some(pause) = facts.pause {
            notes.push(pause.explain(group));
        }
        if let Some(progress) = &progress {
            notes.extend(progress.explain(group));
        }
    }

    let exit = report.print(&context.terminal)?;
    if context.terminal.is_table() {
        for line in notes {
            note(line);
        }
    }
    Ok(exit)
}

fn describe_rows(facts: &Facts<'_>, terminal: &Terminal) -> Vec<Value> {
    let mut rows = Vec::new();
    for (partition, lag) in facts.lags {
        let mut row = describe_row(facts.group, Some((partition, lag)), facts.owners.get(partition).copied());
        if let Some(pause) = facts.pause {
            row["pause"] = pause.of_partition(partition, terminal);
        }
        rows.push(row);
    }

    let busy: BTreeSet<&str> = facts.owners.values().map(|owner| &*owner.member_id).collect();
    for member in &facts.group.members {
        if !busy.contains(&*member.member_id) {
            rows.push(describe_row(facts.group, None, Some(member)));
        }
    }

    if rows.is_empty() {
        let mut row = describe_row(facts.group, None, None);
        if let Some(pause) = facts.pause {
            row["pause"] = pause.of_group(terminal);
        }
        rows.push(row);
    }
    rows
}

/// Builds one row of `group describe`. A row shows a partition and the member that owns it, a member without
/// partitions, or a group with no partitions or members.
fn describe_row(
    group: &DescribedGroup,
    partition: Option<(&TopicPartition, &lag::Lag)>,
    owner: Option<&DescribedGroupMember>,
) -> Value {
    let (partition, lag) = partition.unzip();
    json!({
        "group": &*group.group_id,
        "state": &*group.group_state,
        "topic": partition.map(|partition| &*partition.topic),
        "partition": partition.map(|partition| partition.partition),
        "committed": lag.map(|lag| lag.committed),
        "log_end": lag.and_then(|lag| lag.log_end),
        "lag": lag.and_then(|lag| lag.lag),
        "client_id": owner.map(|member| &*member.client_id),
        "host": owner.map(|member| member.client_host.trim_start_matches('/')),
        "member": owner.map(|member| &*member.member_id),
        "assignor": &*group.protocol_data,
    })
}
