//! The loop that hands a queue's failed records to their destination.

use std::{convert::Infallible, sync::Arc};

use alluvium_service_core::{broker::Broker, error::ServiceError};
use tokio::time::sleep;

use super::{HostedQueue, STORE_DELAY};
use crate::queues::{
    dead_letters::{self, Dead, Fate},
    drops,
    settings::Settings,
};

/// Maximum number of dead-letter records per write.
const MAX_DEAD_LETTERS: usize = 1000;

impl HostedQueue {
    /// Tries the failed records in turn, so that those that have to wait do not hold up the others.
    pub(super) async fn write_dead_letters(
        self: &Arc<Self>,
        broker: &Arc<Broker>,
    ) -> Result<Infallible, ServiceError> {
        let mut has_warned = false;
        let mut from = 0;
        loop {
            let Some((dead, settings)) = self.next_dead(broker, from)? else {
                // Start over, and sleep only if no failed record is left at all.
                if std::mem::take(&mut from) == 0 {
                    has_warned = false;
                    self.dead_lettering.notified().await;
                }
                continue;
            };

            let obstacle = match dead_letters::write(broker, self, &settings, &dead).await {
                Ok(fates) => {
                    self.apply_fates(broker, &dead, &fates)?;
                    if !fates.is_empty() {
                        from = dead[fates.len() - 1].offset + 1;
                    }
                    let waiting = fates.iter().find_map(|fate| match fate {
                        Fate::Waiting(reason) => Some(reason),
                        _ => None,
                    });
                    waiting.map(|reason| (reason.meaning().to_owned(), STORE_DELAY / 4))
                }
                Err(error) => Some((error.reason.to_string(), STORE_DELAY)),
            };
            let Some((reason, pause)) = obstacle else {
                // Unless an earlier record is waiting, begin at the lowest offset again, so that the letters keep their
                // order.
                if !has_warned {
                    from = 0;
                }
                tokio::task::yield_now().await;
                continue;
            };

            if !has_warned {
                has_warned = true;
                tracing::warn!(
                    group = self.group,
                    topic = settings.dead_letters,
                    "failed to write dead-letter records; will retry: {reason}"
                );
            }
            sleep(pause).await;
        }
    }

    /// The failed records for one write, from offset `from` on.
    fn next_dead(&self, broker: &Broker, from: i64) -> Result<Option<(Vec<Dead>, Settings)>, ServiceError> {
        let next = self.with(broker, |queue, settings, _| {
            let mut dead = queue.dead().skip_while(|record| record.offset < from).peekable();
            // The records of one write are either all dropped, or none is.
            let drops = settings.drops(dead.peek()?.cause);
            let dead = dead.filter(|record| settings.drops(record.cause) == drops).take(MAX_DEAD_LETTERS);
            let dead = dead.map(|record| Dead {
                offset: record.offset,
                count: record.delivery_count,
                cause: record.cause,
                reason: queue.reason(record.offset),
            });
            Some((dead.collect(), settings.clone()))
        });
        Ok(next?.flatten())
    }

    fn apply_fates(&self, broker: &Broker, dead: &[Dead], fates: &[Fate]) -> Result<(), ServiceError> {
        for same in fates.chunk_by(PartialEq::eq) {
            if let Fate::Dropped(reason) = same[0] {
                drops::report(broker, self, reason, same.len() as u64);
            }
        }

        self.change(broker, |queue, _, now_ms| {
            for (Dead { offset, .. }, fate) in dead.iter().zip(fates) {
                match fate {
                    Fate::Kept => queue.revive(*offset, now_ms + STORE_DELAY.as_millis() as i64),
                    Fate::Moved | Fate::Dropped(_) => queue.archive_failed(*offset, *fate == Fate::Moved),
                    Fate::Waiting(_) => {}
                }
            }
            if queue.is_changed() {
                self.storing.notify_one();
            }
        })?;
        Ok(())
    }
}
