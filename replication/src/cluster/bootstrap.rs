//! Founds a cluster, or finds an existing one through the seeds.
//!
//! ```text
//!  first start   greet the other founders until a majority is there -> metadata group with a replica on each founder
//!                one of them belongs to a cluster already -> get a number for the own replica of the metadata from its leader
//!  each start    register with the metadata's leader -> wait until the registration is applied here -> image is complete
//!  run           each node asks each other one ten times a second for its pulse: is it there, whom does it hear itself; and for
//!                what it leads, if that changed
//! ```
//! The founders are the nodes that `--seeds` names. Each of them begins the metadata group with the same first entry, so
//! all of them begin the same group, in whatever order they start. The group's first leader gives the cluster its id.
use std::{collections::BTreeSet, sync::Arc, time::Duration};

use bytes::{Buf, Bytes};
use futures_util::future::join_all;
use log_store::ReplicaId;
use tokio::{sync::mpsc, time::Instant};

use crate::{
    ReplicationError,
    membership::heartbeat::PULSE,
    metadata::{BrokerInfo, MetadataRecord},
    peers::{Failure, PATIENCE, Question, RETRY, Wire, frame::Hello},
};

/// How long a node that was here before waits for answers of the seeds. A node that is up answers within milliseconds.
const GREETING: Duration = Duration::from_millis(300);

/// With [`Founding::All`]: how long a founder waits for a call from a cluster that it belonged to before it lost its disk.
const FOUNDING_DELAY: Duration = Duration::from_secs(2);

/// How often a node that waits for the others says so.
const SAY_AGAIN: Duration = Duration::from_secs(5);

/// How many of the seeds it takes to found a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Founding {
    Majority,
    All,
    /// This node has belonged to a cluster.
    Never,
}

/// The requests that a starting node sends before it opens any replica.
pub(crate) struct Bootstrap<'a> {
    pub(crate) wire: &'a Arc<Wire>,
}

impl Bootstrap<'_> {
    /// Waits until a seed belongs to a cluster, or `needed` founders are up, this node included.
    pub(crate) async fn meet(&self, needed: Founding) -> Result<(), ReplicationError> {
        let Hello { address, founders, .. } = self.wire.book.own();
        let others: Vec<Arc<str>> =
            founders.iter().filter(|founder| **founder != address).map(|it| Arc::from(it.as_str())).collect();
        let (mut said, begun) = (None, Instant::now());
        loop {
            let asked =
                others.iter().map(|other| self.wire.ask(other, Question::Pulse, Bytes::new(), PATIENCE));
            let answers = join_all(asked).await;
            let mut there = 1;
            let mut missing = Vec::new();
            for (other, answer) in others.iter().zip(answers) {
                match answer {
                    Ok(_) => there += 1,
                    Err(Failure::Refused(reason)) => return Err(ReplicationError::Refused(reason)),
                    Err(failure) => missing.push(format!("{other}: {failure}")),
                }
            }
            let (is_enough, awaited) = match needed {
                Founding::Majority => (there > founders.len() / 2, "a majority of the seeds"),
                Founding::All => (
                    missing.is_empty() && begun.elapsed() >= FOUNDING_DELAY,
                    "every seed, or one that belongs to a cluster",
                ),
                Founding::Never => (
                    false,
                    "a seed that has the cluster's metadata, such as the first of 'recover --survivors'",
                ),
            };
            if is_enough || self.wire.book.has_met_cluster() {
                return Ok(());
            }
            let missing = missing.join("; ");
            if !missing.is_empty() || needed == Founding::Never {
                say(&mut said, || tracing::info!("waiting for {awaited}; missing: {missing}"));
            }
            tokio::time::sleep(RETRY).await;
        }
    }

    /// Greets the seeds: they may have other addresses than at the last start. If most of them refuse this node, it is not where it
    /// belongs. A single one may be wrong itself.
    pub(crate) async fn greet_seeds(&self) -> Result<(), ReplicationError> {
        let Hello { address, founders, .. } = self.wire.book.own();
        let (first, mut greeted) = mpsc::unbounded_channel();
        let seeds = founders.iter().filter(|founder| **founder != address).map(|it| Arc::from(it.as_str()));
        // the seeds may all have left the cluster
        let all: BTreeSet<Arc<str>> = seeds.chain(self.wire.book.others()).collect();
        for seed in all {
            let wire = Arc::clone(self.wire);
            let mut first = Some(first.clone());
            tokio::spawn(async move {
                while !wire.is_stopped() {
                    let answer = wire.ask(&seed, Question::Pulse, Bytes::new(), PATIENCE).await;
                    // a node that was recovered apart is a fault for as long as it responds
                    let is_there = match &answer {
                        Err(Failure::Refused(_)) => wire.book.split().is_none(),
                        answer => answer.is_ok(),
                    };
                    if let Some(first) = first.take() {
                        // nobody listens any more if the answer took long
                        let _ = first.send(answer);
                    }
                    if is_there {
                        return;
                    }
                    tokio::time::sleep(2 * PULSE).await;
                }
            });
        }
        drop(first);
        let (mut refusals, mut welcomes) = (0, 0);
        let end = Instant::now() + GREETING;
        while let Ok(Some(answer)) = tokio::time::timeout_at(end, greeted.recv()).await {
            if let Err(Failure::Refused(reason)) = answer {
                refusals += 1;
                if self.wire.book.why_disowned().is_some()
                    || 2 * refusals > founders.len()
                    || refusals > welcomes + 1
                {
                    return Err(ReplicationError::Refused(reason));
                }
                tracing::warn!("a seed does not know this node: {reason}");
            } else if answer.is_ok() {
                welcomes += 1;
            }
        }
        // of two nodes that were recovered apart, the one that runs goes on
        self.wire
            .book
            .split()
            .filter(|_| welcomes == 0)
            .map_or(Ok(()), |it| Err(ReplicationError::Refused(it)))
    }

    /// Asks the cluster for a replica of the metadata, which this node does not have yet.
    pub(crate) async fn enlist(&self, own: BrokerInfo) -> Result<ReplicaId, ReplicationError> {
        let registration = MetadataRecord::Broker(own).encode().freeze();
        let mut said = None;
        loop {
            let mut reasons = Vec::new();
            for address in self.wire.book.others() {
                match self.wire.ask(&address, Question::Register, registration.clone(), PATIENCE).await {
                    Ok(mut answer) => {
                        let (_, replica) = (answer.try_get_i64(), answer.try_get_u64());
                        return replica
                            .map(ReplicaId)
                            .map_err(|error| ReplicationError::Storage(error.to_string()));
                    }
                    Err(Failure::Refused(reason)) => return Err(ReplicationError::Refused(reason)),
                    Err(failure) => reasons.push(format!("{address}: {failure}")),
                }
            }
            let reasons = reasons.join("; ");
            say(&mut said, || tracing::info!("waiting until the cluster takes this node: {reasons}"));
            tokio::time::sleep(RETRY).await;
        }
    }
}

/// Calls `tell` if it was not called for some time.
pub(super) fn say(said: &mut Option<Instant>, tell: impl FnOnce()) {
    if said.is_none_or(|said| said.elapsed() >= SAY_AGAIN) {
        *said = Some(Instant::now());
        tell();
    }
}
