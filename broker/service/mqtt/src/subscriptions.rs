//! The subscriptions of a session, by filter, or for a shared one by its whole name.
//!
//! They are kept in copy-on-write pages, so that a large session stores only the pages that have changed.

use std::{collections::BTreeMap, ops::Bound, sync::Arc};

use alluvium_formats::mqtt::{self, SHARED};

use super::{
    hub::size_of_filter,
    sessions::{Page, Subscription},
};

pub(crate) const MAX_FILTER_LENGTH: usize = 1024;
const PAGE_LENGTH: usize = 128;
/// A limit on the number of subscriptions also limits their memory, to this much per 1,000.
const BYTES_PER_THOUSAND: usize = 2 << 20;
/// Up to this many filters are each compared with a subject (an MQTT topic name), which needs no allocations.
const MAX_COMPARED: usize = 32;

#[derive(Default)]
pub(crate) struct Subscriptions {
    pages: Vec<Page>,
    page_of: BTreeMap<String, usize>,
    bytes: usize,
}

impl Subscriptions {
    /// Joins the subscriptions in a session's record with those in its pages. An interrupted write can leave one in two places.
    pub(crate) fn load(inline: BTreeMap<String, Subscription>, pages: &[Page]) -> Self {
        let mut all = Self { pages: pages.to_vec(), ..Self::default() };
        for (at, page) in pages.iter().enumerate() {
            for name in page.keys() {
                all.remove(name);
                all.index(name, at);
            }
        }

        for (name, subscription) in inline {
            if all.get(&name).is_none() {
                all.insert(name, subscription);
            }
        }
        all
    }

    pub(crate) fn count(&self) -> usize {
        self.page_of.len()
    }

    /// Whether there are `limit` subscriptions, or they take as much memory as that many may.
    pub(crate) fn reaches(&self, limit: usize) -> bool {
        self.count() >= limit || self.bytes >= limit.div_ceil(1000) * BYTES_PER_THOUSAND
    }

    pub(crate) fn pages(&self) -> &[Page] {
        &self.pages
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&String, &Subscription)> {
        self.pages.iter().flat_map(|page| page.iter())
    }

    pub(crate) fn get(&self, name: &str) -> Option<&Subscription> {
        self.pages[*self.page_of.get(name)?].get(name)
    }

    /// Returns a subscription, whose page then counts as changed.
    pub(crate) fn get_mut(&mut self, name: &str) -> Option<&mut Subscription> {
        let at = *self.page_of.get(name)?;
        Arc::make_mut(&mut self.pages[at]).get_mut(name)
    }

    pub(crate) fn insert(&mut self, name: String, subscription: Subscription) {
        if let Some(known) = self.get_mut(&name) {
            *known = subscription;
            return;
        }

        let at = self.pages.iter().rposition(|page| page.len() < PAGE_LENGTH).unwrap_or(self.pages.len());
        if at == self.pages.len() {
            self.pages.push(Page::default());
        }
        self.index(&name, at);
        Arc::make_mut(&mut self.pages[at]).insert(name, subscription);
    }

    fn index(&mut self, name: &str, page: usize) {
        self.page_of.insert(name.to_owned(), page);
        self.bytes += size_of_filter(name);
    }

    /// Returns whether the subscription existed.
    pub(crate) fn remove(&mut self, name: &str) -> bool {
        let Some(at) = self.page_of.remove(name) else { return false };
        Arc::make_mut(&mut self.pages[at]).remove(name);
        self.bytes -= size_of_filter(name);
        true
    }

    /// Makes each subscription begin at `offset` at the latest.
    pub(crate) fn begin_by(&mut self, offset: i64) {
        for page in &mut self.pages {
            if page.values().any(|subscription| subscription.since > offset) {
                for subscription in Arc::make_mut(page).values_mut() {
                    subscription.since = subscription.since.min(offset);
                }
            }
        }
    }

    /// The subscriptions that match and are not shared, in the order of their filters.
    pub(crate) fn matching(&self, subject: &str) -> Vec<&Subscription> {
        let is_match = |name: &&String| !name.starts_with(SHARED) && mqtt::matches(name, subject);
        if self.count() <= MAX_COMPARED {
            return self.page_of.keys().filter(is_match).filter_map(|name| self.get(name)).collect();
        }
        let candidates = self.candidates(subject);
        candidates.iter().filter(is_match).filter_map(|name| self.get(name)).collect()
    }

    /// Includes each filter that matches. It walks the sorted names as a trie of their levels.
    fn candidates(&self, subject: &str) -> Vec<String> {
        let mut found = Vec::new();
        let mut prefixes = vec![String::new()];
        for level in subject.split('/') {
            for prefix in std::mem::take(&mut prefixes) {
                for next in [level, "+"].into_iter().filter(|next| next.len() <= MAX_FILTER_LENGTH) {
                    let longer = format!("{prefix}{next}");
                    if self.has_prefix(&longer) {
                        prefixes.push(longer + "/");
                    }
                }
                found.push(prefix + "#");
            }
        }

        for mut prefix in prefixes {
            found.push(format!("{prefix}#"));
            prefix.pop();
            found.push(prefix);
        }

        found.sort_unstable();
        found
    }

    fn has_prefix(&self, prefix: &str) -> bool {
        let mut later = self.page_of.range::<str, _>((Bound::Included(prefix), Bound::Unbounded));
        later.next().is_some_and(|(name, _)| name.starts_with(prefix))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_search_finds_what_comparing_each_filter_finds() {
        let levels = ["", "a", "ab", "$a", "+", "#"];
        let mut names = Vec::from(levels.map(String::from));
        for at in 0..42 {
            let longer = levels.map(|level| format!("{}/{level}", names[at]));
            names.extend(longer);
        }
        names.sort_unstable();
        for step in 1..5 {
            let mut all = Subscriptions::default();
            for (since, name) in (0..).zip(names.iter().filter(|name| mqtt::is_filter(name)).step_by(step)) {
                all.insert(
                    name.clone(),
                    Subscription { options: Default::default(), since, retained_after: None },
                );
            }
            assert!(all.count() > MAX_COMPARED);
            for subject in names.iter().filter(|name| mqtt::is_subject(name)) {
                let expected = all.iter().filter(|(name, _)| mqtt::matches(name, subject));
                let expected: Vec<_> = expected.map(|(_, subscription)| subscription).collect();
                assert_eq!(all.matching(subject), expected, "{subject}");
            }
        }
    }
}
