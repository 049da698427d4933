//! Warns of the records that a share group has finished at the source, and would deliver again here. Only its start
//! offsets are copied, so it forgets what it has finished beyond them.

use crate::{
    copying::readings::Reading,
    readiness::{Obstacle, ObstacleKind},
};

/// The counts are right only while nothing is written.
pub(crate) fn warnings(reading: &Reading) -> Vec<Obstacle> {
    let mut warnings = Vec::new();
    for group in &reading.groups.all {
        let mut finished = 0;
        let mut topics = Vec::new();
        for (key, start, _) in &group.offsets {
            let (Some(end), Some(unfinished)) = (reading.ends.get(key), group.unfinished.get(key)) else {
                continue;
            };
            if *unfinished > 0 && end - start > *unfinished {
                finished += end - start - unfinished;
                topics.push(key.0.to_string());
            }
        }

        if finished > 0 {
            topics.dedup();
            let reason = format!(
                "queue '{}' delivers up to {finished} finished records again, because earlier ones are unfinished or delayed",
                group.id
            );
            warnings.push(Obstacle {
                kind: ObstacleKind::Warning,
                topics,
                partition: None,
                group: None,
                reason,
            });
        }
    }
    warnings
}
