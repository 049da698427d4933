//! Fault injection that makes a topic's Raft tasks panic. It is controlled by the file named in
//! `--simulate-power-cuts switch=FILE`. The tasks panic for as long as that file contains `panic TOPIC`.

use std::{
    path::PathBuf,
    sync::{OnceLock, Weak},
    time::Duration,
};

use replication::Node;

pub(super) static FILE: OnceLock<PathBuf> = OnceLock::new();

pub(super) async fn watch(node: Weak<Node>) {
    loop {
        tokio::time::sleep(Duration::from_millis(250)).await;
        let (Some(node), Some(file)) = (node.upgrade(), FILE.get()) else { return };
        let fault = std::fs::read_to_string(file).unwrap_or_default();
        let Some(name) = fault.strip_prefix("panic ") else { continue };
        for (.., partition) in node.partitions().iter().filter(|(topic, ..)| *topic.name == *name) {
            partition.crash_raft_task().await;
        }
    }
}
