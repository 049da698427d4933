//! Replays the burst, the million events that the demo writes at its start. It reads them as the only member of a consumer
//! group, and compares each record with the event that was written.

use std::{collections::BTreeMap, sync::Arc};

use alluvium_cli::connection::settings::Settings;
use alluvium_client::{
    Client, TopicPartition,
    consumer::{FetchOptions, Fetcher},
    failure::Failure,
    group_member::GroupMember,
};
use log_store::{RecordBatch, batch::record::Records};

use super::{
    events::{EVENTS, Events, end_offset},
    mismatch,
    topic::{INSTANCE_ID, Topic},
};

/// Joins `group`, reads the topic to its end, and commits. Returns the number of records that were read.
pub(super) async fn replay(
    settings: &Settings,
    group: String,
    topic: &Topic,
    mut events: Events,
) -> Result<i64, Failure> {
    let client = Client::connect(settings).await?;
    let mut member = GroupMember::new(Arc::clone(&client), &group, vec![Arc::clone(&topic.name)])
        .with_instance_id(INSTANCE_ID);

    let assigned = member.join().await?;
    for (partition, (start, end)) in client.watermarks(&assigned).await? {
        let written = end_offset(partition.partition);
        if (start, end) != (0, written) {
            return Err(mismatch(partition, format!("it has offsets {start} to {end}, not 0 to {written}")));
        }
    }

    let mut positions: BTreeMap<_, _> = assigned.into_iter().map(|partition| (partition, 0)).collect();
    let options = FetchOptions { decode: false, ..Default::default() };
    let mut fetcher = Fetcher::start(Arc::clone(&client), positions.clone(), options);
    while positions.iter().any(|(partition, position)| *position < end_offset(partition.partition)) {
        let Ok(Some(fetched)) = tokio::time::timeout(client.timeout(), fetcher.next()).await else { break };
        let fetched = fetched?;
        let position = positions.entry(fetched.partition.clone()).or_default();
        for batch in &fetched.batches {
            *position = check(batch, &fetched.partition, *position, &mut events)?;
        }
    }
    drop(fetcher);

    // `check` advances a position by one for each record.
    let count = positions.values().sum();
    if count != EVENTS {
        return Err(mismatch(group, format!("it read {count} of {EVENTS} events")));
    }

    // A commit is rejected if the member's session has expired, for example because the demo was suspended.
    while !member.commit(&positions).await? {
        member.join().await?;
    }
    if client.committed(&group).await? != positions {
        return Err(mismatch(group, "its offsets differ from those that it committed".to_owned()));
    }
    Ok(count)
}

/// Checks that `batch` holds the events from `position` on, and returns the position after them.
fn check(
    batch: &RecordBatch,
    partition: &TopicPartition,
    mut position: i64,
    events: &mut Events,
) -> Result<i64, Failure> {
    // Timestamps are not compared, so their base does not matter.
    for record in Records::new(&batch.records, batch.base_offset(), 0, None) {
        let expected = events.at(partition.partition, position);
        match record {
            Ok(record) if record.offset == position && record.value == Some(expected) => position += 1,
            _ => {
                return Err(mismatch(
                    partition,
                    format!("offset {position} is not the event that was written"),
                ));
            }
        }
    }
    Ok(position)
}

#[cfg(test)]
mod tests {
    use log_store::batch::BatchBuilder;

    use super::*;

    #[test]
    fn lost_repeated_reordered_and_misplaced_events_fail_the_check() {
        let mut events = Events::new();
        let partition = TopicPartition { topic: "burst".into(), partition: 1 };
        let mut checked = |written_to, offsets: &[i64], position| {
            let mut batch = BatchBuilder::default();
            for offset in offsets {
                batch.append(0, None, Some(events.at(written_to, *offset)), &[]);
            }
            check(&batch.build(), &partition, position, &mut events).ok()
        };
        assert_eq!(checked(1, &[0, 1, 2], 0), Some(3));
        for offsets in [[0, 2, 3], [0, 1, 1], [1, 0, 2]] {
            assert_eq!(checked(1, &offsets, 0), None, "{offsets:?}");
        }
        assert_eq!(checked(2, &[0, 1, 2], 0), None);
        assert_eq!(checked(1, &[3, 4, 5], 3), None);
    }
}
