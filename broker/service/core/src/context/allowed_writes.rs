//! Remembers the topics that one authentication may write, so that the ACLs are not matched again for each produce request.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex, Weak},
};

use replication::metadata::access::Access;

use crate::lock;

/// Bounds the memory of a connection. Further topics are checked each time.
const MAX_NAME_BYTES: usize = 1024;

#[derive(Debug, Default)]
pub struct AllowedWrites(Mutex<Known>);

#[derive(Debug, Default)]
struct Known {
    /// The ACLs that have allowed `topics`, and whether the client's groups applied.
    access: Weak<Access>,
    has_groups: bool,
    name_bytes: usize,
    topics: BTreeSet<Box<str>>,
}

impl Known {
    fn is_for(&self, access: &Arc<Access>, has_groups: bool) -> bool {
        self.access.as_ptr() == Arc::as_ptr(access) && self.has_groups == has_groups
    }
}

impl AllowedWrites {
    pub(crate) fn contains(&self, access: &Arc<Access>, has_groups: bool, topic: &str) -> bool {
        let known = lock(&self.0);
        known.is_for(access, has_groups) && known.topics.contains(topic)
    }

    pub(crate) fn add(&self, access: &Arc<Access>, has_groups: bool, topic: &str) {
        let mut known = lock(&self.0);
        if !known.is_for(access, has_groups) {
            *known = Known { access: Arc::downgrade(access), has_groups, ..Known::default() };
        }

        let bytes = topic.len() + size_of::<Box<str>>();
        if known.name_bytes + bytes <= MAX_NAME_BYTES {
            known.name_bytes += bytes;
            known.topics.insert(topic.into());
        }
    }
}
