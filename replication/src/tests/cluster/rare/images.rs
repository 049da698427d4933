//! Compares every image that a node publishes with the result of applying the whole metadata log, from offset 0.

use std::{cell::RefCell, collections::BTreeMap, sync::Arc};

use crate::{Partition, metadata::MetadataImage, tests::batches_of};

struct Reference {
    /// The image after each committed batch, by its next offset.
    images: BTreeMap<i64, MetadataImage>,
    /// The first difference. A panic would only restart the node's loop.
    difference: Option<String>,
}

thread_local!(static REFERENCE: RefCell<Option<Reference>> = const { RefCell::new(None) });

/// Starts checking the cluster that runs on this thread.
pub(super) fn begin() {
    REFERENCE
        .set(Some(Reference { images: BTreeMap::from([(0, MetadataImage::default())]), difference: None }));
}

/// The offset up to which any node has published the metadata.
pub(super) fn end() -> i64 {
    REFERENCE.with_borrow(|it| *it.as_ref().unwrap().images.last_key_value().unwrap().0)
}

/// Forgets the metadata after `end`, because a backup is restored.
pub(super) fn rewind(end: i64) {
    REFERENCE.with_borrow_mut(|it| it.as_mut().unwrap().images.retain(|offset, _| *offset <= end));
}

pub(super) fn difference() -> Option<String> {
    REFERENCE.with_borrow(|it| it.as_ref().unwrap().difference.clone())
}

/// Called by a node before it publishes an image of its replica `metadata`.
pub(crate) fn check(image: &MetadataImage, metadata: &Partition) {
    REFERENCE.with_borrow_mut(|reference| {
        let Some(Reference { images, difference }) = reference else { return };
        let offset = image.next_offset;
        let mut last = images.last_key_value().unwrap().1.clone();
        while last.next_offset < offset {
            for batch in batches_of(metadata.read_applied(last.next_offset, 1 << 20, offset).unwrap()) {
                last.apply_batch(&batch).unwrap();
                images.insert(last.next_offset, last.clone());
            }
        }
        let mut published = image.clone();
        published.static_settings = Arc::default();
        let expected = images.get(&offset);
        if expected != Some(&published) {
            difference.get_or_insert_with(|| {
                format!("an image differs from the log: {published:?}, not {expected:?}")
            });
        }
    });
}
