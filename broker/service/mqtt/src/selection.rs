//! Decides on the leader which records the topic filters of a query select, and how much of the log it scans for them.
//!
//! A record's key is its subject (its MQTT topic name), so the key index can look up a filter without wildcards.

use std::{collections::HashSet, ops::Range, sync::Arc};

use alluvium_formats::mqtt;
use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    keys::{Keys, entry::Term},
};
use consumer_groups::assigned::PartitionId;
use futures_util::FutureExt;
use uuid::Uuid;

use super::filter_tree::FilterTree;

/// How much of the log one query looks at.
const MAX_SCANNED_BYTES: usize = 8 << 20;
/// The same, before the key index is asked instead.
const SCANNED_BEFORE_LOOKUP_BYTES: usize = 1 << 20;
/// Looking up more keys would cost more than that scan.
const MAX_LOOKUPS: usize = 64;
/// Up to this many filters are each compared with a key, which is faster than a tree.
const MAX_COMPARED: usize = 8;

pub(super) enum Selection {
    All,
    Few(Vec<String>),
    Many(FilterTree<()>),
}

impl Selection {
    pub(super) fn of(filters: Option<&[String]>) -> Self {
        let Some(filters) = filters else { return Self::All };
        if filters.len() <= MAX_COMPARED {
            return Self::Few(filters.to_vec());
        }

        let mut tree = FilterTree::default();
        for filter in filters {
            tree.insert(filter, 0, ());
        }
        Self::Many(tree)
    }

    pub(super) fn contains(&self, key: Option<&[u8]>) -> bool {
        let text = || str::from_utf8(key?).ok();
        match self {
            Self::All => true,
            Self::Few(filters) => {
                text().is_some_and(|key| filters.iter().any(|filter| mqtt::matches(filter, key)))
            }
            Self::Many(tree) => {
                let mut is_match = false;
                if let Some(subject) = text().filter(|key| mqtt::is_subject(key)) {
                    tree.visit(subject, |_| is_match = true);
                }
                is_match
            }
        }
    }
}

/// Whether the filters are keys that `skip_by_index` can look up.
pub(super) fn are_keys(filters: &[String]) -> bool {
    filters.len() <= MAX_LOOKUPS && filters.iter().all(|filter| mqtt::is_subject(filter))
}

/// How much of the log a query with these filters scans.
pub(super) fn scanned_bytes(filters: Option<&[String]>) -> usize {
    let Some(filters) = filters else { return MAX_SCANNED_BYTES };
    if are_keys(filters) {
        return SCANNED_BEFORE_LOOKUP_BYTES;
    }

    // A record takes one path through the tree for each arrangement of `+`.
    let arrangements: HashSet<Vec<usize>> =
        filters.iter().map(|filter| single_level_wildcards(filter)).collect();
    MAX_SCANNED_BYTES / (arrangements.len() / MAX_COMPARED + 1)
}

fn single_level_wildcards(filter: &str) -> Vec<usize> {
    filter.split('/').enumerate().filter(|(_, level)| *level == "+").map(|(at, _)| at).collect()
}

/// The first offset in `unread` that may have one of the keys, or its end. `None` if the key index cannot tell. An
/// index that is not loaded begins to load, and the scan goes on meanwhile.
pub(super) async fn skip_by_index(
    broker: &Arc<Broker>,
    topic: Uuid,
    keys: &[String],
    unread: Range<i64>,
) -> Option<i64> {
    let index = broker.state::<Keys>().open(broker, PartitionId::new(topic, 0)).ok()?;
    let indexed = index.reach(0).now_or_never()?.ok()?;

    let mut first = indexed.end.clamp(unread.start, unread.end);
    for key in keys {
        let offsets = index.range(index.hash(Term::Key(key.as_bytes())), unread.start, 1).await.ok()?;
        if let Some(offset) = offsets.first() {
            first = first.min(*offset);
        }
    }

    // The reader has to learn of records that retention has deleted meanwhile.
    let log_start = index.offsets().ok()?.log_start;
    (log_start <= unread.start).then_some(first)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_tree_selects_what_comparing_each_filter_selects() {
        let levels = ["", "a", "$a", "+", "#"];
        let mut names = Vec::from(levels.map(String::from));
        for at in 0..30 {
            let longer = levels.map(|level| format!("{}/{level}", names[at]));
            names.extend(longer);
        }

        for filter in names.iter().filter(|name| mqtt::is_filter(name)) {
            let selection = Selection::of(Some(&vec![filter.clone(); MAX_COMPARED + 1]));
            for key in &names {
                let expected = mqtt::is_subject(key) && mqtt::matches(filter, key);
                assert_eq!(selection.contains(Some(key.as_bytes())), expected, "{filter} {key}");
            }
        }
    }
}
