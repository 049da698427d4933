//! For fault tests: while the file of `--simulate-power-cuts switch=FILE` says `panic TOPIC`, that topic's Raft tasks panic.

use std::{
    path::PathBuf,
    sync::{OnceLock, Weak},
    time::Duration,
};

use alluvium_service::broker::Broker;

pub(crate) static FILE: OnceLock<PathBuf> = OnceLock::new();

pub(super) async fn watch(broker: Weak<Broker>) {
    loop {
        tokio::time::sleep(Duration::from_millis(250)).await;
        let (Some(broker), Some(file)) = (broker.upgrade(), FILE.get()) else { return };
        let fault = std::fs::read_to_string(file).unwrap_or_default();
        let Some(name) = fault.strip_prefix("panic ") else { continue };
        for (.., partition) in broker.node.partitions().iter().filter(|(topic, ..)| *topic.name == *name) {
            partition.crash_raft_task().await;
        }
    }
}
