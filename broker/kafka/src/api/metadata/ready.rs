//! Keeps encoded answers about all topics for as long as they are true.

use std::sync::Arc;

use bytes::Bytes;
use replication::metadata::MetadataImage;

/// Most answers that are kept, one for each listener and version that clients use: with ten thousand partitions each takes half a megabyte.
const MOST: usize = 4;

/// The kept answers. The request that makes one locks them meanwhile, so that others that ask the same wait for it.
#[derive(Debug, Default)]
pub(crate) struct ReadyMetadata(pub(super) tokio::sync::Mutex<ReadyAnswers>);

/// See [`ReadyMetadata`].
#[derive(Debug, Default)]
pub(super) struct ReadyAnswers(Vec<ReadyAnswer>);

/// An encoded answer, and the state that it describes.
#[derive(Debug)]
pub(super) struct ReadyAnswer {
    pub(super) version: i16,
    pub(super) listener: usize,
    pub(super) image: Arc<MetadataImage>,
    /// Of the leaders in the answer.
    pub(super) leaders: u64,
    /// How many brokers it names.
    pub(super) brokers: usize,
    pub(super) frame: Bytes,
}

impl ReadyAnswers {
    /// The answer for clients of this version and listener, if there is one that describes `image` and, by version and number, the
    /// leaders and brokers of now.
    pub(super) fn find(
        &mut self,
        version: i16,
        listener: usize,
        image: &Arc<MetadataImage>,
        now: (u64, usize),
    ) -> Option<Bytes> {
        let is_asked = |answer: &ReadyAnswer| (answer.version, answer.listener) == (version, listener);
        self.0.retain(|answer| Arc::ptr_eq(&answer.image, image) && (answer.leaders, answer.brokers) == now);
        self.0.iter().find(|answer| is_asked(answer)).map(|answer| answer.frame.clone())
    }

    /// Keeps an answer in the place of the oldest.
    pub(super) fn keep(&mut self, answer: ReadyAnswer) {
        self.0.truncate(MOST - 1);
        self.0.insert(0, answer);
    }
}
