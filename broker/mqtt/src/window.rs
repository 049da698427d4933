//! The deliveries with QoS 1 and 2 that the client has not completed.

use std::collections::VecDeque;

use alluvium_service::operations::mqtt::{Claim, Outgoing, Source};

/// The most deliveries in flight, whatever the client's receive maximum.
const MAX_IN_FLIGHT: usize = 256;

pub(crate) struct Window {
    sent: VecDeque<(Outgoing, Option<Claim>)>,
    /// Those of an earlier connection, which have to be sent again before any others.
    unsent: VecDeque<Outgoing>,
    size: usize,
    last_id: u16,
}

impl Window {
    pub(crate) fn new(earlier: Vec<Outgoing>, receive_maximum: usize) -> Self {
        let last_id = earlier.last().map_or(0, |it| it.packet_id);
        Self {
            sent: VecDeque::new(),
            unsent: earlier.into(),
            size: receive_maximum.min(MAX_IN_FLIGHT),
            last_id,
        }
    }

    pub(crate) fn has_room(&self) -> bool {
        self.sent.len() < self.size
    }

    pub(crate) fn first_unsent(&self) -> Option<Outgoing> {
        self.unsent.front().copied()
    }

    /// Ends the turn of `first_unsent`. It stays in the window if it was sent.
    pub(crate) fn resent(&mut self, sent: Option<Outgoing>) {
        self.unsent.pop_front();
        self.sent.extend(sent.map(|it| (it, None)));
    }

    /// A packet ID that is not in use. Call it only after all of an earlier connection have been sent.
    pub(crate) fn next_id(&mut self) -> u16 {
        loop {
            self.last_id = self.last_id % u16::MAX + 1;
            if self.sent.iter().all(|(it, _)| it.packet_id != self.last_id) {
                return self.last_id;
            }
        }
    }

    pub(crate) fn add(&mut self, outgoing: Outgoing, claim: Option<Claim>) {
        self.sent.push_back((outgoing, claim));
    }

    /// A client may also answer a packet of an earlier connection that has not been sent again.
    pub(crate) fn find(&mut self, id: u16) -> Option<&mut Outgoing> {
        self.sent.iter_mut().map(|it| &mut it.0).chain(&mut self.unsent).find(|it| it.packet_id == id)
    }

    pub(crate) fn complete(&mut self, id: u16) {
        self.unsent.retain(|it| it.packet_id != id);
        let position = self.sent.iter().position(|(it, _)| it.packet_id == id);
        if let Some((_, Some(claim))) = position.and_then(|at| self.sent.remove(at)) {
            claim.accept();
        }
        if self.sent.is_empty() {
            self.sent.shrink_to(4);
        }
    }

    /// What a later connection has to send again.
    pub(crate) fn stored(&self) -> Vec<Outgoing> {
        self.sent
            .iter()
            .map(|it| &it.0)
            .chain(&self.unsent)
            .filter(|it| it.source != Source::Shared)
            .copied()
            .collect()
    }
}
