//! The deliveries with QoS 1 and 2 that the client has not completed with PUBACK or PUBCOMP.

use std::collections::VecDeque;

use alluvium_service::operations::mqtt::{Claim, Outgoing, Source};

/// The most deliveries in flight, whatever the client's receive maximum.
const MAX_IN_FLIGHT: usize = 256;
/// The capacity that an empty window keeps.
const IDLE_CAPACITY: usize = 4;

pub(crate) struct Window {
    /// The deliveries that this connection has sent.
    in_flight: VecDeque<InFlight>,
    /// The deliveries of an earlier connection, which have to be sent again before any others.
    to_resend: VecDeque<Outgoing>,
    max_in_flight: usize,
    last_packet_id: u16,
}

struct InFlight {
    outgoing: Outgoing,
    /// The lock on a message of a shared subscription.
    claim: Option<Claim>,
}

impl Window {
    pub(crate) fn new(to_resend: Vec<Outgoing>, receive_maximum: usize) -> Self {
        let last_packet_id = to_resend.last().map_or(0, |outgoing| outgoing.packet_id);
        Self {
            in_flight: VecDeque::new(),
            to_resend: to_resend.into(),
            max_in_flight: receive_maximum.min(MAX_IN_FLIGHT),
            last_packet_id,
        }
    }

    pub(crate) fn has_room(&self) -> bool {
        self.in_flight.len() < self.max_in_flight
    }

    pub(crate) fn first_to_resend(&self) -> Option<Outgoing> {
        self.to_resend.front().copied()
    }

    /// Removes the delivery that `first_to_resend` returns. If it was sent again, `add` it.
    pub(crate) fn remove_first_to_resend(&mut self) {
        self.to_resend.pop_front();
    }

    /// Returns a packet ID that is not in use. Call it only once there is nothing to send again.
    pub(crate) fn next_packet_id(&mut self) -> u16 {
        loop {
            // 0 is not a valid ID.
            self.last_packet_id = self.last_packet_id % u16::MAX + 1;
            if self.index_in_flight(self.last_packet_id).is_none() {
                return self.last_packet_id;
            }
        }
    }

    pub(crate) fn add(&mut self, outgoing: Outgoing, claim: Option<Claim>) {
        self.in_flight.push_back(InFlight { outgoing, claim });
    }

    /// Looks up a delivery. A client may also answer one of an earlier connection that has not been sent again.
    pub(crate) fn find(&mut self, packet_id: u16) -> Option<&mut Outgoing> {
        let sent = self.in_flight.iter_mut().map(|delivery| &mut delivery.outgoing);
        sent.chain(&mut self.to_resend).find(|outgoing| outgoing.packet_id == packet_id)
    }

    /// Removes a delivery that the client has completed. If it has a claim, acknowledges it in its share group.
    pub(crate) fn complete(&mut self, packet_id: u16) {
        self.to_resend.retain(|outgoing| outgoing.packet_id != packet_id);

        if let Some(index) = self.index_in_flight(packet_id)
            && let Some(InFlight { claim: Some(claim), .. }) = self.in_flight.remove(index)
        {
            claim.accept();
        }

        if self.in_flight.is_empty() {
            self.in_flight.shrink_to(IDLE_CAPACITY);
        }
    }

    /// The deliveries that a later connection has to send again. A share group redelivers its messages itself.
    pub(crate) fn to_store(&self) -> Vec<Outgoing> {
        let sent = self.in_flight.iter().map(|delivery| &delivery.outgoing);
        sent.chain(&self.to_resend).filter(|outgoing| outgoing.source != Source::Shared).copied().collect()
    }

    fn index_in_flight(&self, packet_id: u16) -> Option<usize> {
        self.in_flight.iter().position(|delivery| delivery.outgoing.packet_id == packet_id)
    }
}
