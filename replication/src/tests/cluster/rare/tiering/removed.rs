//! What the bucket keeps of trimmed records.

use uuid::Uuid;

use super::{History, sleep_ms};
use crate::{ReplicationError, lock};

impl History {
    /// A copy has all that is kept, and a purge leaves none of it.
    pub(super) async fn copy_and_purge_removed(&mut self) {
        let mut attempts = 0;
        while let Err(error) = self.try_copy_and_purge().await {
            assert!(attempts < 40, "seed {}: {error}", self.cluster.seed);
            attempts += 1;
            sleep_ms(500).await;
        }
    }

    async fn try_copy_and_purge(&mut self) -> Result<(), ReplicationError> {
        let seed = self.cluster.seed;
        let topic = self.cluster.topics[0].id;
        let (node, leader) = self.leader_of(topic)?;
        let Some(before) = node.tier().removed(&leader).await? else { return Ok(()) };

        let directory = Uuid::from_u128(self.cluster.chance.below(u64::MAX).into());
        let copied = node.tier().copy_removed(&leader, directory).await?;
        // The delay may have passed for some of them meanwhile.
        if let Some(after) = node.tier().removed(&leader).await? {
            let is_complete = copied.start <= after.offsets.start && before.offsets.end <= copied.end;
            assert!(
                is_complete || before.offsets.end <= after.offsets.start,
                "seed {seed}: {copied:?} of {before:?}"
            );
        }

        node.tier().purge(&leader).await?;
        let bucket = lock(&self.tiering().bucket.0);
        let copy = bucket.manifest(directory);
        assert_eq!(copy.log_start..copy.end, copied, "seed {seed}");
        assert!(!bucket.violations.keys().any(|key| key.contains(&directory.to_string())), "seed {seed}");

        let manifest = bucket.manifest(topic);
        let is_erased = manifest.removed.rows.is_empty()
            && manifest.rows.first().is_none_or(|row| row.base >= before.offsets.end);
        assert!(is_erased, "seed {seed}: {before:?} was purged from {manifest:?}");
        Ok(())
    }
}
