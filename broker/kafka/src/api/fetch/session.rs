//! Incremental fetch sessions (KIP-227): a client lists all its partitions once, then sends only changes.
//!
//! ```text
//! request (id, epoch)   meaning                      response
//! (0, 0)                full fetch, new session      all partitions, the new ID (0 if the cache is full)
//! (0, -1)               full fetch, no session       all partitions, ID 0
//! (id, 0), (id, -1)     full fetch, close session    as for (0, 0), (0, -1)
//! (id, next epoch)      incremental fetch            only partitions that changed
//! ```
//! When the cache is full, a new session evicts one that has been idle for two minutes, or else a smaller one. A session
//! with many unknown partitions is not cached, nor is one that does not fit into the memory pool. The client then falls
//! back to full fetches.

mod partitions;

use std::{
    collections::{HashMap, hash_map::Entry},
    sync::{Arc, Mutex, PoisonError},
};

use alluvium_protocol::{
    ErrorCode,
    messages::fetch::{FetchPartition, FetchRequest},
};
use alluvium_service::{
    clock::entropy,
    memory::{Budget, Share},
    operations::read::{FetchTarget, FetchTargets, FetchedPartition, MAX_NAME, PartitionFetch, TopicKey},
};
use log_store::LeaderEpoch;
use replication::FetchWaiter;

use self::partitions::{Due, Partitions};
use crate::api::produce::topic_key;

/// A session idle for this long can be evicted by a new session of any size.
const IDLE_MS: i64 = 120_000;
/// Maximum number of unknown partitions in a cached fetch session. A session with an overlong topic name is not cached
/// either. Together these rules bound a session's size by the partitions that exist in the cluster.
const MAX_UNKNOWN: usize = 64;
/// The estimated memory of a session, and of each of its topics and partitions.
const SESSION_BYTES: usize = 1536;
const TOPIC_BYTES: usize = 512;
const PARTITION_BYTES: usize = 256;

/// The session ID of a fetch that has no session.
const NO_SESSION: i32 = 0;
/// The session epoch of a full fetch that asks for a new session.
const INITIAL_EPOCH: i32 = 0;
/// The session epoch of a full fetch that wants no session.
const FINAL_EPOCH: i32 = -1;

/// The partitions that a request reads.
#[derive(Debug)]
pub struct FetchContext {
    /// In read order.
    pub targets: Vec<FetchTarget>,
    kind: Kind,
}

/// What a fetch's session contributes to its response.
#[derive(Debug, PartialEq, Eq)]
pub struct FinishedFetch {
    /// For each target, whether the response includes it.
    pub included: Vec<bool>,
    pub session_id: i32,
}

#[derive(Debug)]
enum Kind {
    Sessionless,
    New { by_id: bool },
    Incremental { id: i32, due: Due },
}

/// The fetch session cache.
#[derive(Debug)]
pub struct Sessions {
    slots: usize,
    budget: Budget,
    sessions: Mutex<HashMap<i32, Session>>,
}

#[derive(Debug)]
struct Session {
    by_id: bool,
    next_epoch: i32,
    used_ms: i64,
    partitions: Arc<Mutex<Partitions>>,
    /// The number of `partitions`.
    size: usize,
    memory: Option<Share>,
}

impl FetchContext {
    /// The session ID for an empty (throttled) response, which neither creates nor updates a session.
    pub fn session_id(&self) -> i32 {
        if let Kind::Incremental { id, .. } = self.kind { id } else { NO_SESSION }
    }
}

impl FetchTargets for FetchContext {
    fn targets(&self) -> &[FetchTarget] {
        &self.targets
    }

    fn partition_count(&self) -> usize {
        let Kind::Incremental { due, .. } = &self.kind else { return self.targets.len() };
        due.session_size()
    }

    fn session(&self) -> Option<(&Arc<FetchWaiter>, &[u64])> {
        let Kind::Incremental { due, .. } = &self.kind else { return None };
        Some((&due.waiter, &due.keys))
    }

    fn add_changed(&mut self) -> bool {
        let Kind::Incremental { due, .. } = &mut self.kind else { return false };
        due.update(&mut self.targets)
    }
}

impl Session {
    /// Charges the session's current size. Returns whether it fits.
    fn try_charge(&mut self, budget: &Budget) -> bool {
        let partitions = lock(&self.partitions);
        self.size = partitions.len();
        let bytes = SESSION_BYTES + TOPIC_BYTES * partitions.topics() + PARTITION_BYTES * self.size;
        if self.memory.as_ref().is_none_or(|share| share.bytes() != bytes) {
            // Release the old charge first, so that it does not count against the new one.
            self.memory = None;
            if budget.used() + bytes <= budget.total() {
                self.memory = Some(budget.charge(bytes));
            }
        }
        self.memory.is_some()
    }
}

fn lock<T>(mutex: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Sessions {
    /// Creates a cache for at most `slots` sessions.
    pub fn new(slots: usize) -> Self {
        Self { slots, budget: Budget::new(usize::MAX), sessions: Mutex::default() }
    }

    /// Also limits the memory of the sessions.
    pub(crate) fn with_budget(self, budget: Budget) -> Self {
        Self { budget, ..self }
    }

    pub fn len(&self) -> usize {
        self.lock().len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, HashMap<i32, Session>> {
        lock(&self.sessions)
    }

    /// Starts a fetch. An incremental request is merged into its session; a full request closes the session it refers
    /// to.
    ///
    /// # Errors
    /// - FETCH_SESSION_ID_NOT_FOUND if the session is unknown, or has outgrown the memory pool.
    /// - INVALID_FETCH_SESSION_EPOCH if the request does not have the session's next epoch.
    /// - FETCH_SESSION_TOPIC_ID_ERROR if the session and the request disagree on whether to use topic IDs.
    pub fn begin(&self, request: &FetchRequest, by_id: bool, now_ms: i64) -> Result<FetchContext, ErrorCode> {
        let mut sessions = self.lock();
        if request.session_epoch == INITIAL_EPOCH || request.session_epoch == FINAL_EPOCH {
            sessions.remove(&request.session_id);
            let kind =
                if request.session_epoch == INITIAL_EPOCH { Kind::New { by_id } } else { Kind::Sessionless };
            return Ok(FetchContext { targets: targets(request, by_id), kind });
        }

        let session = sessions.get_mut(&request.session_id).ok_or(ErrorCode::FetchSessionIdNotFound)?;
        if session.next_epoch != request.session_epoch {
            return Err(ErrorCode::InvalidFetchSessionEpoch);
        }
        if session.by_id != by_id {
            return Err(ErrorCode::FetchSessionTopicIdError);
        }

        lock(&session.partitions).apply(request, by_id);
        let fits = session.try_charge(&self.budget);
        if session.size == 0 {
            sessions.remove(&request.session_id);
            return Ok(FetchContext { targets: Vec::new(), kind: Kind::Sessionless });
        }
        if !fits {
            sessions.remove(&request.session_id);
            return Err(ErrorCode::FetchSessionIdNotFound);
        }

        session.next_epoch = if session.next_epoch == i32::MAX { 1 } else { session.next_epoch + 1 };
        session.used_ms = now_ms;
        let mut due = Due::of(&session.partitions);
        drop(sessions);

        let mut targets = Vec::new();
        due.update(&mut targets);
        Ok(FetchContext { targets, kind: Kind::Incremental { id: request.session_id, due } })
    }

    /// Completes a fetch by recording its results in the session. `results` has one entry per target, in the same
    /// order.
    pub fn finish(
        &self,
        fetch_context: &FetchContext,
        results: &[FetchedPartition],
        now_ms: i64,
    ) -> FinishedFetch {
        let with_all_partitions =
            |session_id: i32| FinishedFetch { included: vec![true; results.len()], session_id };

        match &fetch_context.kind {
            Kind::Sessionless => with_all_partitions(NO_SESSION),
            Kind::New { by_id } => {
                with_all_partitions(self.create(&fetch_context.targets, *by_id, results, now_ms))
            }
            // If the session was closed or evicted during the fetch, the client finds out on its next request.
            Kind::Incremental { id, due } => {
                if is_too_costly_to_cache(&fetch_context.targets, results) {
                    self.lock().remove(id);
                }
                FinishedFetch {
                    included: due.record_response(&fetch_context.targets, results),
                    session_id: *id,
                }
            }
        }
    }

    /// Caches a session for the partitions of a full fetch. Returns its ID, or `NO_SESSION` if it cannot be cached.
    fn create(&self, targets: &[FetchTarget], by_id: bool, results: &[FetchedPartition], now_ms: i64) -> i32 {
        if targets.is_empty() || is_too_costly_to_cache(targets, results) {
            return NO_SESSION;
        }

        let mut sessions = self.lock();
        if !try_make_room(&mut sessions, self.slots, targets.len(), now_ms) {
            return NO_SESSION;
        }
        let id = unused_id(&sessions);

        let partitions = Arc::new(Mutex::new(Partitions::of(targets, results)));
        let mut session =
            Session { by_id, next_epoch: 1, used_ms: now_ms, partitions, size: 0, memory: None };
        if !session.try_charge(&self.budget) {
            // Free the memory of the idle sessions, and try again.
            sessions.retain(|_, cached| now_ms - cached.used_ms < IDLE_MS);
            if !session.try_charge(&self.budget) {
                return NO_SESSION;
            }
        }

        sessions.insert(id, session);
        id
    }
}

/// Picks a random, positive session ID that is not in use.
fn unused_id(sessions: &HashMap<i32, Session>) -> i32 {
    loop {
        // The shift leaves 31 bits.
        let id = i32::try_from(entropy() >> 33).unwrap_or(i32::MAX);
        if id != NO_SESSION && !sessions.contains_key(&id) {
            return id;
        }
    }
}

/// Lists the partitions of a full fetch. As in Kafka, a partition that appears several times in the request is listed
/// once, where it first appears, but with the values of its last entry.
fn targets(request: &FetchRequest, by_id: bool) -> Vec<FetchTarget> {
    let mut positions: HashMap<_, HashMap<i32, usize>> = HashMap::new();
    let mut targets = Vec::new();
    for topic in &request.topics {
        let key = Arc::new(topic_key(by_id, topic.name.clone(), topic.topic_id));
        // A topic name may be long, so it is hashed once for all its partitions.
        let positions = positions.entry(Arc::clone(&key)).or_default();
        for wanted in &topic.partitions {
            let target = FetchTarget { topic: Arc::clone(&key), wanted: decode(wanted) };
            match positions.entry(wanted.partition) {
                Entry::Occupied(position) => targets[*position.get()] = target,
                Entry::Vacant(position) => {
                    position.insert(targets.len());
                    targets.push(target);
                }
            }
        }
    }
    targets
}

fn decode(wanted: &FetchPartition) -> PartitionFetch {
    PartitionFetch {
        partition: wanted.partition,
        offset: wanted.fetch_offset,
        max_bytes: usize::try_from(wanted.partition_max_bytes).unwrap_or(0),
        current_leader_epoch: LeaderEpoch::new(wanted.current_leader_epoch),
        last_fetched_epoch: LeaderEpoch::new(wanted.last_fetched_epoch),
    }
}

/// Whether a session must not be cached because it has too many unknown partitions or an overlong topic name.
fn is_too_costly_to_cache(targets: &[FetchTarget], results: &[FetchedPartition]) -> bool {
    let is_unknown = |result: &FetchedPartition| {
        matches!(
            result.error,
            Some(
                ErrorCode::UnknownTopicOrPartition
                    | ErrorCode::UnknownTopicId
                    | ErrorCode::TopicAuthorizationFailed
            )
        )
    };
    let has_overlong_name =
        |target: &FetchTarget| matches!(&*target.topic, TopicKey::Name(name) if name.len() > MAX_NAME);

    let unknown = results.iter().filter(|result| is_unknown(result)).count();
    unknown > MAX_UNKNOWN || targets.iter().any(has_overlong_name)
}

/// Makes room in the cache for a new fetch session of `partitions` partitions, evicting a cached session if needed.
/// Returns false if the cache is full and no session can be evicted.
fn try_make_room(sessions: &mut HashMap<i32, Session>, slots: usize, partitions: usize, now_ms: i64) -> bool {
    if sessions.len() < slots {
        return true;
    }

    let Some(victim) = choose_victim(sessions, partitions, now_ms) else { return false };
    sessions.remove(&victim);
    true
}

/// Returns the session that has been idle longest. If none is idle, returns the smallest one, provided that it has
/// fewer than `partitions` partitions.
fn choose_victim(sessions: &HashMap<i32, Session>, partitions: usize, now_ms: i64) -> Option<i32> {
    let idle = sessions.iter().filter(|(_, session)| now_ms - session.used_ms > IDLE_MS);
    if let Some((id, _)) = idle.min_by_key(|(_, session)| session.used_ms) {
        return Some(*id);
    }

    let (id, smallest) = sessions.iter().min_by_key(|(_, session)| (session.size, session.used_ms))?;
    (smallest.size < partitions).then_some(*id)
}

#[cfg(test)]
mod tests {
    use alluvium_protocol::messages::fetch::{FetchTopic, ForgottenTopic};

    use super::*;

    fn request(id: i32, epoch: i32, partitions: &[i32]) -> FetchRequest {
        let partitions = partitions
            .iter()
            .map(|partition| FetchPartition { partition: *partition, ..FetchPartition::default() });
        FetchRequest {
            session_id: id,
            session_epoch: epoch,
            topics: vec![FetchTopic {
                name: "t".into(),
                partitions: partitions.collect(),
                ..FetchTopic::default()
            }],
            ..FetchRequest::default()
        }
    }

    fn result(high_watermark: i64) -> FetchedPartition {
        FetchedPartition { high_watermark, log_start_offset: 0, ..FetchedPartition::default() }
    }

    fn served(fetch_context: &FetchContext) -> Vec<i32> {
        fetch_context.targets.iter().map(|target| target.wanted.partition).collect()
    }

    fn create(sessions: &Sessions, partitions: &[i32], now_ms: i64) -> i32 {
        let fetch_context = sessions.begin(&request(0, 0, partitions), false, now_ms).unwrap();
        let results = vec![result(0); partitions.len()];
        sessions.finish(&fetch_context, &results, now_ms).session_id
    }

    #[tokio::test(start_paused = true)]
    async fn only_partitions_that_may_have_changed_are_read_and_those_with_records_rotate() {
        let sessions = Sessions::new(10);
        let id = create(&sessions, &[0, 1, 2], 0);
        let mut epoch = 0;
        let mut fetch =
            |listed: &[i32], forgotten: &[i32], expected: &[i32], results: &[FetchedPartition]| {
                epoch += 1;
                let partitions = forgotten.to_vec();
                let forgotten_topics =
                    vec![ForgottenTopic { name: "t".into(), partitions, ..Default::default() }];
                let request = FetchRequest { forgotten_topics, ..request(id, epoch, listed) };
                let fetch_context = sessions.begin(&request, false, 0).unwrap();
                assert_eq!(served(&fetch_context), expected, "in epoch {epoch}");
                sessions.finish(&fetch_context, results, 0).included
            };

        let with_records =
            FetchedPartition { records: vec![log_store::LogSlice::Bytes("x".into())], ..result(5) };
        assert_eq!(fetch(&[], &[], &[0, 1, 2], &[with_records, result(0), result(1)]), [true, false, true]);
        // The client is at the end of partition 1 only.
        assert_eq!(fetch(&[], &[], &[2, 0], &[result(1), result(5)]), [false, false]);

        let failed =
            FetchedPartition { error: Some(ErrorCode::UnknownTopicOrPartition), ..Default::default() };
        assert_eq!(fetch(&[7], &[2, 0, 9], &[7], std::slice::from_ref(&failed)), [true]);
        assert_eq!(fetch(&[1], &[], &[1, 7], &[result(0), failed]), [false, true]);
        assert_eq!(fetch(&[], &[], &[7], &[result(0)]), [true]);
        assert!(fetch(&[], &[], &[], &[]).is_empty());

        tokio::time::advance(partitions::SWEEP_INTERVAL).await;
        assert_eq!(fetch(&[], &[], &[1, 7], &[result(0), result(0)]), [false, false]);
    }

    #[test]
    fn unknown_session_wrong_epoch_and_topic_id_mismatch_return_errors() {
        let sessions = Sessions::new(10);
        let id = create(&sessions, &[0], 0);
        let code = |request: &FetchRequest, by_id| sessions.begin(request, by_id, 0).unwrap_err();
        assert_eq!(code(&request(id ^ 1, 1, &[]), false), ErrorCode::FetchSessionIdNotFound);
        assert_eq!(code(&request(id, 2, &[]), false), ErrorCode::InvalidFetchSessionEpoch);
        assert_eq!(code(&request(id, 1, &[]), true), ErrorCode::FetchSessionTopicIdError);
        let fetch_context = sessions.begin(&request(id, -1, &[0]), false, 0).unwrap();
        assert_eq!(sessions.finish(&fetch_context, &[result(0)], 0).session_id, 0);
        assert_eq!(code(&request(id, 1, &[]), false), ErrorCode::FetchSessionIdNotFound);
    }

    #[test]
    fn epochs_wrap_to_one() {
        let sessions = Sessions::new(10);
        let id = create(&sessions, &[0], 0);
        sessions.lock().get_mut(&id).unwrap().next_epoch = i32::MAX;
        sessions.begin(&request(id, i32::MAX, &[]), false, 0).unwrap();
        assert!(sessions.begin(&request(id, 1, &[]), false, 0).is_ok());
    }

    /// A session tolerates a few unknown partitions, which may be created later. A session with many is not cached, to
    /// save memory.
    #[test]
    fn sessions_with_many_unknown_partitions_are_not_cached() {
        let sessions = Sessions::new(10);
        let failed =
            FetchedPartition { error: Some(ErrorCode::UnknownTopicOrPartition), ..Default::default() };
        let many: Vec<i32> = (0..=MAX_UNKNOWN as i32).collect();
        let fetch_context = sessions.begin(&request(0, 0, &many), false, 0).unwrap();
        assert_eq!(sessions.finish(&fetch_context, &vec![failed.clone(); many.len()], 0).session_id, 0);
        let few = &many[1..];
        let fetch_context = sessions.begin(&request(0, 0, few), false, 0).unwrap();
        let id = sessions.finish(&fetch_context, &vec![failed.clone(); few.len()], 0).session_id;
        assert!(id > 0);
        let fetch_context = sessions.begin(&request(id, 1, &many[..1]), false, 0).unwrap();
        assert_eq!(fetch_context.targets.len(), many.len());
        assert_eq!(
            sessions.finish(&fetch_context, &vec![failed; many.len()], 0),
            FinishedFetch { included: vec![true; many.len()], session_id: id }
        );
        assert_eq!(
            sessions.begin(&request(id, 2, &[]), false, 0).unwrap_err(),
            ErrorCode::FetchSessionIdNotFound
        );
        let mut long = request(0, 0, &[0]);
        long.topics[0].name = "x".repeat(MAX_NAME + 1).as_str().into();
        let fetch_context = sessions.begin(&long, false, 0).unwrap();
        assert_eq!(
            sessions
                .finish(
                    &fetch_context,
                    &[FetchedPartition {
                        error: Some(ErrorCode::UnknownTopicOrPartition),
                        ..Default::default()
                    }],
                    0
                )
                .session_id,
            0
        );
    }

    #[test]
    fn sessions_stay_within_their_pool() {
        let budget = Budget::new(32 << 10);
        let sessions = Sessions::new(10).with_budget(budget.clone());
        let many = Vec::from_iter(0..100);
        assert!(create(&sessions, &many, 0) > 0);
        assert_eq!(create(&sessions, &many, 0), 0);
        let small = create(&sessions, &[0], 0);
        assert!(sessions.begin(&request(small, 1, &[1]), false, 0).is_ok());
        let outgrown = sessions.begin(&request(small, 2, &many), false, 0);
        assert_eq!(outgrown.unwrap_err(), ErrorCode::FetchSessionIdNotFound);
        let later = create(&sessions, &many, IDLE_MS);
        sessions.begin(&request(later, -1, &[]), false, IDLE_MS).unwrap();
        assert_eq!(budget.used(), 0, "the idle session made room");
    }

    #[test]
    fn full_cache_evicts_idle_or_smaller_sessions() {
        let sessions = Sessions::new(2);
        let (a, b) = (create(&sessions, &[0], 0), create(&sessions, &[0, 1], 1));
        assert_eq!(create(&sessions, &[0], 2), 0, "neither idle nor smaller: no session");
        let c = create(&sessions, &[0, 1], 3);
        assert!(c > 0 && sessions.len() == 2);
        assert_eq!(
            sessions.begin(&request(a, 1, &[]), false, 3).unwrap_err(),
            ErrorCode::FetchSessionIdNotFound
        );
        sessions.begin(&request(c, 1, &[]), false, IDLE_MS).unwrap();
        assert!(create(&sessions, &[0], IDLE_MS + 2) > 0);
        assert_eq!(
            sessions.begin(&request(b, 1, &[]), false, IDLE_MS).unwrap_err(),
            ErrorCode::FetchSessionIdNotFound
        );
        assert_eq!(create(&Sessions::new(0), &[0], 0), 0);
    }
}
