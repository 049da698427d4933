//! When a record is due for its first delivery.

use alluvium_service_core::append::delivery_headers::DeliveryOption;

/// What a record's headers say about its delay.
#[derive(Default)]
pub(crate) struct Delay {
    after_ms: Option<i64>,
    at_ms: Option<i64>,
}

impl Delay {
    pub(crate) fn note(&mut self, option: DeliveryOption) {
        match option {
            DeliveryOption::Delay(ms) => self.after_ms = Some(ms),
            DeliveryOption::At(ms) => self.at_ms = Some(ms),
            DeliveryOption::Priority(_) | DeliveryOption::TimeToLive(_) => {}
        }
    }

    /// The header's time, or else the timestamp plus the header's delay, or else plus the queue's. A record without a
    /// delay has `None` instead of its timestamp, so that it is due at once even if the producer's clock is ahead.
    pub(crate) fn due_ms(&self, timestamp: i64, queue_delay_ms: i64) -> Option<i64> {
        let delay_ms = self.after_ms.unwrap_or(queue_delay_ms);
        self.at_ms.or((delay_ms > 0).then(|| timestamp.saturating_add(delay_ms)))
    }
}
