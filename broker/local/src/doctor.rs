//! `alluvium doctor`: checks a stopped broker's data directory, and optionally repairs it so that the broker can start
//! with the surviving data.

use std::{
    collections::HashSet,
    io::{self, IsTerminal as _, Write as _},
    path::PathBuf,
    sync::Arc,
};

use alluvium_cli::{
    connection::context::Context,
    terminal::{
        confirmation::confirm,
        error::CommandError,
        notice::note,
        output::{Column, OutputMode, Report, count_of},
    },
};
use alluvium_client::failure::{Exit, Failure};
use alluvium_config::Config;
use alluvium_service::clock::entropy;
use clap::Args;
use log_store::{
    GroupState, LogStoreError,
    data_directory::identity,
    disk::RealDisk,
    repair::doctor::{self, Found, RepairTarget},
};
use replication::{
    NodeId,
    doctor::{members_of, metadata_replica, rebuild_topic_records, replicas_of, single_voter_snapshot},
};
use serde_json::{Value, json};

use crate::offline::{DirectoryArgs, directories, load_config, not_a_data_directory, restore_ownership};

/// Options of `alluvium doctor`.
#[derive(Args)]
#[command(
    after_help = "Without --repair nothing is changed. With it, the broker serves the intact records of a corrupt partition from \
     its next start, and replaced or unusable files are kept in DIR/damaged. On a cluster node, only partitions \
     without other replicas are repaired."
)]
pub(crate) struct DoctorArgs {
    #[command(flatten)]
    directory: DirectoryArgs,
    /// Repair the directory, accepting the loss of unrecoverable records
    #[arg(long)]
    repair: bool,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
}

const COLUMNS: [Column; 5] = [
    Column::left("PATH", "path"),
    Column::left("STATE", "state").labels(&[("whole", "ok")]),
    Column::right("START", "start_offset"),
    Column::right("END", "end_offset"),
    Column::right("LOST", "lost_records"),
];

pub(crate) async fn run(context: &Context, arguments: &DoctorArgs) -> Result<Exit, CommandError> {
    if arguments.repair && !arguments.yes && !io::stdin().is_terminal() {
        let failure =
            Failure::usage("--repair", "--repair needs confirmation, but standard input is not a terminal");
        return Err(failure.hint("pass --yes to repair, or omit --repair to see what is lost").into());
    }

    let config = load_config(&arguments.directory, &[], &[])?;
    let meta = identity(&RealDisk, &config.data_dir).map_err(|error| unreadable(&config, &error))?;
    let node_id = NodeId(meta.ok_or_else(|| not_a_data_directory(&config))?.node_id);

    let now_ms = context.clock.now_ms();
    // `log_store` does the repair, but cannot read Raft's state or the metadata. It gets functions for that.
    let replicas = |log: &log_store::Log, is_in_cluster| replicas_of(log, node_id, is_in_cluster);
    let rebuild_topic_records = |replicas: &[GroupState]| rebuild_topic_records(replicas, node_id, now_ms);
    let target = RepairTarget {
        disk: Arc::new(RealDisk),
        data: config.data_dir.clone(),
        wal_dir: config.wal_dir.clone(),
        salt: entropy(),
        now_ms,
        metadata: metadata_replica(),
        replicas: &replicas,
        members: &members_of,
        rebuild_topic_records: &rebuild_topic_records,
        snapshot: &single_voter_snapshot,
    };

    let found = doctor::examine(&target).map_err(|error| unreadable(&config, &error))?;
    // A directory is whole if the node would start and serve all its records.
    if !arguments.repair || found.is_whole() {
        return print_findings(context, &found);
    }

    if let Some(reason) = found.repair_blocker() {
        // Ignore write errors: stderr may be closed.
        let _ = writeln!(io::stderr(), "nothing was changed: {reason}");
        return damage_report(&found).print(&context.terminal);
    }
    if !arguments.yes {
        confirm_loss(&found).await?;
    }
    repair(context, &config, &target, found)
}

fn print_findings(context: &Context, found: &Found) -> Result<Exit, CommandError> {
    let exit = damage_report(found).print(&context.terminal)?;

    if context.terminal.mode == OutputMode::Table {
        let checked = count_of(found.partitions.len(), "partition");
        let corrupt = found.partitions.iter().filter(|partition| !partition.faults.is_empty()).count();
        let lost: i64 = found.partitions.iter().map(lost_records).sum();
        note(format!("{checked} checked: {corrupt} corrupt, {lost} records lost"));
    }
    Ok(exit)
}

async fn confirm_loss(found: &Found) -> Result<(), Failure> {
    // Partitions that other nodes also have are not repaired, so they do not count.
    let unreplicated = found.partitions.iter().filter(|partition| !partition.is_replicated);
    let lost: i64 = unreplicated.map(lost_records).sum();

    let question = format!("Accept the loss of {lost} records and keep the rest?");
    confirm(faults(found).iter().map(Failure::to_string).collect(), question, "--repair").await
}

/// Repairs the directory, checks it again, and reports what was `found` before.
fn repair(
    context: &Context,
    config: &Config,
    target: &RepairTarget<'_>,
    mut found: Found,
) -> Result<Exit, CommandError> {
    let failed = |error| unreadable(config, &error);

    let backup_dir = doctor::repair(target).map_err(failed)?;
    for folder in directories(config) {
        restore_ownership(folder)
            .map_err(LogStoreError::io("change the owner of", folder))
            .map_err(failed)?;
    }

    let after = doctor::examine(target).map_err(failed)?;
    if !after.is_whole() {
        return damage_report(&after).print(&context.terminal);
    }

    // Also report partitions that were discovered only during the repair.
    let known: HashSet<PathBuf> = found.partitions.iter().map(|partition| partition.dir.clone()).collect();
    let others = after.partitions.into_iter().filter(|partition| !known.contains(&partition.dir));
    found.partitions.extend(others);

    // Ignore write errors: stderr may be closed.
    let _ = writeln!(
        io::stderr(),
        "the directory is repaired; replaced and unusable files are in {}: delete them when no longer needed",
        backup_dir.display()
    );
    if context.terminal.mode == OutputMode::Table {
        note(
            "with tiered storage, the bucket may still have the missing records: see manual/operate/repair.md#with-a-bucket before you start the node",
        );
    }
    report(&found, "repaired").print(&context.terminal)
}

fn unreadable(config: &Config, error: &LogStoreError) -> Failure {
    Failure::local(Exit::Failed, "UNREADABLE", config.data_dir.display().to_string(), error.to_string())
}

fn lost_records(partition: &doctor::PartitionFindings) -> i64 {
    partition.lost.iter().map(|lost| lost.end - lost.start).sum()
}

/// The report of a directory that is not repaired, in which each fault is a failure.
fn damage_report(found: &Found) -> Report {
    let mut report = report(found, "damaged");
    for failure in faults(found) {
        report.fail(failure);
    }
    report
}

/// Builds a report with one row per partition, per index that will be rebuilt, and per unrecognized file.
fn report(found: &Found, state_if_corrupt: &str) -> Report {
    let mut report = Report::new("doctor", &COLUMNS);
    for partition in &found.partitions {
        let lost: Vec<Value> = partition.lost.iter().map(|lost| json!([lost.start, lost.end])).collect();
        report.row(json!({
            "path": partition.dir.to_string_lossy(),
            "topic": partition.topic,
            "partition": partition.partition,
            "state": if partition.faults.is_empty() { "whole" } else { state_if_corrupt },
            "start_offset": partition.offsets.start,
            "end_offset": partition.offsets.end,
            "lost_records": lost_records(partition),
            "lost": lost,
        }));
        for index in &partition.indexes {
            report.row(row_of_file(&index.to_string_lossy(), "made again at the next start"));
        }
    }

    for path in &found.unknown {
        report.row(row_of_file(&path.to_string_lossy(), "not a file of Alluvium"));
    }
    report
}

fn row_of_file(path: &str, state: &str) -> Value {
    json!({ "path": path, "state": state, "start_offset": null, "end_offset": null, "lost_records": null })
}

/// Converts each problem found into a `Failure`.
fn faults(found: &Found) -> Vec<Failure> {
    let unhealthy = |item: String, message: &str| Failure::local(Exit::Unhealthy, "DAMAGED", item, message);
    let mut faults: Vec<Failure> =
        found.rejected.iter().map(|reason| unhealthy("node".to_owned(), reason)).collect();

    for partition in &found.partitions {
        let item = format!("{}-{}", partition.topic, partition.partition);
        for fault in &partition.faults {
            faults.push(unhealthy(item.clone(), &format!("{item}: {fault}")));
        }
        for lost in &partition.lost {
            let records = lost.end - lost.start;
            let message =
                format!("{item}: {records} records are lost, from offset {} to {}", lost.start, lost.end - 1);
            faults.push(unhealthy(item.clone(), &message));
        }
    }

    if let Some(last) = faults.pop() {
        let usual = "restore the directory from a backup, or use --repair to accept the data loss";
        faults.push(last.hint(found.repair_blocker().unwrap_or(usual)));
    }
    faults
}
