//! `alluvium topic`: dispatches the subcommands, each of which has a module.
//!
//! Several of them share `named` (topic patterns), `position` (offsets and times), `freed` (freed disk space), `undo` (what
//! can be undeleted from the bucket) and `purge` (erasing it there).

mod add_partitions;
mod config;
mod copy;
mod create;
mod delete;
mod describe;
mod erase;
mod freed;
mod list;
mod named;
mod offsets;
pub(crate) mod position;
mod purge;
mod replication;
mod trim;
mod undelete;
pub(crate) mod undo;

use alluvium_cli_connection::context::Context;
use alluvium_cli_terminal::{error::CommandError, output::Column};
use alluvium_client::failure::Exit;
use clap::Subcommand;

pub(crate) use self::{
    config::parse_changes,
    named::{matches_pattern, resolve_topics},
};

/// The size in the bucket. The other sizes are those of the replicas' disks.
const REMOTE_BYTES: Column = Column::right("REMOTE-BYTES", "remote_bytes").optional();

#[derive(Subcommand)]
pub(crate) enum TopicCommand {
    /// List topics
    #[command(visible_alias = "ls")]
    List(list::ListArgs),
    /// Create topics
    Create(create::CreateArgs),
    /// Show the partitions of topics, or their settings
    Describe(describe::DescribeArgs),
    /// Show and change settings of topics
    #[command(subcommand)]
    Config(config::ConfigCommand),
    /// Add partitions to topics; this cannot be undone, and keys may then map to different partitions
    AddPartitions(add_partitions::AddPartitionsArgs),
    /// Change the replication factor of topics
    SetReplication(replication::ReplicationArgs),
    /// Copy records to another topic; repeating the command continues an interrupted copy
    Copy(copy::CopyArgs),
    /// Delete the oldest records of topics
    Trim(trim::TrimArgs),
    /// Erase the records with given keys or contents from all files and the bucket; this cannot be undone
    Erase(erase::EraseArgs),
    /// Delete topics and all their records
    #[command(visible_alias = "rm")]
    Delete(delete::DeleteArgs),
    /// Bring a deleted topic back from the bucket, or the records that a trim or a lowered retention removed
    Undelete(undelete::UndeleteArgs),
    /// Show the start and end offsets of each partition
    Offsets(offsets::OffsetsArgs),
}

impl TopicCommand {
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Self::List(_) => "topic list",
            Self::Create(_) => "topic create",
            Self::Describe(_) => "topic describe",
            Self::Config(command) => command.name(),
            Self::AddPartitions(_) => "topic add-partitions",
            Self::SetReplication(_) => "topic set-replication",
            Self::Copy(_) => "topic copy",
            Self::Trim(_) => "topic trim",
            Self::Erase(_) => "topic erase",
            Self::Delete(_) => "topic delete",
            Self::Undelete(_) => "topic undelete",
            Self::Offsets(_) => "topic offsets",
        }
    }
}

pub(crate) async fn run(context: &Context, command: TopicCommand) -> Result<Exit, CommandError> {
    match command {
        TopicCommand::List(arguments) => list::run(context, &arguments).await,
        TopicCommand::Create(arguments) => create::run(context, &arguments).await,
        TopicCommand::Describe(arguments) => describe::run(context, &arguments).await,
        TopicCommand::Config(command) => config::run(context, &command).await,
        TopicCommand::AddPartitions(arguments) => add_partitions::run(context, &arguments).await,
        TopicCommand::SetReplication(arguments) => replication::run(context, &arguments).await,
        TopicCommand::Copy(arguments) => copy::run(context, &arguments).await,
        TopicCommand::Trim(arguments) => trim::run(context, &arguments).await,
        TopicCommand::Erase(arguments) => erase::run(context, &arguments).await,
        TopicCommand::Delete(arguments) => delete::run(context, &arguments).await,
        TopicCommand::Undelete(arguments) => undelete::run(context, &arguments).await,
        TopicCommand::Offsets(arguments) => offsets::run(context, &arguments).await,
    }
}
