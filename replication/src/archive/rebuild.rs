//! Rebuilds a lost manifest from the headers of the objects. Each holds committed records, even if it was never listed.

use futures_util::{StreamExt, TryStreamExt, stream};
use log_store::coverage;

use super::{
    Prefix,
    document::{Document, Writer},
    manifest::Manifest,
    object::{HEADER_BYTES, Name, Row},
    store::{Archive, Stored},
};
use crate::ReplicationError;

impl Archive {
    /// The manifest of a partition that is to continue from the bucket. If it has to be rebuilt and then omits objects, also
    /// returns what is lost.
    pub(crate) async fn manifest_or_rebuilt(
        &self,
        prefix: Prefix,
    ) -> Result<(Stored, Option<String>), ReplicationError> {
        let (stored, fault) = self.manifest_or_fault(prefix).await?;
        if stored.exists() && fault.is_none() {
            return Ok((stored, None));
        }
        let names = self.objects(prefix).await?;
        let rows = self.headers(prefix, &names).await?;
        let start = rows.iter().map(|row| row.base).min().unwrap_or(0);
        let end = rows.iter().map(|row| row.end).max().unwrap_or(0);
        let is_whole = rows.len() == names.len() && (end > 0 || fault.is_none());
        let manifest = Manifest { may_be_released: true, ..Manifest::chained(rows, end) };
        let loss = (!is_whole || start < manifest.log_start).then(|| {
            format!(
                "{} is missing or corrupt, and so are objects: only the offsets {}..{end} can be used",
                prefix.manifest(),
                manifest.log_start
            )
        });
        let writer =
            names.iter().max().map(|it| Writer { generation: it.generation, epoch: it.epoch, token: 0 });
        Ok((
            Stored {
                manifest: manifest.into(),
                writer: writer.unwrap_or_default(),
                is_rebuilt: true,
                ..stored
            },
            loss,
        ))
    }

    /// Like `manifest_or_rebuilt`, but a loss is an error.
    pub(crate) async fn whole_manifest(&self, prefix: Prefix) -> Result<Stored, ReplicationError> {
        let (stored, loss) = self.manifest_or_rebuilt(prefix).await?;
        loss.map(ReplicationError::Bucket).map_or(Ok(stored), Err)
    }

    /// Like `whole_manifest`, but stores a rebuilt one, because the next leader would report its absence as a conflict.
    pub(crate) async fn repaired_manifest(
        &self,
        prefix: Prefix,
        now_ms: i64,
    ) -> Result<Stored, ReplicationError> {
        let mut stored = self.whole_manifest(prefix).await?;
        if std::mem::take(&mut stored.is_rebuilt) {
            // Nothing is written if the archive itself is gone.
            self.marker().await?;
            let document =
                Document { writer: stored.writer, written_ms: now_ms, body: stored.manifest.encode() };
            stored.condition = self.put_document(&prefix.manifest(), &document, stored.condition).await?;
        }
        Ok(stored)
    }

    /// Omits the objects whose header is corrupt.
    pub(crate) async fn headers(&self, prefix: Prefix, names: &[Name]) -> Result<Vec<Row>, ReplicationError> {
        coverage::mark_if("a manifest is rebuilt from its objects", || !names.is_empty());
        let keys = Vec::from_iter(names.iter().map(|name| prefix.object(*name)));
        let rows = stream::iter(keys).map(|key| async move {
            let bytes = self.get_range(&key, 0..HEADER_BYTES).await?;
            match Row::from_header(&key, &bytes) {
                Err(corrupt) if self.get_range(&key, 0..HEADER_BYTES).await? != bytes => {
                    Err(corrupt.of(&key))
                }
                row => Ok(row.ok()),
            }
        });
        Ok(rows.buffered(16).try_collect::<Vec<_>>().await?.into_iter().flatten().collect())
    }
}

impl Manifest {
    /// The longest run of offsets before `end` that these objects cover.
    pub(crate) fn chained(mut rows: Vec<Row>, end: i64) -> Self {
        let mut manifest = Self::empty_at(end);
        rows.sort_unstable_by_key(|row| row.end);
        loop {
            let start = manifest.log_start;
            let reaching = rows.drain(rows.partition_point(|row| row.end < start)..);
            let longest = reaching.filter(|row| row.base < start).max_by_key(|row| (-row.base, row.name));
            let Some(mut row) = longest else { break };
            row.end = start;
            manifest.log_start = row.base;
            manifest.rows.push(row);
        }
        manifest.rows.reverse();
        manifest
    }
}
