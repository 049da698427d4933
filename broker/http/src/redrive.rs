//! Redrive: sends dead-letter records back to their source queues.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use alluvium_protocol::ErrorCode;
use alluvium_service::{
    access::AccessCheck,
    error::ServiceError,
    queues::{
        dead_letters::{Return, redrive_action, redrive_group},
        lock, redrive,
        redrive::Selection,
    },
};
use axum::{Json, extract::Path};
use replication::access::Quota;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use utoipa_axum::{router::OpenApiRouter, routes};

use super::{
    Failure, Reply, User,
    body::Sent,
    cursor::{Cursor, locate},
    groups::{commit, commits_of, dead_letters_of, queues_of},
    guard::charge_and_throttle,
    producing::{append, check},
    topics::find,
};

pub(super) fn routes() -> OpenApiRouter {
    OpenApiRouter::new().routes(routes!(redrive))
}

/// Selects the dead-letter records to redrive. Without a body, all are selected.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct Selected {
    /// Only these records, each given as `PARTITION:OFFSET` in the dead-letter topic.
    letters: Option<Vec<String>>,
    /// Only records with this text in their key, value or headers.
    filter: Option<String>,
}

#[derive(Default, Serialize, ToSchema)]
struct Redriven {
    sent: usize,
    /// Dead-letter records skipped because they do not contain the original record.
    omitted: usize,
    /// Dead-letter records skipped because their source topic rejects them, is compacted, is not consumed by the group,
    /// or is not visible to the user.
    refused: usize,
}

/// Redrive the dead-letter records that have not been redriven yet
#[utoipa::path(post, path = "/v1/queues/{group}/redrive", request_body = Option<Selected>,
    responses((status = 200, body = Redriven), (status = "default", body = Failure)))]
async fn redrive(user: User, Path(group): Path<String>, Sent(selected): Sent<Selected>) -> Reply<Redriven> {
    if selected.letters.as_ref().is_some_and(Vec::is_empty) {
        return Ok(Json(Redriven::default()));
    }
    let selection = Selection::parse(&selected.letters.unwrap_or_default(), selected.filter)
        .map_err(ServiceError::invalid)?;
    let broker = Arc::clone(&user.broker);
    AccessCheck::new(&broker, &user.context).joins(&redrive_group(&group))?;
    if !lock(&broker.queues.redrives).insert(group.clone()) {
        return Err(ServiceError::new(
            ErrorCode::DuplicateResource,
            "a redrive of this queue is already in progress",
        )
        .into());
    }
    // Spawn a task so that the redrive finishes even if the client disconnects. Stopping between sending records and
    // committing the progress would cause duplicates later.
    let sending = tokio::spawn(async move {
        let sent = tokio::spawn(send_back(user, group.clone(), selection)).await;
        lock(&broker.queues.redrives).remove(&group);
        sent
    });
    sending.await.flatten().map_err(|_| ErrorCode::UnknownServerError)?
}

async fn send_back(user: User, group: String, selection: Selection) -> Reply<Redriven> {
    let read: BTreeSet<_> = queues_of(&user, &group).await?.into_iter().map(|it| it.topic).collect();
    let name = dead_letters_of(&user, &group).filter(|_| !read.is_empty());
    let name = name.ok_or_else(|| {
        ServiceError::new(
            ErrorCode::GroupIdNotFound,
            format!("there is no queue '{group:.200}' with dead letters"),
        )
    })?;
    let (letters, progress) = (find(&user, &name, false).await?, redrive_group(&group));
    let is_compacted =
        |it: &str| user.broker.partitions.topic(it).is_some_and(|it| it.config.cleanup_policy.compact);
    let (before, mut done) =
        (commits_of(&user, &progress).await?.remove(&name).unwrap_or_default(), Redriven::default());
    let ends = locate(&user, &letters, None, "end").await?;
    selection.check(&ends).map_err(ServiceError::invalid)?;
    for (index, end) in ends {
        let mut sent = before
            .get(&index)
            .map(|(below, metadata)| redrive::Sent::of(*below, metadata))
            .unwrap_or_default();
        let unsent = selection.within(index, sent.below..end);
        let mut cursor = Cursor::new(letters.clone(), [(index, unsent.start)].into());
        while cursor.positions[&index] < unsent.end {
            let mut by_topic: BTreeMap<_, Vec<_>> = BTreeMap::new();
            let mut chosen = cursor.next(&user, 1000, Duration::ZERO).await?;
            sent.choose(&selection, &mut chosen, cursor.positions[&index].min(unsent.end))
                .map_err(|why| ServiceError::invalid(format!("after {} were sent back: {why}", done.sent)))?;
            for letter in chosen {
                match redrive_action(&group, letter, |topic| read.contains(topic) && !is_compacted(topic)) {
                    Return::To(topic, record) => by_topic.entry(topic).or_default().push(record),
                    Return::Omitted => done.omitted += 1,
                    Return::Rejected => done.refused += 1,
                    Return::Foreign => {}
                }
            }
            for (topic, mut records) in by_topic {
                let (topic, now_ms) = (find(&user, &topic, false).await?, user.broker.clock.now_ms());
                done.refused += records.extract_if(.., |it| check(&topic, it, now_ms).is_err()).count();
                append(&user, &topic, &records, None)
                    .await?
                    .into_iter()
                    .try_for_each(|(_, offset)| offset.map(drop))?;
                done.sent += records.len();
            }
            commit(&user, &progress, None, &name, [(index, (sent.below, sent.metadata().into()))].into())
                .await?;
            charge_and_throttle(&user, Quota::Produce, 0).await;
        }
    }
    Ok(Json(done))
}
