//! Applies a mirror's start position, which makes the copy of a topic begin at a time or at the source's end. It finds
//! the offsets when the mirror is created, and keeps group offsets from lying below them.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
};

use alluvium_protocol::ErrorCode;
use replication::Isolation;

use crate::{
    copying::{
        groups::{self, Groups},
        source::{Cluster, Key, LATEST, Source, Unavailable, describe, explain, list_visible_offsets},
        topics,
    },
    groups::GroupKind,
    settings::Settings,
    start::{StartPosition, Starts, TopicStart},
    topics::SourceTopic,
    view::Mirror,
};

pub(crate) async fn find(settings: Arc<Settings>, names: BTreeSet<String>) -> Result<Starts, String> {
    let source = Source::new(&settings, None);
    let cluster = source.metadata(None, false).await?;
    let topics = topics::describe(&source, &cluster, &|name| names.contains(name)).await?;
    let groups = groups::read(&source, &cluster, &settings).await;
    if let Some(problem) = &groups.problem {
        return Err(format!("a start position needs the groups, to recognize the queues: {problem}"));
    }

    let shares = groups.all.iter().filter(|group| group.kind == GroupKind::Share);
    let queues: BTreeSet<&str> =
        shares.flat_map(|group| &group.offsets).map(|((name, _), ..)| &**name).collect();
    let mut starts = Starts::default();
    let mut shortened = Vec::new();
    for topic in &topics {
        match reason_to_copy_whole(topic, queues.contains(&*topic.name)) {
            Some(reason) => {
                starts
                    .warnings
                    .push(format!("topic '{}' is copied from its start, because {reason}", topic.name));
            }
            None => shortened.push(topic),
        }
    }

    let offsets = look_up(&source, &cluster, &shortened, settings.start).await?;
    for topic in shortened {
        let name = Arc::<str>::from(&*topic.name);
        let of_partition = |index| offsets.get(&(Arc::clone(&name), index as i32)).copied().unwrap_or(0);
        let offsets = (0..topic.partitions).map(of_partition).collect();
        starts.topics.insert(topic.name.clone(), TopicStart { source_id: topic.id, offsets });
    }

    for group in &groups.all {
        let unread =
            group.offsets.iter().filter_map(|(key, offset, _)| Some((offsets.get(key)? - offset).max(0)));
        let unread: i64 = unread.sum();
        if unread > 0 {
            starts.warnings.push(format!(
                "group '{}' has yet to read {unread} offsets below the start position, and skips them if it moves here now",
                group.id
            ));
        }
    }
    Ok(starts)
}

/// Some topics hold state or unfinished work, which their last records alone do not represent.
fn reason_to_copy_whole(topic: &SourceTopic, has_share_group: bool) -> Option<&'static str> {
    let setting = |name: &str| topic.settings.get(name).map_or("", String::as_str);
    if topic.problem.is_some() {
        Some("its settings are unknown")
    } else if has_share_group
        || setting("jobs.enable") == "true"
        || !setting("retention.wait.for.groups").is_empty()
    {
        Some("it is a queue")
    } else if setting("cleanup.policy").contains("compact") {
        Some("it is compacted")
    } else if setting("key.index.enable") == "true" {
        Some("it is read by key")
    } else {
        None
    }
}

/// The offset of `position` in each partition. None is above the last stable offset, so a transaction that is open now
/// is copied from its first record.
async fn look_up(
    source: &Source,
    cluster: &Cluster,
    topics: &[&SourceTopic],
    position: StartPosition,
) -> Result<HashMap<Key, i64>, String> {
    let failed = |(name, index): &Key, code| {
        format!("no start position is found in {name}-{index}: {}", explain(code))
    };
    let mut by_leader: BTreeMap<&str, Vec<(Key, i32)>> = BTreeMap::new();
    for topic in topics {
        for index in 0..topic.partitions as i32 {
            let key = (Arc::from(&*topic.name), index);
            match cluster.leader(&topic.name, topic.id, index) {
                Ok(leader) => by_leader.entry(leader.address).or_default().push((key, leader.epoch)),
                Err(Unavailable::Error(code)) => return Err(failed(&key, code)),
                Err(Unavailable::Recreated) => return Err(failed(&key, ErrorCode::UnknownTopicId.number())),
            }
        }
    }

    let mut timestamps = vec![LATEST];
    if let StartPosition::Time(time_ms) = position {
        timestamps.push(time_ms);
    }
    let mut starts: HashMap<Key, i64> = HashMap::new();
    for (address, partitions) in by_leader {
        let connection = source.connection(address).await?;
        for timestamp in &timestamps {
            let found =
                list_visible_offsets(&connection, &partitions, *timestamp, Isolation::ReadCommitted).await;
            for (key, offset) in found.map_err(describe)? {
                let offset = offset.map_err(|code| failed(&key, code))?;
                if offset >= 0 {
                    let start = starts.entry(key).or_insert(offset);
                    *start = offset.min(*start);
                }
            }
        }
    }
    Ok(starts)
}

/// Raises the groups' offsets to the start position. A lower one would be out of range here, and
/// `auto.offset.reset=latest` would then skip copied records too.
pub(crate) fn raise_offsets(groups: &mut Groups, mirror: &Mirror) {
    for group in &mut groups.all {
        for ((topic, index), offset, _) in &mut group.offsets {
            let start = mirror.start_offset(topic, *index).unwrap_or(0);
            if start > *offset {
                *group.behind_start.entry(Arc::clone(topic)).or_default() += start - *offset;
                *offset = start;
            }
        }
    }
}
