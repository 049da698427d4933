//! Creates and deletes the topic and groups of the burst: the million events that the demo writes and replays at its start.
//!
//! The topic has a random name, which is stored in a file before the topic is created. The demo deletes only the topic
//! that this file names, so it finds what a killed run has left, and never takes a user's topic for its own.

use std::{
    fs::{self, File},
    io::{self, Write},
    sync::Arc,
    time::Duration,
};

use alluvium_cli::connection::settings::Settings;
use alluvium_client::{
    Client, TopicPartition,
    connection::succeeded,
    failure::{Exit, Failure},
};
use alluvium_protocol::{
    ErrorCode, Str,
    messages::{
        delete_groups::DeleteGroupsRequest,
        leave_group::{LeaveGroupRequest, MemberIdentity},
    },
};
use alluvium_service::clock::entropy;
use tokio::time::Instant;

use crate::demo::{PARTITIONS, storage::Storage};

pub(super) const GROUPS: usize = 2;
/// The groups' members are static, so that they can be removed without their member IDs.
pub(super) const INSTANCE_ID: &str = "demo-burst";

const PREFIX: &str = "demo-burst-";
/// The file in the demo's directory that holds the topic's name for as long as the topic may exist.
const NAME_FILE: &str = "burst-topic";
/// How long to wait for the brokers to remove the files of the deleted topic.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) struct Topic {
    pub(super) name: Arc<str>,
    pub(super) partitions: Vec<TopicPartition>,
    /// The replication factor.
    pub(super) replicas: usize,
}

impl Topic {
    /// Creates the topic, and waits for its leaders.
    pub(super) async fn create(client: &Client, storage: &Storage) -> Result<Self, Failure> {
        let name: Arc<str> = format!("{PREFIX}{:016x}", entropy()).into();
        File::create(storage.root.join(NAME_FILE))
            .and_then(|mut file| file.write_all(name.as_bytes()).and_then(|()| file.sync_all()))
            .map_err(|error| file_failure(storage, &error))?;

        client.create_topic(&name, PARTITIONS).await?;
        let names = [Arc::clone(&name)];
        let partitions = client.partitions(&names).await?;
        client.leaders(&partitions).await?;

        let described =
            client.metadata(Some(&names)).await?.topics.into_iter().flat_map(|topic| topic.partitions);
        let replicas = described.map(|partition| partition.replica_nodes.len()).min().unwrap_or(1);
        Ok(Self { name, partitions, replicas })
    }

    pub(super) fn groups(&self) -> impl Iterator<Item = String> {
        groups_of(&self.name)
    }
}

fn groups_of(topic: &str) -> impl Iterator<Item = String> {
    (1..=GROUPS).map(move |number| format!("{topic}-{number}"))
}

/// Deletes the topic and groups of this run's burst or an earlier one's, if there are any.
pub(in crate::demo) async fn delete(settings: &Settings, storage: &Storage) -> Result<(), Failure> {
    let path = storage.root.join(NAME_FILE);
    let name = match fs::read_to_string(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        read => read.map_err(|error| file_failure(storage, &error))?,
    };

    // The file is empty if the demo was killed while creating it.
    if name.starts_with(PREFIX) {
        let client = Client::connect(settings).await?;
        // Delete the records without waiting for any upload to a bucket.
        let is_final = true;
        for deleted in client.delete_topics([name.as_str()], is_final).await? {
            if deleted.error_code != ErrorCode::UnknownTopicOrPartition.number() {
                succeeded(deleted.error_code, &name, deleted.error_message.as_deref())?;
            }
        }
        for group in groups_of(&name) {
            delete_group(&client, &group).await?;
        }

        // The brokers remove the files in the background, and may be stopped next.
        let deadline = Instant::now() + REMOVAL_TIMEOUT;
        while storage.has_files_of(&name) && Instant::now() < deadline {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
    fs::remove_file(&path).map_err(|error| file_failure(storage, &error))
}

async fn delete_group(client: &Client, group: &str) -> Result<(), Failure> {
    let leave = LeaveGroupRequest {
        group_id: Str::from(group),
        members: vec![MemberIdentity { group_instance_id: Some(INSTANCE_ID.into()), ..Default::default() }],
        ..Default::default()
    };
    let left = client.request_coordinator(group, &leave, |response| response.error_code).await.map(drop);

    let delete = DeleteGroupsRequest { groups_names: vec![Str::from(group)] };
    let deleted = client
        .request_coordinator(group, &delete, |response| {
            response.results.first().map_or(0, |result| result.error_code)
        })
        .await
        .map(drop);

    // The group may never have been joined. If a user has joined it, it stays.
    let harmless = [ErrorCode::GroupIdNotFound, ErrorCode::UnknownMemberId, ErrorCode::NonEmptyGroup];
    for result in [left, deleted] {
        if let Err(failure) = result
            && !failure.error_code().is_some_and(|code| harmless.contains(&code))
        {
            return Err(failure);
        }
    }
    Ok(())
}

fn file_failure(storage: &Storage, error: &io::Error) -> Failure {
    let path = storage.root.join(NAME_FILE).display().to_string();
    Failure::local(Exit::Failed, "SYSTEM", &path, format!("{path}: {error}"))
}
