//! `alluvium mirror`: copies topics and group offsets from another cluster. `deploy/manual/operate/mirrors.md` is the manual.
//!
//! The brokers do the work, so an interrupted command stops only its own waiting. The exception is `mirror return`, which
//! copies records back to the source itself.

mod create;
mod endpoints;
mod late_writes;
mod recopy;
mod returning;
mod reverse;
mod settings;
mod status;
mod switch;
mod tails;
mod verify;
mod wait;
mod waiting_notes;

use std::{path::PathBuf, time::Duration};

use alluvium_cli_connection::{context::Context, http::UrlArgs};
use alluvium_cli_terminal::{
    confirmation::Consent,
    error::CommandError,
    output::{Column, Report},
};
use alluvium_client::failure::{Exit, Failure};
use clap::{Args, Subcommand};
use hyper::Method;
use serde_json::json;

use self::endpoints::Mirror;
use crate::commands::produce::positive_duration;

/// Copy topics and group offsets from Kafka or another Alluvium, at the same offsets
#[derive(Subcommand)]
pub(crate) enum MirrorCommand {
    /// Start to copy a cluster, and list its topics and what will not work
    Create(create::CreateArgs),
    /// Show each topic's state and lag; exits with 6 if something is not being copied
    Status {
        /// The mirror [default: all]
        name: Option<String>,
        #[command(flatten)]
        urls: UrlArgs,
    },
    /// Compare the records of both clusters; exits with 6 if they differ
    Verify(Selection),
    /// Wait until the copy is current, or until groups have stopped at the source and have the same offsets here
    Wait(wait::WaitArgs),
    /// Replace the offsets that groups have committed here with the source's, and copy them again
    Recopy(recopy::RecopyArgs),
    /// Wait until nothing is missing, then stop copying and make the topics writable
    Promote {
        #[command(flatten)]
        selection: Selection,
        /// Return to mirroring if something is still missing after this time
        #[arg(long, value_name = "DURATION", default_value = "60s", value_parser = positive_duration)]
        wait: Duration,
        /// Change nothing, and list all that the promotion would wait for; exits with 6 if there is anything
        #[arg(long)]
        dry_run: bool,
    },
    /// Make the topics writable without the source, after a preview of what is lost
    Failover {
        #[command(flatten)]
        selection: Selection,
        #[command(flatten)]
        consent: Consent,
    },
    /// Block writes here, and append the new records and the group offsets to the source, after a preview
    Return(returning::ReturnArgs),
    /// Follow the cluster that took over from this one: keep the records that both have, and copy what is new
    Reverse(reverse::ReverseArgs),
    /// Show or change a mirror's settings
    Set {
        #[command(flatten)]
        target: Target,
        /// New values
        #[arg(value_name = "KEY=VALUE")]
        pairs: Vec<String>,
        /// Restore a setting's default
        #[arg(long, value_name = "KEY")]
        unset: Vec<String>,
        /// Take the TLS and SASL settings from this Java or librdkafka client.properties
        #[arg(long, value_name = "PROPERTIES")]
        source_config: Option<PathBuf>,
    },
    /// Send no more requests to the source
    Pause(Target),
    /// Continue to copy after a pause
    Resume(Target),
    /// Delete a mirror whose topics are all stopped; the topics stay. Asks if the source has late writes
    Delete {
        #[command(flatten)]
        target: Target,
        #[command(flatten)]
        consent: Consent,
    },
}

#[derive(Args)]
pub(crate) struct Target {
    /// The mirror
    name: String,
    #[command(flatten)]
    urls: UrlArgs,
}

#[derive(Args)]
pub(crate) struct Selection {
    #[command(flatten)]
    target: Target,
    /// Topics [default: all of the mirror]
    #[arg(value_name = "TOPIC")]
    topics: Vec<String>,
}

impl MirrorCommand {
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Self::Create(_) => "mirror create",
            Self::Status { .. } => "mirror status",
            Self::Verify(_) => "mirror verify",
            Self::Wait(_) => "mirror wait",
            Self::Recopy(_) => "mirror recopy",
            Self::Promote { .. } => "mirror promote",
            Self::Failover { .. } => "mirror failover",
            Self::Return(_) => "mirror return",
            Self::Reverse(_) => "mirror reverse",
            Self::Set { .. } => "mirror set",
            Self::Pause(_) => "mirror pause",
            Self::Resume(_) => "mirror resume",
            Self::Delete { .. } => "mirror delete",
        }
    }
}

pub(crate) async fn run(context: &Context, command: MirrorCommand) -> Result<Exit, CommandError> {
    let name = command.name();
    let report = match command {
        MirrorCommand::Create(arguments) => create::run(context, arguments).await?,
        MirrorCommand::Status { name, urls } => status::run(context, name, urls).await?,
        MirrorCommand::Verify(Selection { target, topics }) => {
            let mirror = Mirror::connect(context, target).await?;
            let mut report = verify::run(&mirror, &topics).await?;
            late_writes::add_failures(&mirror, &topics, &mut report).await?;
            report
        }
        MirrorCommand::Wait(arguments) => wait::run(context, arguments).await?,
        MirrorCommand::Recopy(arguments) => recopy::run(context, arguments).await?,
        MirrorCommand::Promote { selection: Selection { target, topics }, wait, dry_run: true } => {
            wait::rehearse_promotion(&Mirror::connect(context, target).await?, &topics, wait).await?
        }
        MirrorCommand::Promote { selection: Selection { target, topics }, wait, dry_run: false } => {
            switch::promote(&Mirror::connect(context, target).await?, &topics, wait).await?
        }
        MirrorCommand::Failover { selection: Selection { target, topics }, consent } => {
            switch::fail_over(&Mirror::connect(context, target).await?, &topics, &consent).await?
        }
        MirrorCommand::Return(arguments) => returning::run(context, arguments).await?,
        MirrorCommand::Reverse(arguments) => reverse::run(context, arguments).await?,
        MirrorCommand::Set { target, pairs, unset, source_config } => {
            let changes = settings::changes(source_config, unset, &pairs)?;
            settings::set(context, target, changes).await?
        }
        MirrorCommand::Pause(target) => pause_or_resume(context, name, target, "/pause", "paused").await?,
        MirrorCommand::Resume(target) => pause_or_resume(context, name, target, "/resume", "resumed").await?,
        MirrorCommand::Delete { target, consent } => {
            late_writes::delete(&Mirror::connect(context, target).await?, &consent).await?
        }
    };
    report.print(&context.terminal)
}

async fn pause_or_resume(
    context: &Context,
    command: &'static str,
    target: Target,
    suffix: &str,
    result: &str,
) -> Result<Report, Failure> {
    let mirror = Mirror::connect(context, target).await?;
    mirror.change(mirror.request(Method::POST, suffix)).await?;
    Ok(result_report(command, &mirror, result))
}

/// The report of a command that changes a mirror as a whole.
fn result_report(command: &'static str, mirror: &Mirror, result: &str) -> Report {
    let mut report =
        Report::new(command, &[Column::left("MIRROR", "mirror"), Column::left("RESULT", "result")]);
    report.row(json!({"mirror": mirror.name, "result": result}));
    report
}

/// A failure with the exit status of a failed health check.
fn unhealthy(name: &str, item: &str, message: String) -> Failure {
    Failure::local(Exit::Unhealthy, name, item, message)
}

fn not_copied(topic: &str, reason: &str) -> String {
    format!("topic '{topic}' is not copied: {reason}")
}
