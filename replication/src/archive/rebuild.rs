//! Rebuilds a lost manifest from the headers of the objects. Each holds committed records, even if it was never listed.

use futures_util::{StreamExt, TryStreamExt, stream};
use log_store::coverage;

use super::{
    Prefix,
    document::Writer,
    manifest::Manifest,
    object::{HEADER_BYTES, Name, Row},
    store::{Archive, Stored},
};
use crate::ReplicationError;

impl Archive {
    /// The manifest of a partition that is to continue from the bucket.
    pub(crate) async fn manifest_or_rebuilt(&self, prefix: Prefix) -> Result<Stored, ReplicationError> {
        let stored = self.manifest(prefix).await?;
        if stored.exists() {
            return Ok(stored);
        }
        let names = self.objects(prefix).await?;
        let rows = self.headers(prefix, &names).await?;
        let end = rows.iter().map(|row| row.end).max().unwrap_or(0);
        let writer =
            names.iter().max().map(|it| Writer { generation: it.generation, epoch: it.epoch, token: 0 });
        Ok(Stored {
            manifest: Manifest::chained(rows, end).into(),
            writer: writer.unwrap_or_default(),
            ..stored
        })
    }

    pub(crate) async fn headers(&self, prefix: Prefix, names: &[Name]) -> Result<Vec<Row>, ReplicationError> {
        coverage::mark_if("a manifest is rebuilt from its objects", || !names.is_empty());
        let keys = Vec::from_iter(names.iter().map(|name| prefix.object(*name)));
        let rows = stream::iter(keys).map(|key| async move {
            Row::from_header(&key, &self.get_range(&key, 0..HEADER_BYTES).await?).map_err(|it| it.of(&key))
        });
        rows.buffered(16).try_collect().await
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
