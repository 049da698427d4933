//! `alluvium queue seek`: resets the start offsets of a queue that has no members.

use std::{sync::Arc, time::Duration};

use alluvium_cli_connection::context::Context;
use alluvium_cli_terminal::{confirmation::Consent, notice::note};
use alluvium_client::{
    Client,
    failure::{Exit, Failure},
};
use alluvium_formats::offset_spec::{Bound, SeekTarget};
use alluvium_protocol::ErrorCode;
use alluvium_seek::{Cluster, Offsets, Request, Target, retry};
use clap::Args;
use consumer_groups::assigned::Kind;
use tokio::time::Instant;

use super::names::{QueueName, VhostArgs};
use crate::commands::seek::{cluster::KafkaCluster, consent::accept, parse_place, selection::Selection};

/// How long a seek is retried during elections.
const MAX_WAIT: Duration = Duration::from_secs(60);

#[derive(Args)]
pub(crate) struct SeekArgs {
    /// The queue
    pub(super) group: String,
    /// The topic [default: the queue's own]
    topic: Option<String>,
    /// start, end, 10, +1 (skip a record), -5 (the last 5 of each partition), @2026-02-14 or @-1h
    #[arg(long, value_name = "PLACE", allow_hyphen_values = true)]
    to: String,
    /// Only these partitions [default: all]
    #[arg(short, long, value_name = "N,..", value_delimiter = ',')]
    partitions: Vec<i32>,
    /// Create the share group if it does not exist, so that it has offsets before its first start
    #[arg(long)]
    create: bool,
    #[command(flatten)]
    pub(super) vhost: VhostArgs,
    #[command(flatten)]
    consent: Consent,
}

/// Moves the queue. Returns whether it did, which it does not in a dry run.
pub(super) async fn run(
    context: &Context,
    client: &Arc<Client>,
    queue: &QueueName,
    arguments: &SeekArgs,
) -> Result<bool, Failure> {
    let SeekArgs { topic, to, partitions, create, consent, .. } = arguments;
    let group = queue.stored.as_str();
    let now_ms = context.clock.now_ms();
    let place = match parse_place(to, now_ms)? {
        SeekTarget::Shift(distance @ ..0) => SeekTarget::Bound(Bound::BeforeEnd(-distance)),
        place => place,
    };

    let cluster = KafkaCluster::discover(Arc::clone(client), group, Kind::Share, MAX_WAIT).await?;
    let deadline = Instant::now() + MAX_WAIT;
    let topics: [Arc<str>; 1] = [queue.topic(topic.as_deref()).into()];
    let all = retry(&cluster, deadline, || client.partitions(&topics)).await?;
    let mut selected: Offsets = all.into_iter().map(|partition| (partition, 0)).collect();
    Selection::parse(&[], partitions)?.apply(&mut selected)?;

    if !create && !retry(&cluster, deadline, || exists(&cluster, group)).await? {
        let message = format!("nothing was moved: there is no queue '{}'", queue.given);
        return Err(Failure::kafka(ErrorCode::GroupIdNotFound.number(), group, message)
            .hint("--create gives a new share group its first offsets"));
    }

    let target = Target::Place { place, partitions: Some(selected.into_keys().collect()) };
    let request = Request { target, back_only: false, uncommitted: None, now_ms };
    let plan = retry(&cluster, deadline, || request.plan(&cluster)).await?;
    if !accept(context, consent, group, &request, &plan).await? {
        note("nothing was changed; these are the current offsets");
        return Ok(false);
    }

    let starts = plan.offsets();
    retry(&cluster, Instant::now() + MAX_WAIT, || cluster.commit(&starts)).await?;
    Ok(true)
}

/// Before its first consumer, a queue may have only its topic.
async fn exists(cluster: &KafkaCluster, queue: &str) -> Result<bool, Failure> {
    if !cluster.committed().await?.is_empty() || cluster.client.share_group(queue).await?.is_some() {
        return Ok(true);
    }

    match cluster.partition_count(queue).await {
        Ok(_) => Ok(true),
        Err(failure) if failure.exit() == Exit::Unreachable => Err(failure),
        Err(_) => Ok(false),
    }
}
