//! Gives the cluster one value of each of its settings. `metadata::stated` has the rules.

use std::{
    collections::BTreeSet,
    sync::{Arc, Weak},
    time::Duration,
};

use alluvium_config::{
    ConfigError, Difference, differences, may_differ_by_broker, safest_value, safest_values,
};
use alluvium_protocol::ErrorCode;
use alluvium_security::Principal;
use replication::{
    NodeId,
    metadata::{Configs, MetadataImage, MetadataRecord, stated::StatedSettings},
};
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use crate::{
    access::{
        self, CLUSTER,
        trail::{self, Actor, Change, SettingChange},
    },
    broker::{Broker, BrokerInternals},
    coordinators,
    error::ServiceError,
    rpc::{self, Call, CallId, routing::RouteTarget},
};

const CHECK_INTERVAL: Duration = Duration::from_millis(500);
const RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// How long a start waits for the controller to take its statement. `follow` continues after that.
const START_TIMEOUT: Duration = Duration::from_secs(5);

pub fn register(broker: &mut Broker) {
    rpc::register::<State>(broker);
    broker.add_task("cluster settings", follow);
}

/// Tells the controller what this node has started with.
pub async fn state_settings(broker: &Arc<Broker>) {
    let stating = async {
        // A controller of 0.3.0 takes no statements.
        while state(broker).await.is_err_and(|error| error.error != ErrorCode::UnsupportedVersion) {
            sleep(RETRY_INTERVAL).await;
        }
    };
    let _ = timeout(START_TIMEOUT, stating).await;
}

async fn state(broker: &Arc<Broker>) -> Result<(), ServiceError> {
    let statement = &broker.live_config.statement;
    let image = broker.node.metadata();
    if image.stated_after(broker.node_id, statement) == *image.stated {
        return Ok(());
    }

    State { node: broker.node_id, statement: statement.clone() }
        .send(broker, RouteTarget::Controller)
        .await?;
    broker.node.confirmed_metadata().await?;
    Ok(())
}

#[derive(Clone, Serialize, Deserialize)]
struct State {
    node: NodeId,
    statement: Configs,
}

impl Call for State {
    type Response = ();
    const ID: CallId = CallId::Plain(204);

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<(), ServiceError> {
        let before = broker.node.metadata().stated.values.clone();
        let controller = Arc::clone(broker);
        let plan = move |image: &MetadataImage| {
            let mut stated = image.stated_after(self.node, &self.statement);
            if let Err(error) = check(&controller, &stated, image) {
                tracing::warn!(
                    "the cluster keeps its settings, although broker {} states others: {error}",
                    self.node
                );
                stated.keep_values_of(&image.stated);
            }
            settle(&controller, image, &mut stated);
            if stated == *image.stated { Vec::new() } else { vec![MetadataRecord::Stated(stated)] }
        };
        broker.node.change_settings(Box::new(plan)).await?;

        if let Some((before, after)) = before.as_ref().zip(broker.node.metadata().stated.values.as_ref()) {
            let mut settings = SettingChange::between(before, after);
            settings.retain(|setting| alluvium_config::find_stated(&setting.name).is_some());
            if !settings.is_empty() {
                let change = Change::new(
                    "settings_changed",
                    CLUSTER,
                    "changed the settings of all brokers".to_owned(),
                );
                trail::record(
                    broker,
                    Actor::Broker("the brokers have restarted with them"),
                    change.settings(settings),
                );
            }
        }
        Ok(())
    }
}

/// Values that change one by one can contradict each other.
fn check(broker: &Broker, stated: &StatedSettings, image: &MetadataImage) -> Result<(), ConfigError> {
    broker.live_config.own.with_stated(stated)?.with_dynamic(image.broker_configs(None))?;
    Ok(())
}

/// Chooses the cluster's first values, once all nodes have made a statement. A new cluster waits for its seeds until it is used.
fn settle(broker: &Broker, image: &MetadataImage, stated: &mut StatedSettings) {
    if stated.values.is_some() || broker.node.awaits_voter() && image.topics.is_empty() {
        return;
    }
    let statements: Option<Vec<&Configs>> =
        image.brokers.keys().map(|node| stated.by_node.get(node)).collect();
    if let Some(values) = statements.as_deref().map(safest_values) {
        stated.settle(values);
    }
}

/// Makes the dynamic values of single brokers cluster-wide, unless they may differ. A cluster of one node accepts them.
fn share_dynamic_values(image: &MetadataImage) -> Vec<MetadataRecord> {
    let Some(stated) = image.stated.values.as_ref().filter(|_| image.brokers.len() > 1) else {
        return Vec::new();
    };
    let own = |node: &NodeId| image.broker_configs(Some(*node));
    let mut names: BTreeSet<&String> = image.brokers.keys().flat_map(|node| own(node).keys()).collect();
    names.retain(|name| !may_differ_by_broker(name) && alluvium_config::find_dynamic(name).is_some());
    if names.is_empty() {
        return Vec::new();
    }

    let mut shared = image.broker_configs(None).clone();
    for name in &names {
        let inherited = shared.get(*name).or(stated.get(*name));
        // A node that has just joined has applied no value yet.
        let nodes = image
            .brokers
            .keys()
            .filter(|node| own(node).contains_key(*name) || image.replica_count(**node) > 0);
        let values: Vec<Option<&str>> =
            nodes.map(|node| own(node).get(*name).or(inherited).map(String::as_str)).collect();
        if let Some(value) = safest_value(name, &values) {
            shared.insert((*name).clone(), value);
        }
    }

    let mut records = vec![MetadataRecord::BrokerConfigs { broker: None, configs: shared }];
    for node in image.brokers.keys() {
        let mut configs = own(node).clone();
        configs.retain(|name, _| !names.contains(name));
        records.push(MetadataRecord::BrokerConfigs { broker: Some(*node), configs });
    }
    records
}

/// What the controller has to change without being asked.
fn due_changes(broker: &Broker, image: &MetadataImage) -> Vec<MetadataRecord> {
    if image.stated.values.is_some() {
        return share_dynamic_values(image);
    }

    let mut stated = (*image.stated).clone();
    settle(broker, image, &mut stated);
    if stated.values.is_some() { vec![MetadataRecord::Stated(stated)] } else { Vec::new() }
}

/// Passes changes on to the modules that keep a copy, logs this node's differences, and repeats a statement that has failed.
async fn follow(broker: Weak<Broker>) {
    let mut logged = Vec::new();
    loop {
        sleep(CHECK_INTERVAL).await;
        let Some(broker) = broker.upgrade().filter(|broker| !broker.stopping.is_set()) else { return };
        access::quotas::configure(&broker);
        coordinators::kinds::configure(&broker);

        let image = broker.node.metadata();
        let mut own = differences(&image);
        own.retain(|difference| difference.node == broker.node_id);
        for difference in own.iter().filter(|difference| !logged.contains(*difference)) {
            tracing::warn!("{}", describe(difference));
        }
        logged = own;

        // Errors are retried in the next round.
        if image.stated.by_node.get(&broker.node_id) != Some(&broker.live_config.statement) {
            let _ = state(&broker).await;
        } else if broker.node.handles_metadata_changes() && !due_changes(&broker, &image).is_empty() {
            let controller = Arc::clone(&broker);
            let _ = broker.node.change_settings(Box::new(move |image| due_changes(&controller, image))).await;
        }
    }
}

pub fn describe(Difference { node, name, stated, of_cluster }: &Difference) -> String {
    format!(
        "broker {node} states {name}={stated}, but the cluster's value is '{of_cluster}', which changes only when all \
         brokers state the same"
    )
}

/// The settings whose cluster value this node takes only at its next start.
pub fn awaiting_restart(broker: &Broker) -> Vec<&'static str> {
    broker.config().awaiting_restart(&broker.node.metadata().stated)
}
