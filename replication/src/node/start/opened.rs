//! The first step of a start: locks the data directory and recovers its logs.

use std::sync::Arc;

use log_store::{
    data_directory::{DataDirectory, Opener, kafka_uuid},
    recovery::{self, Progress, RecoveryOptions},
    segment::{PoolLimits, SegmentPool},
};
use uuid::Uuid;

use crate::{ReplicationError, metadata::METADATA_REPLICAS, options::NodeOptions};

/// The data directory, and the result of recovery.
pub(crate) struct Opened {
    pub(crate) directory: DataDirectory,
    pub(crate) pool: Arc<SegmentPool>,
    pub(crate) recovered: recovery::Recovered,
}

impl Opened {
    pub(crate) fn recover(options: &NodeOptions) -> Result<Self, ReplicationError> {
        let mut directory = open_directory(options)?;

        let NodeOptions { open_segments, written_segments, .. } = *options;
        let index_bytes = options.tuning.caches.segment_indexes.min(PoolLimits::default().index_bytes);
        let limits = PoolLimits { open_segments, written_segments, index_bytes };
        let pool = SegmentPool::new(Arc::clone(&options.disk), limits);

        // Log each phase once. A new directory has nothing to recover.
        let is_fresh = directory.is_fresh();
        let mut last_phase = None;
        let mut progress = |progress: Progress| {
            let phase = Some(std::mem::discriminant(&progress));
            if phase != last_phase && !is_fresh {
                tracing::info!("recovery: {}", describe_phase(&progress));
            }
            last_phase = phase;
            (options.progress)(progress);
        };

        let recovered = recovery::recover(
            &pool,
            &mut directory,
            RecoveryOptions {
                wal_file_bytes: options.wal_file_bytes,
                salt: (options.entropy)(),
                now_ms: (options.now)(),
                config: &|_| options.log_defaults.clone(),
                progress: &mut progress,
                required: Some((METADATA_REPLICAS, "the cluster's metadata (the list of topics)")),
                mutation: recovery::Mutation::None,
            },
        )?;
        Ok(Self { directory, pool, recovered })
    }
}

/// Locks the data directory, creating it if needed.
fn open_directory(options: &NodeOptions) -> Result<DataDirectory, ReplicationError> {
    let random_uuid = || Uuid::from_u64_pair((options.entropy)(), (options.entropy)());
    let opener = Opener {
        node_id: options.broker.id.0,
        // A cluster member learns the cluster ID when it joins.
        new_cluster_id: match &options.cluster {
            Some(_) => String::new(),
            None => options.cluster_id.clone().unwrap_or_else(|| kafka_uuid(random_uuid())),
        },
        new_directory_id: random_uuid(),
        wal_dir: options.wal_dir.clone(),
    };
    Ok(DataDirectory::open(Arc::clone(&options.disk), &options.data_dir, &opener)?)
}

/// Describes a recovery phase for the log.
fn describe_phase(progress: &Progress) -> String {
    match progress {
        Progress::Reading(_) => "reading the write-ahead log".to_owned(),
        Progress::Comparing { total_bytes, .. } => {
            format!("comparing {total_bytes} bytes of the write-ahead log with the segment files")
        }
        Progress::Writing { total_bytes, .. } => {
            format!("restoring missing segment data from {total_bytes} bytes of the write-ahead log")
        }
        Progress::Opening { total_logs, .. } => format!("opening the logs of {total_logs} partitions"),
        Progress::Syncing => "syncing the recovered data".to_owned(),
    }
}
