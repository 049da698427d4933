//! The appends that wait only for this replica's disk (`acks=1`).

use std::{collections::VecDeque, sync::Mutex};

use log_store::LogId;

use crate::{
    ReplicationError,
    appends::completion::{Appended, Ticket},
    lock,
};

/// Each append gets exactly one result.
#[derive(Default)]
pub(super) struct LocalAcks {
    /// In the order of their log indexes.
    pending: Mutex<VecDeque<PendingAck>>,
}

struct PendingAck {
    index: u64,
    appended: Appended,
    ticket: Ticket,
}

impl LocalAcks {
    pub(super) fn add(&self, index: u64, appended: Appended, ticket: Ticket) {
        lock(&self.pending).push_back(PendingAck { index, appended, ticket });
    }

    /// Acknowledges the appends up to and including log index `durable`.
    pub(super) fn succeed_through(&self, durable: u64) {
        let mut pending = lock(&self.pending);
        while let Some(ack) = pending.pop_front_if(|ack| ack.index <= durable) {
            ack.ticket.succeed(ack.appended);
        }
    }

    /// Drops the tickets of the appends after `last`, which fails them with `NotLeader`.
    pub(super) fn truncate(&self, last: Option<LogId>) {
        lock(&self.pending).retain(|ack| last.is_some_and(|last| ack.index <= last.index));
    }

    pub(super) fn fail_all(&self, error: &ReplicationError) {
        let pending = std::mem::take(&mut *lock(&self.pending));
        for ack in pending {
            ack.ticket.fail(error);
        }
    }
}
