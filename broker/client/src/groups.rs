//! Client requests for groups, coordinators and committed offsets.

use std::{collections::BTreeMap, sync::Arc};

use alluvium_protocol::{
    Request, Str,
    messages::{
        describe_groups::DescribeGroupsRequest,
        describe_share_group_offsets::{DescribeShareGroupOffsetsRequest, RequestGroup, ResponsePartition},
        find_coordinator::{Coordinator, FindCoordinatorRequest, FindCoordinatorResponse},
        list_groups::{ListGroupsRequest, ListedGroup},
        offset_fetch::{OffsetFetchRequest, OffsetFetchRequestGroup, OffsetFetchResponse},
        share_group_describe::{DescribedGroup, ShareGroupDescribeRequest},
    },
};
use tokio::time::Instant;

use super::{
    BACKOFF, Client, Connection, ConnectionError, Failure, TopicPartition, bracketed, is_retriable,
    kafka_failure, lock,
};
use crate::failure::Exit;

/// The `key_type` of a FindCoordinator request.
#[derive(Clone, Copy)]
enum CoordinatorType {
    Group = 0,
    Transaction = 1,
}

impl CoordinatorType {
    fn name(self) -> &'static str {
        match self {
            Self::Group => "group",
            Self::Transaction => "transactional id",
        }
    }
}

impl Connection {
    /// Redpanda before 24.2 lists its groups without their states. One that cannot be described stays so.
    pub async fn add_missing_states(&self, groups: &mut [ListedGroup]) -> Result<(), ConnectionError> {
        const GROUPS_PER_REQUEST: usize = 200;

        let mut stateless: Vec<_> = groups.iter_mut().filter(|group| group.group_state.is_empty()).collect();
        for groups in stateless.chunks_mut(GROUPS_PER_REQUEST) {
            let ids = groups.iter().map(|group| group.group_id.clone()).collect();
            let described =
                self.request(&DescribeGroupsRequest { groups: ids, ..Default::default() }).await?;
            for found in described.groups.into_iter().filter(|found| found.error_code == 0) {
                if let Some(group) = groups.iter_mut().find(|group| group.group_id == found.group_id) {
                    group.group_state = found.group_state;
                }
            }
        }
        Ok(())
    }
}

impl Client {
    /// Lists all groups by ID, each with its coordinator's node ID. Also returns an error for each broker that did not
    /// respond. Leaves out the groups that store the progress of a copy.
    pub async fn groups(&self) -> Result<(BTreeMap<String, (i32, ListedGroup)>, Vec<Failure>), Failure> {
        let (mut responses, mut failures) =
            self.request_all_brokers(&ListGroupsRequest::default(), "groups", |it| it.error_code).await?;
        for (node, response) in &mut responses {
            if response.groups.iter().any(|group| group.group_state.is_empty()) {
                let add = async {
                    self.node(*node)
                        .await?
                        .add_missing_states(&mut response.groups)
                        .await
                        .map_err(ConnectionError::into_failure)
                };
                failures.extend(add.await.err());
            }
        }

        let groups = responses.into_iter().flat_map(|(node, response)| {
            response.groups.into_iter().map(move |group| (group.group_id.to_string(), (node, group)))
        });
        Ok((groups.filter(|(id, _)| !consumer_groups::is_copy_group(id)).collect(), failures))
    }

    /// Sends `request` to every broker. Returns the responses by node ID, and the errors from brokers that failed.
    /// `what` names the requested items in error messages.
    pub async fn request_all_brokers<R: Request>(
        &self,
        request: &R,
        what: &str,
        code: fn(&R::Response) -> i16,
    ) -> Result<(Vec<(i32, R::Response)>, Vec<Failure>), Failure> {
        let deadline = self.retry_deadline();
        loop {
            let (mut responses, mut failures) = (Vec::new(), Vec::new());
            for broker in self.metadata(Some(&[])).await?.brokers {
                match self.request_when_loaded(broker.node_id, request, what, code).await {
                    Ok(response) => responses.push((broker.node_id, response)),
                    Err(failure) => failures.push(failure),
                }
            }
            // If a broker has just died, the metadata will soon stop listing it and its coordinators will fail over.
            // Such failures are therefore retried.
            let is_transient = failures.iter().any(|failure| self.may_fail_over(failure));
            if !is_transient || Instant::now() >= deadline {
                return Ok((responses, failures));
            }
            tokio::time::sleep(BACKOFF).await;
        }
    }

    /// Retries while the broker's coordinators are loading.
    async fn request_when_loaded<R: Request>(
        &self,
        node: i32,
        request: &R,
        what: &str,
        code: fn(&R::Response) -> i16,
    ) -> Result<R::Response, Failure> {
        let deadline = self.retry_deadline();
        loop {
            let connection = self.node(node).await?;
            let response = connection.request(request).await.map_err(ConnectionError::into_failure)?;
            match code(&response) {
                0 => return Ok(response),
                code if is_retriable(code) && Instant::now() < deadline => {
                    tokio::time::sleep(BACKOFF).await;
                }
                code => {
                    let item = connection.address();
                    return Err(kafka_failure(code, item, &format!("{what} of broker {item}"), None));
                }
            }
        }
    }

    /// Connects to a group's coordinator, retrying until the timeout while it is unavailable or loading.
    pub async fn coordinator(&self, group: &str) -> Result<Arc<Connection>, Failure> {
        self.coordinator_of(CoordinatorType::Group, group).await
    }

    async fn coordinator_of(&self, kind: CoordinatorType, id: &str) -> Result<Arc<Connection>, Failure> {
        let deadline = self.retry_deadline();
        let what = format!("coordinator of {} '{id}'", kind.name());
        let request = FindCoordinatorRequest {
            key: Str::from(id),
            key_type: kind as i8,
            coordinator_keys: vec![Str::from(id)],
        };
        loop {
            // Before version 4, the response itself describes the one coordinator.
            let FindCoordinatorResponse {
                mut coordinators,
                node_id,
                host,
                port,
                error_code,
                error_message,
                ..
            } = self.request(&request).await?;
            let coordinator = coordinators.pop().unwrap_or(Coordinator {
                key: Str::from(id),
                node_id,
                host,
                port,
                error_code,
                error_message,
            });
            if coordinator.error_code == 0 {
                let address = format!("{}:{}", bracketed(&coordinator.host), coordinator.port);
                lock(&self.brokers).insert(coordinator.node_id, address.clone());
                return self
                    .open(&address, self.timeout())
                    .await
                    .map_err(|error| self.unreachable(&address, error));
            }
            let failure =
                kafka_failure(coordinator.error_code, id, &what, coordinator.error_message.as_deref());
            if !is_retriable(coordinator.error_code) || Instant::now() >= deadline {
                return Err(failure);
            }
            tokio::time::sleep(BACKOFF).await;
        }
    }

    /// Sends a request to a group's coordinator. `code` extracts the response's error code; retriable errors are
    /// retried until the timeout.
    pub async fn request_coordinator<R: Request>(
        &self,
        group: &str,
        request: &R,
        code: impl Fn(&R::Response) -> i16,
    ) -> Result<R::Response, Failure> {
        self.request_coordinator_of(CoordinatorType::Group, group, request, code).await
    }

    /// Like `request_coordinator`, for the coordinator of a transactional ID.
    pub async fn request_txn_coordinator<R: Request>(
        &self,
        id: &str,
        request: &R,
        code: impl Fn(&R::Response) -> i16,
    ) -> Result<R::Response, Failure> {
        self.request_coordinator_of(CoordinatorType::Transaction, id, request, code).await
    }

    async fn request_coordinator_of<R: Request>(
        &self,
        kind: CoordinatorType,
        id: &str,
        request: &R,
        code: impl Fn(&R::Response) -> i16,
    ) -> Result<R::Response, Failure> {
        let deadline = self.retry_deadline();
        loop {
            let response = match self.coordinator_of(kind, id).await {
                Ok(connection) => connection.request(request).await.map_err(ConnectionError::into_failure),
                Err(failure) => Err(failure),
            };
            let response = match response {
                Ok(response) => response,
                Err(failure) if self.may_fail_over(&failure) && Instant::now() < deadline => {
                    tokio::time::sleep(BACKOFF).await;
                    continue;
                }
                Err(failure) => return Err(failure),
            };
            match code(&response) {
                0 => return Ok(response),
                code if is_retriable(code) && Instant::now() < deadline => tokio::time::sleep(BACKOFF).await,
                code => return Err(kafka_failure(code, id, &format!("{} '{id}'", kind.name()), None)),
            }
        }
    }

    /// Fetches a share group's start offset and backlog for each partition.
    pub async fn share_group_offsets(
        &self,
        group: &str,
        with_counts: bool,
    ) -> Result<BTreeMap<TopicPartition, ResponsePartition>, Failure> {
        let request = DescribeShareGroupOffsetsRequest {
            groups: vec![RequestGroup { group_id: group.into(), topics: None }],
            with_counts,
        };
        let response = self
            .request_coordinator(group, &request, |it| it.groups.first().map_or(0, |group| group.error_code))
            .await?;
        let all = response.groups.iter().flat_map(|group| &group.topics).flat_map(|topic| {
            topic.partitions.iter().map(|it| {
                (
                    TopicPartition { topic: (*topic.topic_name).into(), partition: it.partition_index },
                    it.clone(),
                )
            })
        });
        Ok(all.collect())
    }

    /// Fetches a share group's state and members; `None` if there is no such share group.
    pub async fn share_group(&self, group: &str) -> Result<Option<DescribedGroup>, Failure> {
        let request = ShareGroupDescribeRequest { group_ids: vec![group.into()], ..Default::default() };
        match self
            .request_coordinator(group, &request, |it| it.groups.first().map_or(0, |it| it.error_code))
            .await
        {
            Ok(mut response) => Ok(response.groups.pop()),
            Err(failure) if failure.exit() == Exit::Unreachable => Err(failure),
            Err(_) => Ok(None),
        }
    }

    /// Fetches a group's committed offsets.
    pub async fn committed(&self, group: &str) -> Result<BTreeMap<TopicPartition, i64>, Failure> {
        Ok(self
            .commits(group)
            .await?
            .into_iter()
            .map(|(partition, (offset, _))| (partition, offset))
            .collect())
    }

    /// Fetches a group's committed offsets with their metadata strings.
    pub async fn commits(&self, group: &str) -> Result<BTreeMap<TopicPartition, (i64, Str)>, Failure> {
        // Version 7 has one group at the top of its messages, and the later ones have a list of groups.
        let listed =
            OffsetFetchRequestGroup { group_id: Str::from(group), topics: None, ..Default::default() };
        let request = OffsetFetchRequest {
            group_id: Str::from(group),
            topics: None,
            groups: vec![listed],
            require_stable: false,
        };
        let response = self.request_coordinator(group, &request, OffsetFetchResponse::first_error).await?;

        let mut committed = BTreeMap::new();
        let mut add = |topic: &Arc<str>, partition, offset, metadata: Option<Str>| {
            if offset >= 0 {
                let key = TopicPartition { topic: Arc::clone(topic), partition };
                committed.insert(key, (offset, metadata.unwrap_or_default()));
            }
        };
        for topic in response.topics {
            let name = Arc::from(&*topic.name);
            for found in topic.partitions {
                add(&name, found.partition_index, found.committed_offset, found.metadata);
            }
        }
        for topic in response.groups.into_iter().flat_map(|group| group.topics) {
            let name = Arc::from(&*topic.name);
            for found in topic.partitions {
                add(&name, found.partition_index, found.committed_offset, found.metadata);
            }
        }
        Ok(committed)
    }
}
