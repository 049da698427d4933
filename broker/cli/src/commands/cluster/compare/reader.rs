//! Reads one copy of a partition, a record at a time.

use std::{collections::BTreeMap, ops::Range, sync::Arc, time::Duration};

use alluvium_client::{
    Client, TopicPartition,
    consumer::{FetchOptions, Fetcher, TIMEOUT},
    failure::{Exit, Failure},
};
use alluvium_formats::records::json::ConsumedRecord;

/// Reads the committed records of a partition up to an offset.
pub(super) struct Reader<'a> {
    partition: &'a TopicPartition,
    /// `None` at the end.
    fetcher: Option<Fetcher>,
    /// Fetched, but not yet returned.
    records: std::vec::IntoIter<ConsumedRecord>,
    /// Exclusive.
    end: i64,
}

impl<'a> Reader<'a> {
    pub(super) fn new(client: &Arc<Client>, partition: &'a TopicPartition, offsets: Range<i64>) -> Self {
        let mut reader = Self { partition, fetcher: None, records: Default::default(), end: offsets.end };
        if !offsets.is_empty() {
            let starts = BTreeMap::from([(partition.clone(), offsets.start)]);
            let options = FetchOptions {
                read_committed: true,
                max_wait: Duration::from_millis(50),
                ..Default::default()
            };
            reader.fetcher = Some(Fetcher::start(Arc::clone(client), starts, options));
        }
        reader
    }

    pub(super) async fn next(&mut self) -> Result<Option<ConsumedRecord>, Failure> {
        while self.records.as_slice().is_empty()
            && let Some(fetcher) = &mut self.fetcher
        {
            let Ok(Some(fetched)) = tokio::time::timeout(TIMEOUT, fetcher.next()).await else {
                let message = format!("{} cannot be read to its end", self.partition);
                let failure = Failure::local(Exit::Unreachable, "TIMED_OUT", &*self.partition.topic, message);
                return Err(failure.hint("is a transaction open? alluvium transaction list"));
            };

            let fetched = fetched?;
            if fetched.next_offset >= self.end {
                self.fetcher = None;
            }
            self.records = fetched.records.into_iter();
        }
        Ok(self.records.next().filter(|record| record.offset < self.end))
    }
}
