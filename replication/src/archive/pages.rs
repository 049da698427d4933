//! Keeps a manifest small, however many objects it lists: their rows move into pages, which are written once.
//!
//! ```text
//!  manifest ─┬─ a page of pages ─┬─ a page of rows         page        u16 version = 1 | u32 { row } | u32 { reference }
//!            │                   └─ ..                                 | u32 CRC-32C
//!            ├─ a page of rows                             reference   name, as in a row | i64 base offset | i64 end offset
//!            └─ the other rows
//! ```
//! A page whose rows change is dissolved into its entries, and each run of `ENTRIES` like entries becomes a page. So an
//! append writes each row once more, and the manifest has at most about twice `ENTRIES` entries of each height.

use std::ops::Range;

use bytes::{Buf, BufMut, Bytes};
use log_store::Threshold;

use super::{
    Corrupt, get_list,
    object::{Name, Row},
    put_list, seal, unseal,
};

pub(crate) const KEY_PREFIX: &str = "page-";
const VERSION: u16 = 1;
const ENTRIES: Threshold<usize> = Threshold::new("manifest page", 2..=1024);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Page {
    pub(crate) name: Name,
    /// From its first row's base offset to its last row's end.
    offsets: Range<i64>,
    /// None in a page of rows, or until the page is loaded.
    pub(crate) children: Vec<Page>,
}

/// The entries of a page, or of one of a manifest's lists. Each part is sorted by offset.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Entries {
    pub(crate) rows: Vec<Row>,
    pub(crate) pages: Vec<Page>,
}

/// What must be written and deleted for a list of rows.
#[derive(Default)]
pub(crate) struct Changes {
    pub(crate) created: Vec<(Name, Entries)>,
    pub(crate) dissolved: Vec<Name>,
}

impl Page {
    pub(super) fn put(&self, out: &mut Vec<u8>) {
        self.name.put(out);
        out.put_i64(self.offsets.start);
        out.put_i64(self.offsets.end);
    }

    pub(super) fn get(bytes: &mut Bytes) -> Result<Self, Corrupt> {
        Ok(Self {
            name: Name::get(bytes)?,
            offsets: bytes.try_get_i64()?..bytes.try_get_i64()?,
            children: Vec::new(),
        })
    }

    /// Adds the names of this page and of those below it.
    pub(crate) fn collect_names(&self, names: &mut Vec<Name>) {
        names.push(self.name);
        for child in &self.children {
            child.collect_names(names);
        }
    }

    fn height(&self) -> usize {
        self.children.first().map_or(0, |child| child.height() + 1)
    }

    /// The positions of the rows that begin within this page.
    fn span(&self, rows: &[Row]) -> Range<usize> {
        let before = |offset: i64| rows.partition_point(|row| row.base < offset);
        before(self.offsets.start)..before(self.offsets.end)
    }

    /// Adds this page to `kept` if its rows are unchanged, and otherwise what is unchanged below it.
    fn keep_unchanged(&self, old: &[Row], new: &[Row], kept: &mut Vec<Page>, changes: &mut Changes) {
        if old[self.span(old)] == new[self.span(new)] {
            kept.push(self.clone());
            return;
        }

        changes.dissolved.push(self.name);
        for child in &self.children {
            child.keep_unchanged(old, new, kept, changes);
        }
    }

    /// Adds the pages of rows at or below this one, in order.
    fn collect_leaves<'a>(&'a self, leaves: &mut Vec<&'a Page>) {
        if self.children.is_empty() {
            leaves.push(self);
        }
        for child in &self.children {
            child.collect_leaves(leaves);
        }
    }
}

impl Entries {
    pub(crate) fn inline(rows: &[Row]) -> Self {
        Self { rows: rows.to_vec(), pages: Vec::new() }
    }

    /// The entries for the rows `new`, given that `old` was stored with `old_pages`.
    pub(crate) fn paged(
        old_pages: &[Page],
        old: &[Row],
        new: &[Row],
        new_name: &dyn Fn() -> Name,
        changes: &mut Changes,
    ) -> Self {
        let mut pages = Vec::new();
        for page in old_pages {
            page.keep_unchanged(old, new, &mut pages, changes);
        }

        let mut create = |offsets: Range<i64>, entries: Entries| {
            let page = Page { name: new_name(), offsets, children: entries.pages.clone() };
            changes.created.push((page.name, entries));
            page
        };

        let mut rows = Vec::new();
        for run in runs_outside(&pages, new) {
            let full_pages = run.chunks_exact(ENTRIES.get());
            rows.extend(full_pages.remainder());
            for chunk in full_pages {
                pages.push(create(chunk[0].base..chunk[chunk.len() - 1].end, Self::inline(chunk)));
            }
        }
        pages.sort_by_key(|page| page.offsets.start);

        // Like the digits of a counter: a full run of one height carries into the next.
        let mut stack: Vec<Page> = Vec::new();
        for page in pages {
            stack.push(page);
            while let Some(first) = stack.len().checked_sub(ENTRIES.get())
                && stack[first..].iter().all(|page| page.height() == stack[first].height())
            {
                let children = stack.split_off(first);
                let offsets = children[0].offsets.start..children[children.len() - 1].offsets.end;
                stack.push(create(offsets, Self { rows: Vec::new(), pages: children }));
            }
        }
        Self { rows, pages: stack }
    }

    pub(super) fn put(&self, out: &mut Vec<u8>) {
        put_list(out, &self.rows, Row::put);
        put_list(out, &self.pages, Page::put);
    }

    pub(super) fn get(bytes: &mut Bytes) -> Result<Self, Corrupt> {
        Ok(Self { rows: get_list(bytes, Row::get)?, pages: get_list(bytes, Page::get)? })
    }

    pub(super) fn encode_page(&self, key: &str) -> Bytes {
        let mut out = VERSION.to_be_bytes().to_vec();
        self.put(&mut out);
        seal(key, out)
    }

    pub(crate) fn decode_page(key: &str, bytes: &Bytes) -> Result<Self, Corrupt> {
        let mut bytes = unseal(key, bytes)?;
        if bytes.try_get_u16()? != VERSION {
            return Err(Corrupt("a newer release wrote it"));
        }
        Self::get(&mut bytes)
    }
}

/// The runs of rows that are in none of the pages.
fn runs_outside<'a>(pages: &[Page], rows: &'a [Row]) -> Vec<&'a [Row]> {
    let mut leaves = Vec::new();
    for page in pages {
        page.collect_leaves(&mut leaves);
    }
    leaves.sort_by_key(|leaf| leaf.offsets.start);

    let mut runs = Vec::new();
    let mut next = 0;
    for leaf in leaves {
        let span = leaf.span(rows);
        runs.push(&rows[next..span.start]);
        next = span.end;
    }
    runs.push(&rows[next..]);
    runs
}

#[cfg(test)]
mod tests {
    use std::{cell::Cell, collections::BTreeMap};

    use log_store::LeaderEpoch;

    use super::*;

    fn name(random: u128) -> Name {
        Name { generation: 0, epoch: LeaderEpoch::ZERO, random }
    }

    fn row(base: i64) -> Row {
        Row {
            name: name(base as u128),
            base,
            end: base + 1,
            bytes: 1,
            index_bytes: 1,
            largest_timestamp: 0,
            last_append_ms: 0,
        }
    }

    /// A list of rows with its pages in a bucket.
    #[derive(Default)]
    struct List {
        rows: Vec<Row>,
        top: Entries,
        bucket: BTreeMap<Name, Entries>,
        names: Cell<u128>,
    }

    impl List {
        /// Returns the number of pages that it has written.
        fn store(&mut self, rows: Vec<Row>) -> usize {
            let mut changes = Changes::default();
            let new_name = || name(self.names.replace(self.names.get() + 1));
            self.top = Entries::paged(&self.top.pages, &self.rows, &rows, &new_name, &mut changes);
            self.rows = rows;

            let written = changes.created.len();
            self.bucket.extend(changes.created);
            for name in changes.dissolved {
                self.bucket.remove(&name).unwrap();
            }

            let mut loaded = self.top.rows.clone();
            let mut unread = self.top.pages.clone();
            let mut reached = 0;
            while let Some(page) = unread.pop() {
                loaded.extend(&self.bucket[&page.name].rows);
                unread.extend(self.bucket[&page.name].pages.clone());
                reached += 1;
            }
            loaded.sort_by_key(|row| row.base);
            assert!(loaded == self.rows && reached == self.bucket.len());
            assert!(self.top.rows.len() <= 2 * 1024 && self.top.pages.len() <= 2 * 1024);
            written
        }
    }

    #[test]
    fn a_change_of_a_long_history_writes_few_pages() {
        let mut list = List::default();
        assert_eq!(list.store((0..1_100_000).map(row).collect()), 1074 + 1);
        assert_eq!(list.top.pages.len(), 1 + 50);

        assert_eq!(list.store((0..1_100_001).map(row).collect()), 0, "an append");
        assert_eq!(list.store((0..1_101_000).map(row).collect()), 1, "an append that fills a page");

        let mut repaired = list.rows.clone();
        repaired[5000].bytes = 2;
        assert_eq!(list.store(repaired), 2, "the page of a replaced object, and the one above it");

        assert!(list.store(list.rows[3000..].to_vec()) <= 1, "a trim");
        list.store(Vec::new());
    }
}
