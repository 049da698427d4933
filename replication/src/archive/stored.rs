//! Reads and writes a partition's manifest, with its pages.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, future::BoxFuture, stream};
use log_store::coverage;

use super::{
    Corrupt, Prefix,
    document::{Document, Writer},
    manifest::{Layout, Manifest},
    object::{Name, Row},
    pages::{Changes, Entries, Page},
    retry::retried,
    store::Archive,
};
use crate::{ReplicationError, bucket::Condition};

const CONCURRENT_PAGES: usize = 8;
/// Even with two entries in a page, no history is this deep.
const MAX_HEIGHT: usize = 40;

/// The outer error is a failed request, and the inner one a fault of the manifest or of a page.
type Loading<T> = Result<Result<T, Corrupt>, ReplicationError>;

/// A manifest as it is in the bucket. A missing one is empty.
#[derive(Clone)]
pub(crate) struct Stored {
    pub(crate) manifest: Arc<Manifest>,
    pub(crate) writer: Writer,
    /// The condition of the write that replaces it.
    pub(crate) condition: Condition,
    /// Whether it was made from the objects, because the stored one is missing or corrupt.
    pub(crate) is_rebuilt: bool,
    pub(crate) pages: Arc<Pages>,
}

/// The pages of a manifest's two lists.
#[derive(Default)]
pub(crate) struct Pages {
    listed: Vec<Page>,
    removed: Vec<Page>,
}

/// How to write a manifest.
#[derive(Clone, Copy)]
pub(crate) struct Writing {
    pub(crate) writer: Writer,
    pub(crate) now_ms: i64,
}

impl Stored {
    fn empty(condition: Condition) -> Self {
        Self {
            manifest: Arc::default(),
            writer: Writer::default(),
            condition,
            is_rebuilt: false,
            pages: Arc::default(),
        }
    }

    pub(crate) fn exists(&self) -> bool {
        self.condition != Condition::Absent
    }

    pub(crate) fn page_names(&self) -> Vec<Name> {
        let mut names = Vec::new();
        for page in self.pages.listed.iter().chain(&self.pages.removed) {
            page.collect_names(&mut names);
        }
        names
    }
}

impl Archive {
    pub(crate) async fn manifest(&self, prefix: Prefix) -> Result<Stored, ReplicationError> {
        let key = prefix.manifest();
        let (bytes, condition) = self.get(&key).await?;
        self.load(prefix, bytes, condition).await?.map_err(|corrupt| corrupt.of(&key))
    }

    /// Like `manifest`, but a corrupt one counts as empty, and its fault is returned too.
    pub(crate) async fn manifest_or_fault(
        &self,
        prefix: Prefix,
    ) -> Result<(Stored, Option<String>), ReplicationError> {
        let key = prefix.manifest();
        let (bytes, condition) = self.get(&key).await?;
        let corrupt = match self.load(prefix, bytes.clone(), condition.clone()).await? {
            Ok(stored) => return Ok((stored, None)),
            Err(corrupt) => corrupt,
        };

        // If a second download differs, the bytes were changed on their way, or the manifest was replaced with its pages.
        let (again, _) = self.get(&key).await?;
        if again != bytes {
            return Err(corrupt.of(&key));
        }
        Ok((Stored::empty(condition), Some(format!("{key} is corrupt"))))
    }

    /// Replaces `before`. Also returns the pages that are no longer needed.
    pub(crate) async fn put_manifest(
        &self,
        prefix: Prefix,
        before: &Stored,
        manifest: Manifest,
        writing: Writing,
    ) -> Result<(Stored, Vec<Name>), ReplicationError> {
        let Writing { writer, now_ms } = writing;
        let mut changes = Changes::default();
        let new_name = || self.new_name(writer);
        let old = &before.manifest;
        let layout = Layout {
            listed: Entries::paged(&before.pages.listed, &old.rows, &manifest.rows, &new_name, &mut changes),
            removed: Entries::paged(
                &before.pages.removed,
                &old.removed.rows,
                &manifest.removed.rows,
                &new_name,
                &mut changes,
            ),
        };

        coverage::mark_if("a manifest gets a page", || !changes.created.is_empty());
        let writes =
            stream::iter(changes.created).map(|(name, entries)| self.put_page(prefix.page(name), entries));
        writes.buffer_unordered(CONCURRENT_PAGES).try_collect::<()>().await?;

        let document = Document { writer, written_ms: now_ms, body: manifest.encode_with(&layout) };
        let condition = self.put_document(&prefix.manifest(), &document, before.condition.clone()).await?;
        let pages = Arc::new(Pages { listed: layout.listed.pages, removed: layout.removed.pages });
        let stored = Stored { manifest: Arc::new(manifest), writer, condition, is_rebuilt: false, pages };
        Ok((stored, changes.dissolved))
    }

    async fn put_page(&self, key: String, entries: Entries) -> Result<(), ReplicationError> {
        let bytes = entries.encode_page(&key);
        retried(&|| Box::pin(self.put(&key, vec![bytes.clone()], Condition::None))).await.map(drop)
    }

    async fn load(&self, prefix: Prefix, bytes: Option<Bytes>, condition: Condition) -> Loading<Stored> {
        let Some(bytes) = bytes else { return Ok(Ok(Stored::empty(condition))) };
        let decoded = Document::decode(&prefix.manifest(), &bytes)
            .and_then(|document| Ok((document.writer, Manifest::decode(document.body)?)));
        let (writer, (manifest, layout)) = match decoded {
            Ok(decoded) => decoded,
            Err(corrupt) => return Ok(Err(corrupt)),
        };

        let listed = self.expand(prefix, layout.listed, MAX_HEIGHT).await?;
        let removed = self.expand(prefix, layout.removed, MAX_HEIGHT).await?;
        Ok(listed.and_then(|listed| {
            let removed = removed?;
            let manifest = Arc::new(manifest.with_rows(listed.rows, removed.rows)?);
            let pages = Arc::new(Pages { listed: listed.pages, removed: removed.pages });
            Ok(Stored { manifest, writer, condition, is_rebuilt: false, pages })
        }))
    }

    /// Loads the pages: the result has the rows of all of them, and each page has its children.
    fn expand(&self, prefix: Prefix, mut entries: Entries, height: usize) -> BoxFuture<'_, Loading<Entries>> {
        Box::pin(async move {
            let names: Vec<Name> = entries.pages.iter().map(|page| page.name).collect();
            let loads = stream::iter(names).map(|name| self.load_page(prefix, name, height));
            let contents: Vec<_> = loads.buffered(CONCURRENT_PAGES).try_collect().await?;

            let mut rows: Vec<Row> = Vec::new();
            for (page, content) in entries.pages.iter_mut().zip(contents) {
                let content = match content {
                    Ok(content) => content,
                    Err(corrupt) => return Ok(Err(corrupt)),
                };
                page.children = content.pages;
                rows.extend(content.rows);
            }
            entries.rows.extend(rows);
            Ok(Ok(entries))
        })
    }

    async fn load_page(&self, prefix: Prefix, name: Name, height: usize) -> Loading<Entries> {
        let Some(height) = height.checked_sub(1) else {
            return Ok(Err(Corrupt("its pages are nested too deeply")));
        };
        let key = prefix.page(name);

        // One bad response among those for many pages must not fail the manifest.
        match retried(&|| Box::pin(self.read_page(&key))).await? {
            Ok(entries) => self.expand(prefix, entries, height).await,
            Err(corrupt) => Ok(Err(corrupt)),
        }
    }

    async fn read_page(&self, key: &str) -> Loading<Entries> {
        let (Some(bytes), _) = self.get(key).await? else {
            return Ok(Err(Corrupt("one of its pages is missing")));
        };
        let corrupt = match Entries::decode_page(key, &bytes) {
            Ok(entries) => return Ok(Ok(entries)),
            Err(corrupt) => corrupt,
        };

        // As for the manifest, only the same bytes again prove a fault.
        let (again, _) = self.get(key).await?;
        if again == Some(bytes) {
            Ok(Err(Corrupt("one of its pages is corrupt")))
        } else {
            Err(corrupt.of(key))
        }
    }
}
