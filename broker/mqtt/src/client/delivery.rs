//! Delivers messages to a client, and handles its acknowledgements of them.
//!
//! The *feed* finds the messages for the client's subscriptions. The *window* holds each delivery until the client has
//! completed it: with PUBACK for QoS 1, and with PUBREC and then PUBCOMP for QoS 2. Between those two, the broker
//! *releases* the message with PUBREL.

use std::task::Poll;

use alluvium_service::operations::mqtt::{Delivery, Outgoing, Source};

use super::Client;
use crate::{
    packet::Ack,
    reason::{Code, Reason},
};

impl Client {
    /// Adds messages to `replies` until that has `max_bytes`, or the window is full.
    ///
    /// Returns true if there is still room, so that the connection should wait for the feed.
    pub(crate) async fn deliver(&mut self, max_bytes: usize) -> Result<bool, Reason> {
        while self.window.has_room() && self.replies.bytes.len() < max_bytes {
            if let Some(outgoing) = self.window.first_to_resend() {
                if Box::pin(self.resend(outgoing)).await?.is_pending() {
                    return Ok(true);
                }
                continue;
            }

            let Some(delivery) = self.feed.pop()? else {
                // The session's stored position keeps the log from being trimmed, so it must not fall far behind.
                if self.session.is_position_outdated(&self.feed) {
                    self.save_soon();
                }
                return Ok(true);
            };
            self.send(delivery);
        }
        Ok(false)
    }

    pub(super) fn handle_puback(&mut self, packet_id: u16) {
        if self.window.find(packet_id).is_some_and(|outgoing| outgoing.qos == 1) {
            self.window.complete(packet_id);
        }
    }

    pub(super) fn handle_pubrec(&mut self, packet_id: u16, is_success: bool) {
        let Some(outgoing) = self.window.find(packet_id) else {
            if is_success {
                self.replies.ack(Ack::Pubrel, packet_id, Code::UnknownPacketId);
            }
            return;
        };
        if outgoing.qos != 2 {
            return;
        }

        if is_success {
            outgoing.is_released = true;
            // After PUBREL, the client would take a repetition of the message for a new one.
            self.save_before_replies();
            self.replies.ack(Ack::Pubrel, packet_id, Code::Success);
        } else {
            self.window.complete(packet_id);
        }
    }

    pub(super) fn handle_pubcomp(&mut self, packet_id: u16) {
        if self.window.find(packet_id).is_some_and(|outgoing| outgoing.is_released) {
            self.window.complete(packet_id);
        }
    }

    /// Sends a message for the first time. One that is larger than the client allows counts as delivered.
    fn send(&mut self, mut delivery: Delivery) {
        let qos = delivery.qos;
        let source = delivery.source;
        let packet_id = if qos > 0 { self.window.next_packet_id() } else { 0 };
        // A message of a shared subscription is locked in its share group. Accepting the claim acknowledges it there.
        let claim = delivery.claim.take();

        let is_duplicate = false;
        let is_sent = self.replies.publish(&delivery, packet_id, is_duplicate);
        if is_sent && qos > 0 {
            self.window.add(Outgoing { packet_id, source, qos, is_released: false }, claim);
        } else if let Some(claim) = claim {
            claim.accept();
        }

        // The session stores nothing about the messages of a share group.
        if source == Source::Shared {
            return;
        }
        if qos == 2 {
            // A later connection must send the message with the same packet ID, by which the client knows it.
            self.save_before_replies();
        } else {
            self.save_soon();
        }
    }

    /// Continues the first delivery that an earlier connection has left. If the result is pending, the message is not
    /// loaded yet: try again after waiting for the feed.
    async fn resend(&mut self, outgoing: Outgoing) -> Result<Poll<()>, Reason> {
        let Outgoing { packet_id, source, qos, is_released } = outgoing;
        let reloaded = if is_released { Poll::Ready(None) } else { self.feed.reload(source, qos).await? };
        let Poll::Ready(delivery) = reloaded else { return Ok(Poll::Pending) };
        self.window.remove_first_to_resend();

        let is_duplicate = true;
        if let Some(delivery) = delivery
            && self.replies.publish(&delivery, packet_id, is_duplicate)
        {
            self.window.add(outgoing, None);
        } else if qos != 1 {
            // The QoS 2 message is released or gone, but the client may still hold its packet ID. PUBREL frees that.
            if is_released {
                self.save_soon();
            } else {
                self.save_before_replies();
            }
            self.replies.ack(Ack::Pubrel, packet_id, Code::Success);
            self.window.add(Outgoing { is_released: true, ..outgoing }, None);
        }
        Ok(Poll::Ready(()))
    }
}
