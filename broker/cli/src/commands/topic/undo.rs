//! What the commands that delete records say about undoing that, and their `--purge`.

use std::{collections::BTreeMap, time::Duration};

use alluvium_client::{
    TopicPartition,
    failure::{Exit, Failure},
};
use alluvium_formats::time::Rfc3339;
use hyper::Method;
use serde_json::Value;
use tokio::time::timeout;

use super::undelete::missing;
use crate::{
    Context,
    connection::http::{Api, Request, failure, items, number, text},
    terminal::{
        notice::{note, warn},
        output::count_of,
    },
};

/// A broker retries for the time of a failover, and then waits for the work.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a command that has done its work waits to learn what the bucket has.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);
/// With more names, a request asks for all topics.
const MAX_NAMES: usize = 20;
const PAUSED: &str = "Uploads are paused, so the records that are not in the bucket yet cannot be restored.";

/// A cluster's means to undo deletions. Kafka has none.
#[derive(Default)]
pub(crate) struct Undo {
    /// `None` unless the cluster writes a bucket.
    api: Option<Api>,
    until_ms: i64,
    excluded_topics: Vec<String>,
    is_paused: bool,
}

impl Undo {
    pub(super) async fn connect(context: &Context) -> Result<Self, Failure> {
        let Some(api) = Api::over_kafka(context).await? else { return Ok(Self::default()) };
        let policy = api.call("the bucket", Request::new(Method::GET, "undelete-policy".to_owned())).await?;

        let Some(delay_ms) = policy["delay_ms"].as_i64() else { return Ok(Self::default()) };
        Ok(Self {
            api: Some(api),
            is_paused: policy["paused"] == true,
            until_ms: context.clock.now_ms().saturating_add(delay_ms),
            excluded_topics: items(&policy["excluded_topics"])
                .iter()
                .map(|name| text(name).to_owned())
                .collect(),
        })
    }

    /// For a command that deletes. Unless it is to purge, it goes on even if the policy is unknown.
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

    fn covers(&self, topic: &str) -> bool {
        self.has_bucket() && !self.excluded_topics.iter().any(|excluded| excluded == topic)
    }

    /// The end of a prompt. `subject` is what the command deletes, such as "They".
    pub(crate) fn prospect(&self, subject: &str, topics: &[String], purges: bool) -> String {
        let excluded: Vec<&str> =
            topics.iter().map(String::as_str).filter(|topic| !self.covers(topic)).collect();
        if purges || excluded.len() == topics.len() {
            return format!("{subject} cannot be restored.");
        }

        if self.is_paused {
            return PAUSED.to_owned();
        }

        let until = Rfc3339(self.until_ms);
        if excluded.is_empty() {
            return format!("{subject} can be undeleted until {until}.");
        }
        format!("{subject} can be undeleted until {until}, except for {}.", excluded.join(", "))
    }

    /// The end of a prompt for a change of the brokers' default retention.
    pub(crate) fn prospect_of_defaults(&self) -> String {
        if !self.has_bucket() {
            return "Deleted records cannot be restored.".to_owned();
        }
        if self.is_paused {
            return PAUSED.to_owned();
        }
        format!(
            "Deleted records can be undeleted until {}, if their topic is in the bucket.",
            Rfc3339(self.until_ms)
        )
    }

    /// The entries of `GET /v1/deleted-topics` for these topics, or for all if there are none.
    pub(super) async fn list(&self, topics: &[String]) -> Result<Vec<Value>, Failure> {
        let Some(api) = &self.api else { return Ok(Vec::new()) };
        let names = (1..=MAX_NAMES).contains(&topics.len()).then(|| topics.join(","));
        let mut request = Request::new(Method::GET, "deleted-topics".to_owned()).with("topics", names);
        request.timeout = REQUEST_TIMEOUT;

        let mut all = items(&api.call("the bucket", request).await?["deleted"]).to_vec();
        all.retain(|deleted| topics.is_empty() || topics.iter().any(|topic| deleted["name"] == *topic));
        Ok(all)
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
            let name = text(&deleted["name"]);
            if topics.contains_key(text(&deleted["topic_id"])) {
                self.purge(name, text(&deleted["id"])).await?;
            } else {
                warn(format!(
                    "the bucket still has an earlier topic '{name}': see 'alluvium topic list --deleted'"
                ));
            }
        }
        Ok(())
    }

    /// Like `list` for the topics that are in the bucket, but warns and returns `None` if that does not respond soon.
    async fn check(&self, mut topics: Vec<String>) -> Option<Vec<Value>> {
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

    /// Says what can be undone of a deletion. `topics` maps the topics' IDs to their names.
    pub(super) async fn report_deletion(&self, topics: &BTreeMap<String, String>) {
        let Some(listed) = self.check(topics.values().cloned().collect()).await else { return };
        for deleted in listed.iter().filter(|deleted| topics.contains_key(text(&deleted["topic_id"]))) {
            if let Some(missing) = missing(deleted) {
                warn(format!("topic '{}': {missing} were not uploaded", text(&deleted["name"])));
            }
        }
        note(format!("'alluvium topic undelete' can undo this until {}", Rfc3339(self.until_ms)));
    }

    /// Says what can be undone of a removal, after which the partitions begin at `starts`.
    pub(super) async fn report_removal(&self, starts: &BTreeMap<TopicPartition, i64>) {
        let mut topics: Vec<String> = starts.keys().map(|partition| partition.topic.to_string()).collect();
        topics.dedup();
        let Some(listed) = self.check(topics).await else { return };

        let mut ends = BTreeMap::new();
        for deleted in &listed {
            for removed in items(&deleted["removed"]) {
                ends.insert((text(&deleted["name"]), number(&removed["partition"])), number(&removed["end"]));
            }
        }

        let mut incomplete = 0;
        for (partition, start) in starts.iter().filter(|(partition, _)| self.covers(&partition.topic)) {
            let end = ends.get(&(&*partition.topic, i64::from(partition.partition)));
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
        if !ends.is_empty() {
            self.note_removal();
        }
    }

    pub(super) async fn report_lowered_retention(&self, topics: Vec<String>) {
        if self.check(topics).await.is_some() {
            self.note_removal();
        }
    }

    fn note_removal(&self) {
        let until = Rfc3339(self.until_ms);
        note(format!(
            "'alluvium topic undelete TOPIC --as NEW' can bring the deleted records back until {until}"
        ));
    }
}
