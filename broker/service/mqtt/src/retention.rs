//! Keeps the messages that persistent sessions have yet to receive.

use std::{sync::Arc, time::Duration};

use alluvium_protocol::ErrorCode;
use alluvium_security::Principal;
use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    error::ServiceError,
    lock,
    partitions::Topic,
    rpc::{Call, CallId, routing::RouteTarget},
    topics::reserved::KEPT_FOR_A_DAY,
};
use alluvium_service_queues::queues::awaited::{Subscribers, Unfinished, progress_of_group};
use futures_util::future::BoxFuture;
use replication::metadata::Configs;
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use uuid::Uuid;

use super::{Mqtt, logs::Log};

/// What the sessions need of a topic of messages.
#[derive(Serialize, Deserialize)]
pub(super) struct Needs {
    pub(super) first_offset: i64,
    /// The share groups of their shared subscriptions.
    pub(super) groups: Vec<String>,
}

/// A topic of messages, and where the sessions' coordinator sends its answer.
pub(super) type Question = (Uuid, oneshot::Sender<Needs>);

pub(super) struct Sessions;

impl Subscribers for Sessions {
    fn are_awaited(&self, broker: &Broker, topic: &str, configs: &Configs) -> bool {
        // Retention waits for the sessions only while the topic has the retention that MQTT gave it.
        let (retention_ms, a_day) = KEPT_FOR_A_DAY;
        topic == Log::Messages.name(broker)
            && broker.partitions().topic(Log::Sessions.name(broker)).is_some()
            && configs.get(retention_ms).is_none_or(|own| own == a_day)
            && !configs.contains_key("retention.bytes")
    }

    fn unfinished<'a>(&self, broker: &'a Arc<Broker>, topic: &'a Topic) -> BoxFuture<'a, Vec<Unfinished>> {
        Box::pin(async move {
            // An empty entry means that the progress is unknown, so that retention deletes nothing.
            let Some(needs) = ask(broker, topic).await else { return vec![Unfinished::new()] };

            let mut all = vec![Unfinished::from([(0, needs.first_offset)])];
            for group in &needs.groups {
                all.push(progress_of_group(broker, topic, group).await);
            }
            all
        })
    }
}

async fn ask(broker: &Arc<Broker>, topic: &Topic) -> Option<Needs> {
    let sessions = broker.partitions().topic(Log::Sessions.name(broker))?;
    FindNeeds { topic: topic.id() }.send(broker, RouteTarget::Leader(&sessions.info, 0)).await.ok()
}

/// The coordinator answers once it has read all sessions that were stored before the question.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct FindNeeds {
    topic: Uuid,
}

impl Call for FindNeeds {
    type Response = Needs;
    const ID: CallId = CallId::Plain(203);
    const TIMEOUT: Option<Duration> = Some(Duration::from_secs(3));

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<Needs, ServiceError> {
        let (sender, answer) = oneshot::channel();
        {
            let mut questions = lock(&broker.state::<Mqtt>().retention_questions);
            questions.retain(|(_, sender)| !sender.is_closed());
            questions.push((self.topic, sender));
        }
        Ok(answer.await.map_err(|_| ErrorCode::NotLeaderOrFollower)?)
    }
}
