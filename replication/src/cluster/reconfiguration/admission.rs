//! Keeps a leader from copying its partition to a node that has no room for it. Every move passes this check, whether
//! the controller, a repair or a user has chosen the node.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use log_store::ReplicaId;
use tokio::time::Instant;

use crate::{
    lock,
    membership::{Membership, room::Room},
    tasks,
};

/// While replicas wait, the disks are measured this often.
const MEASURE_INTERVAL: Duration = Duration::from_secs(1);
/// An older measurement admits nothing.
const MAX_AGE: Duration = Duration::from_secs(3);

/// Measures in the background, so that a replica that waits occupies no slot for membership changes.
pub(super) struct Admission {
    membership: Arc<Membership>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    latest: Option<Measurement>,
    is_measuring: bool,
}

struct Measurement {
    at: Instant,
    room: Room,
}

impl Admission {
    pub(super) fn new(membership: &Arc<Membership>) -> Arc<Self> {
        Arc::new(Self { membership: Arc::clone(membership), state: Mutex::default() })
    }

    /// Whether a joining replica is known to fit. Without a recent measurement, this also starts one in the
    /// background. After `false`, the caller asks again at its next check.
    pub(super) fn admits(self: &Arc<Self>, replica: ReplicaId) -> bool {
        let mut state = lock(&self.state);
        let decision_within = |age: Duration| {
            let latest = state.latest.as_ref().filter(|latest| latest.at.elapsed() < age)?;
            latest.room.admits(replica)
        };
        let is_admitted = decision_within(MAX_AGE) == Some(true);
        let is_due = decision_within(MEASURE_INTERVAL).is_none();

        if is_due && !state.is_measuring {
            state.is_measuring = true;
            let admission = Arc::clone(self);
            tasks::spawn(async move { admission.measure().await });
        }
        is_admitted
    }

    async fn measure(&self) {
        let room = self.membership.room().await;
        let latest = Some(Measurement { at: Instant::now(), room });
        *lock(&self.state) = State { latest, is_measuring: false };
    }
}
