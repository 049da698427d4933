//! The seek of a group that has members. A pause makes them give up the partitions. When it ends, they take the
//! partitions again at the new offsets.

use std::{collections::BTreeMap, time::Duration};

use alluvium_api::seeks::Jump;
use consumer_groups::pause::{Pauses, Scope};
use tokio::time::Instant;

use crate::{
    Cluster, PauseControl, PauseStatus, Plan, Refusal, Request, Target, plan::partition_of, retry,
    wait_for_release,
};

/// A seek's own pause lasts this much longer than its wait, which leaves time for the commit.
const COMMIT_MARGIN: Duration = Duration::from_secs(30);

/// How a seek keeps a group's consumers out of its way.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Approach {
    /// The group has no members, so the plan can be committed as it is.
    Direct,
    AlreadyPaused,
    /// The seek pauses the partitions itself.
    Live,
}

impl Approach {
    /// Each of the `members` is a client ID and host.
    pub fn choose(
        is_live: bool,
        members: Vec<String>,
        active: &Pauses,
        plan: &Plan,
    ) -> Result<Self, Refusal> {
        if is_live {
            Ok(Self::Live)
        } else if members.is_empty() {
            Ok(Self::Direct)
        } else if plan.is_paused_by(active) {
            Ok(Self::AlreadyPaused)
        } else {
            Err(Refusal::HasMembers { members })
        }
    }
}

impl Plan {
    fn is_paused_by(&self, active: &Pauses) -> bool {
        self.jumps.iter().all(|jump| is_paused(active, jump))
    }
}

fn is_paused(active: &Pauses, jump: &Jump) -> bool {
    active.names(&jump.topic, jump.partition)
}

/// A seek of paused partitions. Call `resume` however it ends, also if it is interrupted.
pub struct PausedSeek<P> {
    control: P,
    max_wait: Duration,
    deadline: Instant,
    own_pause: Option<OwnPause>,
}

struct OwnPause {
    scopes: Vec<Scope>,
    until_ms: i64,
}

impl<P: PauseControl> PausedSeek<P> {
    /// The seek gives up after `max_wait` from now.
    pub fn new(control: P, max_wait: Duration) -> Self {
        Self { control, max_wait, deadline: Instant::now() + max_wait, own_pause: None }
    }

    pub fn control(&self) -> &P {
        &self.control
    }

    /// Pauses the partitions of a plan. The pause expires by itself, in case this process is killed.
    pub async fn pause<C: Cluster<Error = P::Error>>(
        &mut self,
        cluster: &C,
        request: &Request,
        plan: &Plan,
    ) -> Result<(), C::Error> {
        let control = &self.control;
        let scopes = retry(cluster, self.deadline, || scopes_of(cluster, request, plan)).await?;
        let now_ms = retry(cluster, self.deadline, || control.status()).await?.now_ms;
        let until_ms = now_ms + (self.max_wait + COMMIT_MARGIN).as_millis() as i64;

        // Set before the request is sent, so that `resume` ends the pause even if no response arrives.
        self.own_pause = Some(OwnPause { scopes: scopes.clone(), until_ms });
        let paused = retry(cluster, self.deadline, || control.pause(&scopes, Some(until_ms))).await;
        if paused.as_ref().is_err_and(|error| !cluster.will_retry(error)) {
            // The request was refused, so `resume` has nothing to end.
            self.own_pause = None;
        }

        // A new group may take seconds to be paused, and its members still get all of their time.
        self.deadline = Instant::now() + self.max_wait;
        paused
    }

    /// Waits for the members' last commits in the partitions of the `first` plan, plans again, and commits that plan.
    /// `shown` is what the user has accepted, if there was a preview.
    pub async fn commit<C: Cluster<Error = P::Error>>(
        &self,
        cluster: &C,
        request: &Request,
        first: &Plan,
        shown: Option<&[Jump]>,
    ) -> Result<(Plan, C::Receipt), C::Error> {
        let deadline = self.deadline;
        let status = retry(cluster, deadline, || wait_for_release(&self.control, deadline)).await?;
        check_release(&status, first).map_err(|refusal| cluster.error(refusal))?;

        // The last commits may include a first one in some partition, which need not be paused.
        let mut plan = retry(cluster, deadline, || request.plan(cluster)).await?;
        plan.jumps.retain(|jump| is_paused(&status.pauses, jump));
        if let Some(shown) = shown {
            plan.hold_to(request, shown).map_err(|refusal| cluster.error(refusal))?;
        }

        // Only the commit is repeated from here on. A new plan would count a distance from its outcome.
        let offsets = plan.offsets();
        let receipt = retry(cluster, deadline, || cluster.commit(&offsets)).await?;
        Ok((plan, receipt))
    }

    /// Ends the seek's own pause, if it has one.
    ///
    /// # Errors
    /// The cause, and the time at which the pause expires. Do not report this as a failure of the seek, which a script
    /// would then repeat.
    pub async fn resume<C: Cluster<Error = P::Error>>(&self, cluster: &C) -> Result<(), (C::Error, i64)> {
        let Some(OwnPause { scopes, until_ms }) = &self.own_pause else { return Ok(()) };
        let deadline = Instant::now() + self.max_wait.min(COMMIT_MARGIN);
        let ended = retry(cluster, deadline, || self.control.end(scopes, Some(*until_ms))).await;
        ended.map_err(|error| (error, *until_ms))
    }
}

fn check_release(status: &PauseStatus, plan: &Plan) -> Result<(), Refusal> {
    if let Some(reason) = &status.without_effect {
        return Err(Refusal::CannotBePaused { reason: reason.clone() });
    }
    if let Some(running) = plan.jumps.iter().find(|jump| !is_paused(&status.pauses, jump)) {
        return Err(Refusal::PauseEnded { partition: partition_of(running) });
    }
    if !status.is_released {
        return Err(Refusal::NotReleased { obstacle: status.obstacle() });
    }
    Ok(())
}

/// The fewest scopes that cover the partitions of the seek, and no others.
async fn scopes_of<C: Cluster>(cluster: &C, request: &Request, plan: &Plan) -> Result<Vec<Scope>, C::Error> {
    if matches!(request.target, Target::Place { partitions: None, .. }) {
        return Ok(vec![Scope::All]);
    }

    let mut topics: BTreeMap<String, Vec<i32>> = BTreeMap::new();
    for jump in &plan.jumps {
        topics.entry(jump.topic.clone()).or_default().push(jump.partition);
    }

    let mut scopes = Vec::new();
    for (topic, indexes) in topics {
        if cluster.partition_count(&topic).await? == indexes.len() {
            scopes.push(Scope::Topic(topic));
        } else {
            scopes.extend(indexes.into_iter().map(|index| Scope::Partition(topic.clone(), index)));
        }
    }
    Ok(scopes)
}
