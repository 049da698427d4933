//! `alluvium restore`: builds the data directory of one node from a cluster's archive in a bucket.
//!
//! The result is a *clone* with a new cluster ID, or a *take-over*, which replaces the original cluster. A partition has a
//! *manifest* if any of its records were uploaded. The archive's *checkpoint* is a time at which its group offsets and its
//! records agree.

mod if_new;

use std::{collections::BTreeSet, fmt::Display, sync::Arc};

use alluvium_cli::{
    connection::context::Context,
    terminal::{
        confirmation::Consent,
        error::CommandError,
        notice::{note, warn},
        output::{Column, Progress, Report, count_of},
    },
};
use alluvium_client::failure::{Exit, Failure};
use alluvium_config::{Config, bucket::URL, topic_names::is_internal};
use alluvium_formats::time::Rfc3339;
use alluvium_service::operations::{jobs::unfinished_jobs, tier::lower_offsets};
use clap::Args;
use log_store::disk::RealDisk;
use replication::restore::{Restore, Restored, RestoredPartition, restore};
use serde_json::json;

use crate::offline::{DirectoryArgs, directories, load_config, offline_options, restore_ownership};

/// A message lists at most this many topics or groups.
const MAX_NAMES: usize = 10;

#[derive(Args)]
#[command(
    after_help = "The directory must be empty, or left by an interrupted restore. The result is a cluster of one \
     node, which others can join. Without --take-over it is a clone: it has a new cluster ID and never writes to the bucket, \
     so it can run beside the original."
)]
pub(crate) struct RestoreArgs {
    #[command(flatten)]
    directory: DirectoryArgs,
    /// The bucket, as s3://NAME/PREFIX, gs://NAME/PREFIX, az://NAME/PREFIX or file:///DIR [default: the server's setting remote.log.storage.url]
    #[arg(long, value_name = "BUCKET")]
    from: Option<String>,
    /// The archive ID or the cluster ID, if several clusters share the bucket
    #[arg(long, value_name = "ID", allow_hyphen_values = true)]
    archive: Option<String>,
    /// Replace the lost cluster: keep its ID, and continue its uploads
    #[arg(long)]
    take_over: bool,
    /// Take over although the cluster has written to the bucket in the last five minutes, or another restore has
    /// taken it over and its node has not run yet
    #[arg(long, requires = "take_over")]
    force: bool,
    /// Leave gaps for the records of missing or corrupt objects, instead of failing
    #[arg(long)]
    accept_loss: bool,
    /// Do nothing unless this node is the first of peer.seeds, and neither it nor another seed has data. Waits for the
    /// other seeds. For a command that runs before each start, on every node
    #[arg(long)]
    if_new_cluster: bool,
    /// Node ID of the restored broker [default: the server's setting node.id, 1]
    #[arg(long, value_name = "N")]
    node_id: Option<String>,
    /// Set a server setting, such as remote.log.storage.endpoint; may be repeated
    #[arg(long, value_name = "KEY=VALUE")]
    set: Vec<String>,
    #[command(flatten)]
    consent: Consent,
}

pub(crate) async fn run(context: &Context, arguments: &RestoreArgs) -> Result<Exit, CommandError> {
    let flags = [("--from", URL, &arguments.from), ("--node-id", "node.id", &arguments.node_id)];
    let config = load_config(&arguments.directory, &flags, &arguments.set)?;
    if bucket_url(&config).is_empty() {
        return Err(Failure::usage("--from", "the bucket is missing: pass --from URL").into());
    }

    if arguments.if_new_cluster
        && let Some(reason) =
            if_new::reason_to_skip(&config).await.map_err(|error| not_restored(&config, error))?
    {
        note(format!("nothing to restore: {reason}"));
        return Ok(Exit::Success);
    }

    // A take-over is previewed and confirmed first. A clone changes nothing that exists.
    let has_preview = arguments.take_over || arguments.consent.is_dry_run();
    let mut restored = attempt(&config, arguments, arguments.archive.clone(), has_preview).await?;
    describe(&restored);

    if has_preview {
        let effect = format!(
            "{}: its nodes, and those of any earlier take-over, will reject writes, and must stay off",
            restored.source_cluster_id
        );
        if !arguments.consent.allows("Take over", vec![effect], "cluster").await? {
            note("nothing was changed");
            return report(&restored).print(&context.terminal);
        }

        let previewed_ms = restored.checkpoint_ms;
        restored = attempt(&config, arguments, Some(restored.archive.to_string()), false).await?;
        if restored.checkpoint_ms != previewed_ms {
            describe_offsets(&restored);
        }
    }

    for folder in directories(&config) {
        restore_ownership(folder).map_err(|error| not_restored(&config, error))?;
    }
    let exit = report(&restored).print(&context.terminal);
    print_next_steps(&config, &restored, arguments.take_over);
    exit
}

/// Restores `archive`, or only previews that, and warns of what is lost.
async fn attempt(
    config: &Config,
    arguments: &RestoreArgs,
    archive: Option<String>,
    is_dry_run: bool,
) -> Result<Restored, Failure> {
    let _progress = Progress::start("{spinner} reading the bucket, {elapsed}");
    let options = offline_options(config, config.node(), Arc::new(RealDisk), true)
        .map_err(|error| not_restored(config, error))?;
    let request = Restore {
        archive,
        takes_over: arguments.take_over,
        is_forced: arguments.force,
        is_dry_run,
        accepts_loss: arguments.accept_loss,
        lower_offsets,
        unfinished_jobs,
    };

    let restored = restore(options, &request).await.map_err(|error| not_restored(config, error))?;
    for loss in &restored.losses {
        warn(loss);
    }
    Ok(restored)
}

fn bucket_url(config: &Config) -> &str {
    let (url, _origin) = &config.values[URL];
    url
}

fn not_restored(config: &Config, error: impl Display) -> Failure {
    Failure::local(Exit::Failed, "NOT_RESTORED", bucket_url(config), error.to_string())
}

/// Says what the archive holds, and warns of the topics whose records it lacks.
fn describe(restored: &Restored) {
    let partitions = || restored.partitions.iter().filter(|partition| !is_internal(&partition.topic));
    let topics: BTreeSet<_> = partitions().map(|partition| &*partition.topic).collect();
    note(format!(
        "archive {} of cluster {} has {} and {}, as of {}",
        restored.archive,
        restored.source_cluster_id,
        count_of(topics.len(), "topic"),
        count_of(restored.users, "user"),
        Rfc3339(restored.metadata_uploaded_ms)
    ));
    describe_offsets(restored);

    let local: BTreeSet<_> =
        partitions().filter(|partition| !partition.is_uploaded).map(|partition| &*partition.topic).collect();
    if !local.is_empty() {
        warn(format!("the settings disable the uploads of {}", named(&local, "topic")));
    }

    let uploaded: BTreeSet<_> =
        partitions().filter(|partition| partition.has_manifest).map(|partition| &*partition.topic).collect();
    let empty = &topics - &uploaded;
    if !empty.is_empty() {
        warn(format!("the bucket has no records of {}", named(&empty, "topic")));
    }
}

/// Says up to which time the offsets of groups and queues agree with the records.
fn describe_offsets(restored: &Restored) {
    let Some(checkpoint_ms) = restored.checkpoint_ms else {
        let has_offsets =
            |partition: &RestoredPartition| is_internal(&partition.topic) && partition.has_manifest;
        if restored.partitions.iter().any(has_offsets) {
            warn(
                "the archive has no checkpoint, so the offsets of groups and queues may be newer than the records: work \
                 whose results are lost may be skipped. See 'alluvium group seek'",
            );
        }
        return;
    };

    let exception = if restored.losses.is_empty() { "" } else { ", apart from the losses above" };
    note(format!(
        "the offsets of groups and queues are as of {}, and each uploaded partition is complete up to then{exception}",
        Rfc3339(checkpoint_ms)
    ));

    // In a copy of a bucket, the manifests may be older than the checkpoint, and so end before it.
    let is_short = |partition: &&RestoredPartition| {
        partition.is_uploaded
            && !is_internal(&partition.topic)
            && partition.offsets.end < partition.checkpoint_end
    };
    let short: BTreeSet<_> =
        restored.partitions.iter().filter(is_short).map(|partition| &*partition.topic).collect();
    if !short.is_empty() {
        warn(format!("but the bucket has lost records from before then, of {}", named(&short, "topic")));
    }
}

/// Counts and lists names, as in `2 topics: a, b`.
fn named(names: &BTreeSet<&str>, noun: &str) -> String {
    let mut shown: Vec<_> = names.iter().copied().take(MAX_NAMES).collect();
    if names.len() > MAX_NAMES {
        shown.push("..");
    }
    format!("{}: {}", count_of(names.len(), noun), shown.join(", "))
}

fn print_next_steps(config: &Config, restored: &Restored, takes_over: bool) {
    let restarted: BTreeSet<_> = restored.restarted_groups.iter().map(|group| &**group).collect();
    if !restarted.is_empty() {
        warn(format!(
            "a group or queue that had no offset in a partition at that time reads it from its start. To repeat less, see \
             'alluvium group seek'. This concerns {}",
            named(&restarted, "group")
        ));
    }

    if takes_over {
        note(format!("restored cluster {}. Its old nodes must stay off", restored.cluster_id));
    } else {
        note(format!("restored a clone, cluster {}, which uploads nothing", restored.cluster_id));
    }

    note(format!(
        "start it with the same keys, endpoint and security settings: alluvium server --data-dir {} --node-id {} --set {URL}={}",
        config.data_dir.display(),
        config.node_id,
        bucket_url(config)
    ));
    if takes_over {
        note(
            "then start the other nodes on empty directories, with this one as their seed, and restart the clients",
        );
    }
    note("SQS access keys are not restored. Mirrors are paused, and need their secrets again");
}

fn report(restored: &Restored) -> Report {
    let columns = [
        Column::left("TOPIC", "topic"),
        Column::right("PARTITION", "partition"),
        Column::right("START", "start_offset"),
        Column::right("END", "end_offset"),
        Column::right("BYTES", "bytes"),
        Column::left("RECORDS", "records"),
    ];
    let mut report = Report::new("restore", &columns);

    for partition in &restored.partitions {
        if is_internal(&partition.topic) && !partition.has_manifest {
            continue;
        }

        let records = if !partition.has_manifest {
            "none"
        } else if partition.is_downloaded {
            "local"
        } else {
            "remote"
        };
        report.row(json!({
            "topic": &*partition.topic,
            "partition": partition.partition,
            "start_offset": partition.offsets.start,
            "end_offset": partition.offsets.end,
            "bytes": partition.bytes,
            "records": records,
        }));
    }
    report
}
