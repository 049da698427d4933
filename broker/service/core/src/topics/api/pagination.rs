//! Paginated topic metadata (KIP-966).

use std::collections::BTreeSet;

use alluvium_config::topic_names;
use alluvium_protocol::{ErrorCode, Str};

use super::TopicMetadata;
use crate::{access::AccessCheck, broker::Broker, context::Context};

/// Kafka's `max.request.partition.size.limit`.
const MAX_PARTITIONS: i32 = 2_000;

/// The topic and partition at which a page of results starts.
#[derive(Default)]
pub struct PageCursor {
    pub topic: Str,
    pub partition: i32,
}

#[derive(Default)]
pub struct TopicPage {
    pub topics: Vec<TopicMetadata>,
    pub next: Option<PageCursor>,
}

/// Describes at most `limit` partitions, in the order of topic names. Requires DESCRIBE on each topic. An empty
/// `requested` selects all topics that the caller may describe.
pub fn describe_topic_partitions(
    broker: &Broker,
    context: &Context,
    requested: Vec<Str>,
    cursor: Option<PageCursor>,
    limit: i32,
) -> TopicPage {
    let access = AccessCheck::new(broker, context);
    let image = broker.node.metadata();
    let is_first_page = cursor.is_none();
    let PageCursor { topic: first, partition: first_partition } = cursor.unwrap_or_default();
    let all = requested.is_empty();
    let names: BTreeSet<Str> = if all {
        let rest = image.topics.keys().filter(|name| ***name >= *first && access.may_describe_topic(name));
        // Every topic has at least one partition, so the partition limit also bounds the topics per page. Take one
        // more for the next cursor.
        rest.take(MAX_PARTITIONS as usize + 1).map(|name| Str::from(&**name)).collect()
    } else {
        requested.iter().filter(|name| **name >= first).cloned().collect()
    };
    let is_cursor_valid = all || is_first_page || names.contains(&first);
    if !is_cursor_valid || first_partition < 0 {
        let invalid = |name| TopicMetadata::failed(&access, name, ErrorCode::InvalidRequest, false);
        return TopicPage { topics: requested.into_iter().map(invalid).collect(), next: None };
    }
    let mut page = TopicPage::default();
    let mut remaining = limit.clamp(1, MAX_PARTITIONS) as usize;
    for name in names {
        if remaining == 0 {
            page.next = Some(PageCursor { topic: name, partition: 0 });
            break;
        }
        if let Err(code) = access.describes(&name) {
            page.topics.push(TopicMetadata::failed(&access, name, code, false));
            continue;
        }
        let Some(info) = image.topics.get(name.as_str()) else {
            let error = match topic_names::name_error(&name) {
                Some(_) => ErrorCode::InvalidTopicException,
                None => ErrorCode::UnknownTopicOrPartition,
            };
            page.topics.push(TopicMetadata::failed(&access, name, error, true));
            continue;
        };
        let begin = if name == first { first_partition as usize } else { 0 };
        let mut topic = TopicMetadata::of(&access, info, true);
        topic.partitions = topic.partitions.into_iter().skip(begin).take(remaining).collect();
        let end = begin + topic.partitions.len();
        remaining -= topic.partitions.len();
        page.topics.push(topic);
        if end < info.partitions.len() {
            page.next = Some(PageCursor { topic: name, partition: i32::try_from(end).unwrap_or(i32::MAX) });
            break;
        }
    }
    page
}
