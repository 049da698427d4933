//! `alluvium tier verify` and `alluvium tier reset`, for one partition.

use std::{collections::HashSet, time::Duration};

use futures_util::future::join_all;
use tokio::time::Instant;

use super::{Handle, session::Session};
use crate::{
    ReplicationError,
    archive::{
        document::TAKEN_OVER,
        manifest::Manifest,
        object::Row,
        store::{Archive, Stored},
    },
    lock,
    tier::{Reset, Verification},
};

const VERIFY_TIME: Duration = Duration::from_secs(2);
const CONCURRENT_INDEXES: usize = 8;
const BLOCKS_PER_REQUEST: usize = 8;

impl Handle {
    pub(in crate::tier) async fn verify(
        &self,
        from: i64,
        reads_records: bool,
    ) -> Result<Verification, ReplicationError> {
        let mut slot = self.session.lock().await;
        let begun = Instant::now();
        // A verification that no longer finds the fault ends the conflict.
        let damage = lock(&self.view).damage.take();
        let inspected = self.inspect().await;
        lock(&self.view).damage = damage.filter(|_| from > 0 || !reads_records || inspected.is_err());
        let (session, conflict) = inspected?;
        let mut found = Verification {
            problems: Vec::from_iter(conflict.filter(|_| from == 0)),
            ..Verification::default()
        };
        let offsets = self.offsets()?;
        let end = if session.writer.is_some() { i64::MAX } else { offsets.local_start };
        let rows = session.stored.manifest.rows_in(from.max(offsets.log_start)..end);
        for rows in rows.chunks(if reads_records { 1 } else { CONCURRENT_INDEXES }) {
            if found.objects > 0 && begun.elapsed() > VERIFY_TIME {
                found.next_offset = Some(rows[0].base);
                break;
            }
            let checks =
                Vec::from_iter(rows.iter().map(|row| self.check(&session.archive, row, reads_records)));
            for (row, result) in rows.iter().zip(join_all(checks).await) {
                found.objects += 1;
                found.bytes += row.bytes;
                if result.is_ok() {
                    continue;
                }
                // An outage, or a single failed request, says nothing about the object.
                let Err(error) = self.check(&session.archive, row, reads_records).await else { continue };
                session.archive.marker().await?;
                let problem = format!("offsets {}..{}: {error}", row.base, row.end);
                if row.end > offsets.local_start {
                    lock(&self.view).damage = Some(problem.clone());
                }
                found.problems.push(problem);
            }
        }
        slot.take_if(|_| !found.problems.is_empty());
        Ok(found)
    }

    async fn check(&self, archive: &Archive, row: &Row, reads_records: bool) -> Result<(), ReplicationError> {
        let prefix = self.partition.prefix();
        let index = archive.index(prefix, row).await?;
        let blocks = if reads_records { index.blocks_in(&(row.base..row.end)) } else { &[] };
        for blocks in blocks.chunks(BLOCKS_PER_REQUEST) {
            let _memory = archive.store.blocks.reserve(blocks.iter().map(|it| it.bytes).sum()).await?;
            archive
                .blocks(prefix.object(row.name), blocks.to_vec())
                .await
                .into_iter()
                .try_for_each(|it| it.map(drop))?;
        }
        Ok(())
    }

    /// Keeps the objects with released records, and discards the others. The local log is then uploaded again.
    pub(in crate::tier) async fn reset(&self, preview: bool) -> Result<Option<Reset>, ReplicationError> {
        let writer = self.resources.writer(self.epoch)?;
        let mut slot = self.session.lock().await;
        let (mut session, Some(reason)) = self.inspect().await? else { return Ok(None) };
        let prefix = self.partition.prefix();
        let names = session.archive.objects(prefix).await?;
        if names
            .iter()
            .map(|it| it.generation)
            .chain([session.stored.writer.generation])
            .any(|it| it > writer.generation)
        {
            return Err(ReplicationError::Bucket(TAKEN_OVER.to_owned()));
        }
        // To a deposed leader, all that its successor writes looks like a conflict.
        self.partition.confirm_leadership().await?;
        let offsets = self.offsets()?;
        let listed = &session.stored.manifest;
        let mut rows = match session.stored.exists() && listed.end >= offsets.local_start {
            true => listed.rows.clone(),
            false => session.archive.headers(prefix, &names).await?,
        };
        let mut manifest = Manifest::chained(rows.clone(), offsets.local_start);
        manifest.trim_to(
            offsets.log_start.max(listed.log_start).min(offsets.local_start),
            self.partition.now_ms(),
        );
        let kept: HashSet<u128> = manifest.rows.iter().map(|row| row.name.random).collect();
        let end = rows.iter().map(|row| row.end).fold(offsets.local_start, i64::max);
        rows.retain(|row| !kept.contains(&row.name.random));
        let reset = Reset {
            reason,
            objects: rows.len() as u64,
            bytes: rows.iter().map(|row| row.bytes).sum(),
            discarded: offsets.local_start..end,
            lost: offsets.log_start..manifest.log_start,
        };
        if !preview {
            *slot = None;
            self.partition.trim_unguarded(manifest.log_start).await?;
            session.unlisted.extend(names);
            self.commit(&mut session, manifest).await?;
            tracing::warn!(partition = ?self.partition, ?reset, "the manifest was reset");
            let mut view = lock(&self.view);
            view.damage = None;
            view.problem = None;
        }
        Ok(Some(reset))
    }

    /// Loads the manifest anew, and says what is wrong with it. A corrupt one counts as empty.
    async fn inspect(&self) -> Result<(Session, Option<String>), ReplicationError> {
        let archive = self.partition.archive()?;
        let key = self.partition.prefix().manifest();
        let writer = self.resources.writer(self.epoch).ok();
        let (bytes, condition) = archive.get(&key).await?;
        match Stored::decode(&key, bytes.clone(), condition.clone()) {
            Ok(stored) => {
                let session = Session::new(archive, writer, stored);
                let conflict = self.conflict(&session).await?;
                Ok((session, conflict))
            }
            // The bytes were changed on their way.
            Err(error) if archive.get(&key).await?.0 != bytes => Err(error),
            Err(error) => Ok((
                Session::new(archive, writer, Stored::decode(&key, None, condition)?),
                Some(error.to_string()),
            )),
        }
    }
}
