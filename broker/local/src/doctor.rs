//! `alluvium doctor`: checks a stopped broker's data directory, and optionally repairs it so that the broker can start
//! with the surviving data.

use std::{
    collections::HashSet,
    fs,
    io::{self, IsTerminal as _, Write as _},
    os::unix::fs::{MetadataExt as _, lchown},
    path::{Path, PathBuf},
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
use alluvium_config::{Config, Sources};
use alluvium_service::clock::entropy;
use clap::Args;
use log_store::{
    GroupState, LogStoreError,
    data_directory::identity,
    disk::{Disk, RealDisk},
    repair::doctor::{self, Found, RepairTarget},
};
use replication::doctor::{
    members_of, metadata_replica, rebuild_topic_records, replicas_of, single_voter_snapshot,
};
use serde_json::{Value, json};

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

// Flags that locate a stopped broker's data directory.
#[derive(Args)]
pub(crate) struct DirectoryArgs {
    /// The data directory of a stopped broker [default: the server's setting log.dir, ./alluvium-data]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<String>,
    /// The server's configuration file [default: those that `alluvium server` reads]
    #[arg(short, long, value_name = "FILE")]
    config: Option<PathBuf>,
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
        return Err(Failure::usage(
            "--repair",
            "--repair needs confirmation, but standard input is not a terminal",
        )
        .hint("pass --yes to repair, or omit --repair to see what is lost")
        .into());
    }
    let config = load(&arguments.directory)?;
    let disk: Arc<dyn Disk> = Arc::new(RealDisk);
    let data = config.data_dir.clone();
    let failed = |error: &LogStoreError| {
        Failure::local(Exit::Failed, "UNREADABLE", data.display().to_string(), error.to_string())
    };
    let Some(identity) = identity(&*disk, &data).map_err(|error| failed(&error))? else {
        let message = format!("{} is not a data directory: it has no meta.toml", data.display());
        return Err(Failure::usage("--data-dir", message).into());
    };
    let replicas = |log: &log_store::Log, is_in_cluster| replicas_of(log, identity.node_id, is_in_cluster);
    let now_ms = context.clock.now_ms();
    let rebuild_topic_records =
        |replicas: &[GroupState]| rebuild_topic_records(replicas, identity.node_id, now_ms);
    let target = RepairTarget {
        disk,
        data: data.clone(),
        wal_dir: config.wal_dir.clone(),
        salt: entropy(),
        now_ms,
        metadata: metadata_replica(),
        replicas: &replicas,
        members: &members_of,
        rebuild_topic_records: &rebuild_topic_records,
        snapshot: &single_voter_snapshot,
    };
    let mut found = doctor::examine(&target).map_err(|error| failed(&error))?;
    if !arguments.repair || found.is_whole() {
        let exit = report(&found, "damaged", true).print(&context.terminal)?;
        if context.terminal.mode == OutputMode::Table {
            let corrupt = found.partitions.iter().filter(|it| !it.faults.is_empty()).count();
            let lost: i64 = found.partitions.iter().map(lost_records).sum();
            note(format!(
                "{} checked: {corrupt} corrupt, {lost} records lost",
                count_of(found.partitions.len(), "partition")
            ));
        }
        return Ok(exit);
    }
    if let Some(reason) = found.repair_blocker() {
        // Ignore write errors: stderr may be closed.
        let _ = writeln!(io::stderr(), "nothing was changed: {reason}");
        return report(&found, "damaged", true).print(&context.terminal);
    }
    if !arguments.yes {
        let lost: i64 = found.partitions.iter().filter(|it| !it.is_replicated).map(lost_records).sum();
        let question = format!("Accept the loss of {lost} records and keep the rest?");
        confirm(faults(&found).iter().map(Failure::to_string).collect(), question, "--repair").await?;
    }
    let backup_dir = doctor::repair(&target).map_err(|error| failed(&error))?;
    for folder in [Some(&data), config.wal_dir.as_ref()].into_iter().flatten() {
        restore_ownership(folder)
            .map_err(|error| failed(&LogStoreError::io("change the owner of", folder)(error)))?;
    }
    let after = doctor::examine(&target).map_err(|error| failed(&error))?;
    if !after.is_whole() {
        return report(&after, "damaged", true).print(&context.terminal);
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
    report(&found, "repaired", false).print(&context.terminal)
}

/// Recursively chowns a directory's contents to the directory's owner, who runs the broker. The repair may have run as
/// another user, often root.
pub(crate) fn restore_ownership(folder: &Path) -> io::Result<()> {
    let owner = fs::metadata(folder)?;
    let mut folders = vec![folder.to_owned()];
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(&folder)? {
            let entry = entry?;
            let (path, found) = (entry.path(), entry.metadata()?);
            if found.uid() != owner.uid() {
                lchown(&path, Some(owner.uid()), Some(owner.gid()))?;
            }
            if found.is_dir() {
                folders.push(path);
            }
        }
    }
    Ok(())
}

/// Loads the configuration the same way as `alluvium server`.
pub(crate) fn load(arguments: &DirectoryArgs) -> Result<Config, Failure> {
    load_with(arguments, &[], &[])
}

/// Like `load`, with further flags as (flag, setting, value), and with the arguments of `--set`.
pub(crate) fn load_with(
    arguments: &DirectoryArgs,
    flags: &[(&'static str, &'static str, &Option<String>)],
    pairs: &[String],
) -> Result<Config, Failure> {
    let reject = |error: alluvium_config::ConfigError| Failure::usage("configuration", error.to_string());
    let mut sources = Sources::from_environment().map_err(reject)?;
    sources.file.clone_from(&arguments.config);
    for &(flag, setting, value) in [("--data-dir", "log.dir", &arguments.data_dir)].iter().chain(flags) {
        sources.flags.extend(value.clone().map(|it| (flag, setting, it)));
    }
    sources.set = crate::server::parse_settings(pairs)?;
    // Only a server creates the administrator. Its environment may have the password, and its command line `--secure`.
    for setting in ["admin.password", "admin.password.file"] {
        sources.set.push((setting.to_owned(), String::new()));
    }
    Config::load(&sources).map_err(reject)
}

fn lost_records(partition: &doctor::PartitionFindings) -> i64 {
    partition.lost.iter().map(|lost| lost.end - lost.start).sum()
}

/// Builds a report with one row per partition, per index that will be rebuilt, and per unrecognized file.
fn report(found: &Found, corrupt: &str, with_faults: bool) -> Report {
    let mut report = Report::new("doctor", &COLUMNS);
    for partition in &found.partitions {
        let lost: Vec<Value> = partition.lost.iter().map(|lost| json!([lost.start, lost.end])).collect();
        report.row(json!({
            "path": partition.dir.to_string_lossy(),
            "topic": partition.topic,
            "partition": partition.partition,
            "state": if partition.faults.is_empty() { "whole" } else { corrupt },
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
    if with_faults {
        for failure in faults(found) {
            report.fail(failure);
        }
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
