//! The appends that wait only for this replica's disk (`acks=1`).

use std::{collections::VecDeque, sync::Mutex};

use log_store::LogId;

use crate::{
    ReplicationError,
    appends::completion::{Appended, Ticket},
    lock,
};

/// In the order of their log indexes. Each gets exactly one result.
#[derive(Default)]
pub(super) struct LocalAcks(Mutex<VecDeque<(u64, Appended, Ticket)>>);

impl LocalAcks {
    pub(super) fn add(&self, index: u64, appended: Appended, ticket: Ticket) {
        lock(&self.0).push_back((index, appended, ticket));
    }

    pub(super) fn succeed_through(&self, durable: u64) {
        let mut waiting = lock(&self.0);
        while let Some((_, appended, ticket)) = waiting.pop_front_if(|(index, ..)| *index <= durable) {
            ticket.succeed(appended);
        }
    }

    /// The appends after `last` fail with `NotLeader`.
    pub(super) fn truncate(&self, last: Option<LogId>) {
        lock(&self.0).retain(|(index, ..)| last.is_some_and(|last| *index <= last.index));
    }

    pub(super) fn fail_all(&self, error: &ReplicationError) {
        let waiting = std::mem::take(&mut *lock(&self.0));
        waiting.into_iter().for_each(|(.., ticket)| ticket.fail(error));
    }
}
