//! Finds the filters that match a subject (an MQTT topic name), without comparing each.

use std::{collections::HashMap, str::Split};

/// Filters by their levels. Each has values, by ID.
pub(super) struct FilterTree<T> {
    children: HashMap<Box<str>, Self>,
    values: HashMap<u64, T>,
}

impl<T> Default for FilterTree<T> {
    fn default() -> Self {
        Self { children: HashMap::new(), values: HashMap::new() }
    }
}

impl<T> FilterTree<T> {
    pub(super) fn is_empty(&self) -> bool {
        self.children.is_empty() && self.values.is_empty()
    }

    pub(super) fn insert(&mut self, filter: &str, id: u64, value: T) {
        let mut node = self;
        for level in filter.split('/') {
            node = node.children.entry(level.into()).or_default();
        }
        node.values.insert(id, value);
    }

    /// Returns whether the filter had the ID.
    pub(super) fn remove(&mut self, filter: &str, id: u64) -> bool {
        self.remove_levels(filter.split('/'), id)
    }

    fn remove_levels(&mut self, mut levels: Split<'_, char>, id: u64) -> bool {
        let Some(level) = levels.next() else { return self.values.remove(&id).is_some() };
        let Some(child) = self.children.get_mut(level) else { return false };
        let existed = child.remove_levels(levels, id);
        if child.is_empty() {
            self.children.remove(level);
        }
        existed
    }

    /// Visits the values of each filter that matches. The subject must have no wildcards.
    pub(super) fn visit(&self, subject: &str, mut visit: impl FnMut(&T)) {
        // A wildcard in the first level does not match a subject that begins with `$`.
        self.visit_levels(subject.split('/'), !subject.starts_with('$'), &mut visit);
    }

    fn visit_levels(&self, mut levels: Split<'_, char>, wildcards_match: bool, visit: &mut impl FnMut(&T)) {
        let wildcard = |name: &str| if wildcards_match { self.children.get(name) } else { None };
        if let Some(any_suffix) = wildcard("#") {
            for value in any_suffix.values.values() {
                visit(value);
            }
        }

        let Some(level) = levels.next() else {
            for value in self.values.values() {
                visit(value);
            }
            return;
        };
        if let Some(child) = self.children.get(level) {
            child.visit_levels(levels.clone(), true, visit);
        }
        if let Some(child) = wildcard("+") {
            child.visit_levels(levels, true, visit);
        }
    }

    pub(super) fn visit_all(&self, visit: &mut impl FnMut(&T)) {
        for value in self.values.values() {
            visit(value);
        }
        for child in self.children.values() {
            child.visit_all(visit);
        }
    }
}
