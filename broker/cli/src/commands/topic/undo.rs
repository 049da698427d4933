//! Tells the user of a command that deletes records whether that can be undone, and implements its `--purge`.
//!
//! A cluster with a bucket keeps deleted topics and records there for a while, so that `topic undelete` can bring them
//! back. A *purge* erases them at once. A *removal* deletes only a topic's oldest records, by a trim or by retention.

use std::{collections::BTreeMap, time::Duration};

use alluvium_api::{
    deleted_topics::{DeletedTopic, DeletedTopics, UndeletePolicy},
    preview::UndoProspect,
};
use alluvium_cli_connection::{
    context::Context,
    http::{Api, Request, failure},
};
use alluvium_cli_terminal::{
    notice::{note, warn},
    output::count_of,
};
use alluvium_client::{
    TopicPartition,
    failure::{Exit, Failure},
};
use alluvium_formats::time::Rfc3339;
use hyper::Method;
use tokio::time::timeout;

use super::undelete::missing;

/// A broker retries for the time of a failover, and then waits for the work.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a command that has done its work waits to learn what the bucket has.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);
/// With more names, a request asks for all topics.
const MAX_NAMES: usize = 20;

/// For a dry run, which has no prompt: warns if the broker would refuse the deletion.
pub(super) fn warn_of_refusal(stated: &[UndoProspect]) {
    if let Some(refusal) = stated.iter().find(|prospect| prospect.is_refusal()) {
        warn(&refusal.text);
    }
}

/// A cluster's means to undo deletions. Kafka has none.
#[derive(Default)]
pub(crate) struct Undo {
    /// `None` unless the cluster writes a bucket.
    api: Option<Api>,
    /// Until when a deletion by this command can be undone.
    until_ms: i64,
    /// The topics that are not in the bucket, so that their deletion is final.
    excluded_topics: Vec<String>,
    /// Whether uploads are paused.
    is_paused: bool,
}

impl Undo {
    pub(super) async fn connect(context: &Context) -> Result<Self, Failure> {
        let Some(api) = Api::over_kafka(context).await? else { return Ok(Self::default()) };
        let request = Request::new(Method::GET, "undelete-policy".to_owned());
        let policy: UndeletePolicy = api.call_for("the bucket", request).await?;

        let Some(delay_ms) = policy.delay_ms else { return Ok(Self::default()) };
        Ok(Self {
            api: Some(api),
            until_ms: context.clock.now_ms().saturating_add(delay_ms),
            excluded_topics: policy.excluded_topics,
            is_paused: policy.paused,
        })
    }

    /// Fetches the policy for a command that deletes. Unless it is to purge, the command goes on even if that fails.
    pub(crate) async fn before_deletion(context: &Context, purges: bool) -> Result<Self, Failure> {
        match Self::connect(context).await {
            Err(_) if !purges => Ok(Self::default()),
            Ok(undo) if purges && undo.is_paused => {
                let message = "nothing was deleted: the bucket cannot be purged while uploads are paused";
                Err(Failure::local(Exit::Failed, "PAUSED", "--purge", message).hint("alluvium tier resume"))
            }
            result => result,
        }
    }

    pub(crate) fn has_bucket(&self) -> bool {
        self.api.is_some()
    }

    pub(super) fn api(&self, topic: &str) -> Result<&Api, Failure> {
        let no_bucket =
            || Failure::local(Exit::NotFound, "NO_SUCH_TOPIC", topic, "this cluster writes no bucket");
        self.api.as_ref().ok_or_else(no_bucket)
    }

    /// The end of a prompt: what the broker's preview has `stated` about undoing the command.
    pub(crate) fn prospect(&self, stated: &[UndoProspect], purges: bool) -> String {
        if purges || (stated.is_empty() && !self.has_bucket()) {
            return "Deleted records cannot be restored.".to_owned();
        }
        if stated.is_empty() {
            return "The broker does not say whether this can be undone.".to_owned();
        }

        let mut sentences: Vec<&str> = stated.iter().map(|prospect| prospect.text.as_str()).collect();
        sentences.dedup();
        sentences.join(" ")
    }

    /// The entries of `GET /v1/deleted-topics` for these topics, or for all if there are none.
    pub(super) async fn list(&self, topics: &[String]) -> Result<Vec<DeletedTopic>, Failure> {
        let Some(api) = &self.api else { return Ok(Vec::new()) };
        let asks_by_name = (1..=MAX_NAMES).contains(&topics.len());
        let names = asks_by_name.then(|| topics.join(","));
        let mut request = Request::new(Method::GET, "deleted-topics".to_owned()).with("topics", names);
        request.timeout = REQUEST_TIMEOUT;

        let DeletedTopics { mut deleted } = api.call_for("the bucket", request).await?;
        if !topics.is_empty() {
            deleted.retain(|deleted| topics.contains(&deleted.name));
        }
        Ok(deleted)
    }

    /// Erases what has this ID in `list`. It is no failure if that is gone.
    pub(super) async fn purge(&self, topic: &str, id: &str) -> Result<(), Failure> {
        let Some(api) = &self.api else { return Ok(()) };
        let mut request = Request::new(Method::DELETE, format!("deleted-topics/{id}"));
        request.timeout = REQUEST_TIMEOUT;

        match api.send(&request).await? {
            (200..300 | 404, _) => Ok(()),
            (status, body) => Err(failure(topic, status, &body)),
        }
    }

    /// Erases all that the bucket keeps under these topic IDs, which `topics` maps to their names.
    pub(super) async fn purge_all(&self, topics: &BTreeMap<String, String>) -> Result<(), Failure> {
        let names: Vec<String> = topics.values().cloned().collect();
        if names.is_empty() {
            return Ok(());
        }

        for deleted in self.list(&names).await? {
            let name = &deleted.name;
            if topics.contains_key(&deleted.topic_id) {
                self.purge(name, &deleted.id).await?;
            } else {
                warn(format!(
                    "the bucket still has an earlier topic '{name}': see 'alluvium topic list --deleted'"
                ));
            }
        }
        Ok(())
    }

    /// Says what can be undone of a deletion. `topics` maps the topics' IDs to their names.
    pub(super) async fn report_deletion(&self, topics: &BTreeMap<String, String>) {
        let Some(listed) = self.list_soon(topics.values().cloned().collect()).await else { return };
        for deleted in listed.iter().filter(|deleted| topics.contains_key(&deleted.topic_id)) {
            if let Some(missing) = missing(deleted) {
                warn(format!("topic '{}': {missing} were not uploaded", deleted.name));
            }
        }
        note(format!("'alluvium topic undelete' can undo this until {}", Rfc3339(self.until_ms)));
    }

    /// Says what can be undone of a removal, after which the partitions begin at `starts`.
    pub(super) async fn report_removal(&self, starts: &BTreeMap<TopicPartition, i64>) {
        let mut topics: Vec<String> = starts.keys().map(|partition| partition.topic.to_string()).collect();
        topics.dedup();
        let Some(listed) = self.list_soon(topics).await else { return };

        let mut uploaded_ends = BTreeMap::new();
        for deleted in &listed {
            for removed in &deleted.removed {
                uploaded_ends.insert((deleted.name.as_str(), removed.partition), removed.end);
            }
        }

        let mut incomplete = 0;
        for (partition, start) in starts.iter().filter(|(partition, _)| self.covers(&partition.topic)) {
            let end = uploaded_ends.get(&(&*partition.topic, partition.partition));
            if end.is_none_or(|end| end < start) {
                incomplete += 1;
            }
        }
        if incomplete > 0 {
            warn(format!(
                "the last deleted records of {} were not uploaded",
                count_of(incomplete, "partition")
            ));
        }
        if !uploaded_ends.is_empty() {
            self.note_removal();
        }
    }

    pub(super) async fn report_lowered_retention(&self, topics: Vec<String>) {
        if self.list_soon(topics).await.is_some() {
            self.note_removal();
        }
    }

    /// Whether the topic is uploaded, so that its deletion can be undone.
    fn covers(&self, topic: &str) -> bool {
        self.has_bucket() && !self.excluded_topics.iter().any(|excluded| excluded == topic)
    }

    /// Like `list` for the topics that are in the bucket, but warns and returns `None` if that does not respond soon.
    async fn list_soon(&self, mut topics: Vec<String>) -> Option<Vec<DeletedTopic>> {
        topics.retain(|topic| self.covers(topic));
        if topics.is_empty() {
            return None;
        }
        if self.is_paused {
            warn("uploads are paused, so the records that were not in the bucket yet cannot be undeleted");
            return None;
        }

        let listed = timeout(CHECK_TIMEOUT, self.list(&topics)).await.ok().and_then(Result::ok);
        if listed.is_none() {
            warn(
                "the bucket does not respond, so the last records may not have been uploaded: see 'alluvium topic list --deleted'",
            );
        }
        listed
    }

    fn note_removal(&self) {
        let until = Rfc3339(self.until_ms);
        note(format!(
            "'alluvium topic undelete TOPIC --as NEW' can bring the deleted records back until {until}"
        ));
    }
}
