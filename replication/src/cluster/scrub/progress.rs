//! The file that says how far the last scrub has come. It is a cache: without it, the scrub begins again.
//!
//! It has one line: when the pass began, in milliseconds since 1970, and while the pass runs, the replica ID and the base
//! offset of the next segment.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use log_store::{
    ReplicaId,
    data_directory::SCRUB_PROGRESS,
    disk::{Access, write_cache_file},
};

use crate::{
    context::{NodeContext, selection::Subset},
    tasks,
};

/// A segment's place in a pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Position {
    pub(super) replica: ReplicaId,
    pub(super) offset: i64,
}

impl Position {
    pub(super) const START: Self = Self { replica: ReplicaId(0), offset: 0 };
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Progress {
    pub(super) begun_ms: i64,
    /// `None` once the pass is finished.
    pub(super) next: Option<Position>,
}

impl Progress {
    pub(super) fn begin(context: &NodeContext) -> Self {
        Self { begun_ms: (context.options.now)(), next: Some(Position::START) }
    }

    /// The time since the pass began. A clock that was set back does not put the next one off.
    pub(super) fn age(self, context: &NodeContext) -> Duration {
        Duration::from_millis((context.options.now)().abs_diff(self.begun_ms))
    }

    pub(super) fn load(context: &NodeContext) -> impl Future<Output = Option<Self>> + use<> {
        let disk = Arc::clone(&context.options.disk);
        let path = context.options.data_dir.join(SCRUB_PROGRESS);
        let reading = tasks::spawn_blocking(move || disk.open(&path, Access::Read)?.read_all());
        async { Self::parse(&reading.await.ok()?.ok()?) }
    }

    fn write(self, context: &NodeContext) -> impl Future<Output = ()> + use<> {
        let disk = Arc::clone(&context.options.disk);
        let path = context.options.data_dir.join(SCRUB_PROGRESS);
        let writing = tasks::spawn_blocking(move || write_cache_file(&*disk, &path, self.line().as_bytes()));
        async {
            if let Ok(Err(error)) = writing.await {
                tracing::debug!(%error, "failed to save the progress of the segment check");
            }
        }
    }

    fn line(self) -> String {
        match self.next {
            Some(Position { replica, offset }) => format!("{} {} {offset}\n", self.begun_ms, replica.0),
            None => format!("{}\n", self.begun_ms),
        }
    }

    fn parse(content: &[u8]) -> Option<Self> {
        let line = str::from_utf8(content).ok()?.strip_suffix('\n')?;
        let fields: Vec<&str> = line.split(' ').collect();
        let next = match fields[1..] {
            [] => None,
            [replica, offset] => {
                Some(Position { replica: ReplicaId(replica.parse().ok()?), offset: offset.parse().ok()? })
            }
            _ => return None,
        };
        Some(Self { begun_ms: fields[0].parse().ok()?, next })
    }
}

/// Saves the progress, but never past a corrupt segment. A restart forgets the corruption, and must find it again.
pub(super) struct ProgressFile {
    corrupt: Subset,
    saved: Option<Progress>,
}

impl ProgressFile {
    pub(super) fn new() -> Self {
        Self { corrupt: Subset::new(|_, partition| partition.first_lost_segment().is_some()), saved: None }
    }

    /// Returns `None` if the node is dropped.
    pub(super) async fn save(&mut self, context: &Weak<NodeContext>, mut progress: Progress) -> Option<()> {
        let node = context.upgrade()?;
        for partition in self.corrupt.members(&node) {
            let Some(offset) = partition.first_lost_segment() else { continue };
            let corrupt = Position { replica: partition.replica(), offset };
            progress.next = Some(progress.next.map_or(corrupt, |next| next.min(corrupt)));
        }

        if self.saved.replace(progress) != Some(progress) {
            let writing = progress.write(&node);
            drop(node);
            writing.await;
        }
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn only_a_whole_line_is_read(begun_ms: i64, next: Option<(u64, i64)>, noise in "[-0-9 \n\0é]{0,40}") {
            let next = next.map(|(replica, offset)| Position { replica: ReplicaId(replica), offset });
            let progress = Progress { begun_ms, next };
            let line = progress.line().into_bytes();

            prop_assert_eq!(Progress::parse(&line), Some(progress));
            prop_assert!((0..line.len()).all(|length| Progress::parse(&line[..length]).is_none()));
            prop_assert!(Progress::parse(noise.as_bytes()).is_none() || noise.ends_with('\n'));
        }
    }
}
