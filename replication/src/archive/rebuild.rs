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

const CONCURRENT_HEADER_READS: usize = 16;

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
        let has_corrupt_header = rows.len() != names.len();
        let manifest = Manifest { may_be_released: true, ..Manifest::chained(rows, end) };

        // Without objects, a missing manifest means an empty partition, but a corrupt one may have listed some.
        let may_have_lost_all = end == 0 && fault.is_some();
        let has_gap = start < manifest.log_start;
        let loss = (has_corrupt_header || may_have_lost_all || has_gap).then(|| {
            format!(
                "{} is missing or corrupt, and so are objects: only the offsets {}..{end} can be used",
                prefix.manifest(),
                manifest.log_start
            )
        });

        let writer = match names.iter().max() {
            Some(newest) => Writer { generation: newest.generation, epoch: newest.epoch, token: 0 },
            None => Writer::default(),
        };
        let rebuilt = Stored { manifest: manifest.into(), writer, is_rebuilt: true, ..stored };
        Ok((rebuilt, loss))
    }

    /// Like `manifest_or_rebuilt`, but a loss is an error.
    pub(crate) async fn whole_manifest(&self, prefix: Prefix) -> Result<Stored, ReplicationError> {
        let (stored, loss) = self.manifest_or_rebuilt(prefix).await?;
        match loss {
            Some(loss) => Err(ReplicationError::Bucket(loss)),
            None => Ok(stored),
        }
    }

    /// Like `whole_manifest`, but stores a rebuilt one, because the next leader would report its absence as a conflict.
    pub(crate) async fn repaired_manifest(
        &self,
        prefix: Prefix,
        now_ms: i64,
    ) -> Result<Stored, ReplicationError> {
        let stored = self.whole_manifest(prefix).await?;
        if !stored.is_rebuilt {
            return Ok(stored);
        }

        // Nothing is written if the archive itself is gone.
        self.marker_generation().await?;
        let document = Document { writer: stored.writer, written_ms: now_ms, body: stored.manifest.encode() };
        let condition = self.put_document(&prefix.manifest(), &document, stored.condition).await?;
        Ok(Stored { condition, is_rebuilt: false, ..stored })
    }

    /// Like [`Manifest::chained`], but continues before each hole. A hole gets a row whose object does not exist. Also
    /// returns these rows, in order.
    pub(crate) fn bridged(&self, rows: &[Row], end: i64) -> (Manifest, Vec<Row>) {
        let mut manifest = Manifest::chained(rows.to_vec(), end);
        let mut holes = Vec::new();
        loop {
            let start = manifest.log_start;
            let earlier = rows.iter().filter(|row| row.end < start);
            let Some(previous) = earlier.max_by_key(|row| row.end) else { return (manifest, holes) };

            let name = self.new_name(Writer::default());
            let hole =
                Row { name, base: previous.end, end: start, bytes: 0, largest_timestamp: -1, ..*previous };
            let before = Manifest::chained(rows.to_vec(), hole.base);
            manifest.log_start = before.log_start;
            manifest.rows.splice(..0, before.rows.into_iter().chain([hole]));
            holes.insert(0, hole);
        }
    }

    /// Omits the objects whose header is corrupt.
    pub(crate) async fn headers(&self, prefix: Prefix, names: &[Name]) -> Result<Vec<Row>, ReplicationError> {
        coverage::mark_if("a manifest is rebuilt from its objects", || !names.is_empty());
        let keys: Vec<_> = names.iter().map(|name| prefix.object(*name)).collect();
        let reads = stream::iter(keys).map(|key| self.header(key));
        let rows: Vec<_> = reads.buffered(CONCURRENT_HEADER_READS).try_collect().await?;
        Ok(rows.into_iter().flatten().collect())
    }

    /// `None` if the header is corrupt.
    async fn header(&self, key: String) -> Result<Option<Row>, ReplicationError> {
        let bytes = self.get_range(&key, 0..HEADER_BYTES).await?;
        let corrupt = match Row::from_header(&key, &bytes) {
            Ok(row) => return Ok(Some(row)),
            Err(corrupt) => corrupt,
        };

        // If a second download differs, the bytes were changed on their way, and the object may be intact.
        let again = self.get_range(&key, 0..HEADER_BYTES).await?;
        if again == bytes { Ok(None) } else { Err(corrupt.of(&key)) }
    }
}

impl Manifest {
    /// The longest run of offsets before `end` that these objects cover.
    pub(crate) fn chained(mut rows: Vec<Row>, end: i64) -> Self {
        let mut manifest = Self::empty_at(end);
        rows.sort_unstable_by_key(|row| row.end);

        // Walk backwards. Each step takes the object that reaches furthest back, and the newest among equals.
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
