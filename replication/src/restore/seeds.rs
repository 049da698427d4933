//! Asks the seeds whether a cluster exists, for a restore that runs before each start of a node.

use std::{sync::Arc, time::Duration};

use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use crate::{PeerEncryption, ReplicationError, peers::probe::probe};

const WAIT_TIME: Duration = Duration::from_secs(120);
const PROBE_INTERVAL: Duration = Duration::from_millis(500);

/// A seed that belongs to a cluster.
pub struct Member {
    pub address: String,
    pub cluster_id: String,
}

/// Waits until one of the seeds reports a cluster, or all report that they have none. This is the rule by which a cluster is
/// bootstrapped with `cluster.bootstrap=all`. The seeds do not count the caller as a node that is up.
///
/// # Errors
/// A seed does not respond in time. It may have a cluster's data.
pub async fn find_member(
    seeds: &[String],
    encryption: Option<Arc<dyn PeerEncryption>>,
) -> Result<Option<Member>, ReplicationError> {
    let deadline = Instant::now() + WAIT_TIME;
    loop {
        let responses = join_all(seeds.iter().map(|seed| probe(seed, encryption.clone()))).await;

        let mut missing = Vec::new();
        for (seed, response) in seeds.iter().zip(responses) {
            match response {
                Ok(Some(hello)) if hello.cluster.is_empty() => {}
                Ok(Some(hello)) => {
                    return Ok(Some(Member { address: seed.clone(), cluster_id: hello.cluster }));
                }
                Ok(None) => missing.push(format!("{seed} does not respond")),
                Err(error) => missing.push(format!("{seed}: {error}")),
            }
        }

        if missing.is_empty() {
            return Ok(None);
        }
        if Instant::now() >= deadline {
            let missing = missing.join("; ");
            let reason = format!("every seed must be up, to show that it has no data: {missing}");
            return Err(ReplicationError::Rejected(reason));
        }
        sleep(PROBE_INTERVAL).await;
    }
}
