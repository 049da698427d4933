//! What the coordinator runtime needs from the state that it replicates.

use consumer_groups::{Outcome, Producer, ProducerId, Record, Token};

/// The coordinator state of one partition. Implementations are synchronous, read no clock and only modify memory. They
/// return records that describe their changes, which the coordinator runtime (`Host`) appends to the log. Replaying
/// those records must reproduce the same state.
pub(crate) trait StateMachine: Send + 'static {
    type Request: Send;
    type Response: Send + 'static;

    /// Applies one record of the partition; called in order of offset.
    ///
    /// # Errors
    /// The record cannot be decoded. The state is left unchanged.
    fn replay(&mut self, key: &[u8], value: Option<&[u8]>) -> Result<(), String>;

    /// Replays one record that belongs to a producer's transaction. The transaction may later turn out to be aborted.
    ///
    /// # Errors
    /// As [`StateMachine::replay`].
    fn replay_in_transaction(
        &mut self,
        _producer: Producer,
        _key: &[u8],
        _value: Option<&[u8]>,
    ) -> Result<(), String> {
        Err("this topic has no transactions".to_owned())
    }

    /// Called when a producer's transaction commits or aborts, including during replay.
    fn end_transaction(&mut self, _producer_id: ProducerId, _commits: bool, _now_ms: i64) {}

    /// Called after the whole partition has been replayed, before any request or tick.
    fn loaded(&mut self, now_ms: i64) -> Outcome<Self::Response>;

    /// Handles a request. The response is tagged with `token` and may be returned in a later `Outcome`.
    fn handle(&mut self, request: Self::Request, token: Token, now_ms: i64) -> Outcome<Self::Response>;

    /// When [`StateMachine::tick`] is next due. Any other method call may change this.
    fn next_deadline(&self) -> Option<i64>;

    /// Called before each tick. Stored state must expire `ms` later, because the clock may be that far ahead.
    fn delay_expiry(&mut self, _ms: i64) {}

    /// Does the work that is due at `now_ms`.
    fn tick(&mut self, now_ms: i64) -> Outcome<Self::Response>;

    /// Shifts all deadlines by `by_ms` after a system clock adjustment, so that timeouts keep their duration.
    fn on_clock_jump(&mut self, by_ms: i64);

    /// The total size of the keys and values that `snapshot_records` would return.
    fn live_bytes(&self) -> usize;

    /// A snapshot of the whole state, as records.
    fn snapshot_records(&self) -> Vec<Record>;
}
