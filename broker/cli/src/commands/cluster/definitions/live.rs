//! Reads a cluster's definitions over Kafka's protocol, and records what it could not read.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use alluvium_client::{
    Client,
    connection::succeeded,
    failure::{Exit, Failure},
};
use alluvium_config::{bucket, topic_names::is_listed_as_internal};
use alluvium_protocol::{
    ErrorCode,
    messages::{
        describe_client_quotas::DescribeClientQuotasRequest,
        describe_configs::{DescribeConfigsRequest, DescribeConfigsResource},
        describe_user_scram_credentials::{
            DescribeUserScramCredentialsRequest, DescribeUserScramCredentialsResult,
        },
        list_config_resources::ListConfigResourcesRequest,
        metadata::MetadataTopic,
    },
};
use alluvium_service::operations::configs::Source;
use log_store::config::{REMOTE_STORAGE, SCHEMA_OWNER, TOPIC_SETTINGS};
use replication::metadata::{
    Configs,
    features::{AMQP, SQS},
};
use serde_json::{Value, json};

use super::{
    access::{self, DEFAULT_ENTITY, ENTITY_FIELDS},
    live_queues::{self, LiveQueue},
    model::{Definitions, Entry, Key, Kind},
    settings::{AWAITED_GROUPS, Family, is_state},
};
use crate::{Context, commands::acl, connection::http::UrlArgs};

/// Keeps a response far below a broker's memory limit.
const RESOURCES_PER_REQUEST: usize = 200;

/// The settings of a topic, a group or the cluster.
#[derive(Default)]
pub(super) struct Resource {
    pub(super) own: Configs,
    /// Also the inherited values, where they are known.
    pub(super) in_effect: Configs,
}

/// Something that could not be read.
pub(super) struct Gap {
    pub(super) kinds: Vec<Kind>,
    pub(super) failure: Failure,
    /// Whether the other entries of these kinds are known.
    pub(super) is_partial: bool,
}

#[derive(Default)]
pub(super) struct Live {
    pub(super) definitions: Definitions,
    pub(super) gaps: Vec<Gap>,
    /// What was read, but has no place in a file.
    pub(super) omissions: Vec<(Kind, String)>,
    /// Also those of queues. The cluster's name is empty.
    pub(super) resources: BTreeMap<(Family, String), Resource>,
    /// The partition count and replication factor of each topic.
    pub(super) topics: BTreeMap<String, (i32, i32)>,
    /// By topic.
    pub(super) queues: BTreeMap<String, LiveQueue>,
    pub(super) queue_topics: BTreeMap<Key, String>,
    pub(super) users: Vec<DescribeUserScramCredentialsResult>,
    /// Including those that are down.
    pub(super) brokers: usize,
    pub(super) lacks_authorizer: bool,
}

/// The topics that the user may describe, without the internal ones.
pub(crate) async fn all_topics(client: &Client) -> Result<BTreeMap<String, MetadataTopic>, Failure> {
    let topics = client.metadata(None).await?.topics.into_iter();
    let named = topics.map(|it| (it.name.as_deref().unwrap_or_default().to_owned(), it));
    Ok(named.filter(|(name, it)| !it.is_internal && !is_listed_as_internal(name)).collect())
}

/// Fails if ACLs hide topics, which a list of all topics omits without an error.
pub(crate) async fn check_all_visible(
    client: &Client,
    visible: &BTreeMap<String, MetadataTopic>,
) -> Result<(), Failure> {
    // Without the list, as before Kafka 4.1, a name that no ACL mentions stands for the others.
    let mut names =
        list(client, Family::Topic).await.unwrap_or_else(|_| vec![uuid::Uuid::new_v4().to_string()]);
    names.retain(|it| !visible.contains_key(it) && !is_listed_as_internal(it));
    let names: Vec<_> = names.into_iter().map(Arc::from).collect();
    let others = client.metadata(Some(&names)).await?.topics;
    let denied = ErrorCode::TopicAuthorizationFailed.number();
    if others.iter().any(|topic| topic.error_code == denied) {
        return Err(Failure::kafka(denied, "topics", "the user may not describe every topic"));
    }
    Ok(())
}

async fn list(client: &Client, family: Family) -> Result<Vec<String>, Failure> {
    let response =
        client.request(&ListConfigResourcesRequest { resource_types: vec![family.resource_type()] }).await?;
    succeeded(response.error_code, "the list of settings", None)?;
    Ok(response.config_resources.iter().map(|it| it.resource_name.to_string()).collect())
}

impl Live {
    pub(super) async fn read(context: &Context, client: &Client, urls: &UrlArgs) -> Result<Self, Failure> {
        let mut live = Self::default();
        let features = client.features().await?;
        let is_used = |name: &str| {
            features.finalized_features.iter().any(|it| *it.name == *name && it.max_version_level > 0)
        };
        let is_kafka = !features.supported_features.iter().any(|it| *it.name == *AMQP);
        live.definitions
            .complete
            .extend(Kind::ALL.into_iter().filter(|it| !is_kafka || !live_queues::KINDS.contains(it)));
        live.brokers = match client.cluster_health().await? {
            Some(cluster) => cluster.brokers.len(),
            None => client.metadata(Some(&[])).await?.brokers.len(),
        };
        live.read_topics(client).await?;
        let has_queues =
            is_used(AMQP) || is_used(SQS) || live.topics.keys().any(|it| live.looks_like_queue(it));
        let queue_kinds = [&[Kind::Group], &live_queues::KINDS[..]].concat();
        let results = [
            (vec![Kind::Cluster], live.read_cluster(client).await),
            if has_queues {
                (queue_kinds, live.read_queues(context, client, urls).await)
            } else {
                (vec![Kind::Group], live.read_groups(client).await)
            },
            (vec![Kind::User], live.read_users(client).await),
            (vec![Kind::Quota], live.read_quotas(client).await),
            (vec![Kind::Acl], live.read_acls(client).await),
        ];
        for (kinds, result) in results {
            if let Err(failure) = result {
                live.add_gap(kinds, failure, false);
            }
        }
        live.add_topics_and_groups();
        Ok(live)
    }

    pub(super) fn add_gap(&mut self, kinds: Vec<Kind>, failure: Failure, is_partial: bool) {
        self.definitions.complete.retain(|it| !kinds.contains(it));
        let names = kinds.iter().map(|kind| kind.name()).collect::<Vec<_>>().join(",");
        let message = format!("cannot read all of {names}: {}", failure.message);
        let hint = failure.hint.as_ref().map(|it| format!("{it}; ")).unwrap_or_default();
        let failure = failure.with_message(message).hint(format!("{hint}to do without: --skip {names}"));
        self.gaps.push(Gap { kinds, failure, is_partial });
    }

    pub(super) fn add_inexpressible(&mut self, kind: Kind, message: String) {
        self.add_gap(vec![kind], Failure::local(Exit::Failed, "UNSUPPORTED", kind.name(), message), true);
    }

    pub(super) fn is_unread(&self, kind: Kind) -> bool {
        self.gaps.iter().any(|it| !it.is_partial && it.kinds.contains(&kind))
    }

    pub(super) fn resource(&self, family: Family, name: &str) -> Option<&Resource> {
        self.resources.get(&(family, name.to_owned()))
    }

    /// The value in effect. It is empty if unknown.
    pub(super) fn setting(&self, family: Family, resource: &str, name: &str) -> &str {
        self.resource(family, resource).and_then(|it| it.in_effect.get(name)).map_or("", String::as_str)
    }

    fn looks_like_queue(&self, topic: &str) -> bool {
        self.setting(Family::Topic, topic, "jobs.enable") == "true"
            || self.setting(Family::Topic, topic, AWAITED_GROUPS).split(',').any(|it| it.trim() == topic)
    }

    /// Keeps the settings that a file can have.
    pub(super) fn portable(&mut self, kind: Kind, owner: &str, family: Family, all: &Configs) -> Configs {
        let mut kept = Configs::new();
        for (name, value) in all.iter().filter(|it| !is_state(it.0)) {
            match family.normalize(name, value) {
                // A cluster without a bucket would reject the topic, and one with a bucket tiers it by default.
                Ok((name, value))
                    if name == REMOTE_STORAGE
                        && value == "true"
                        && self.setting(Family::Cluster, "", bucket::URL).is_empty() =>
                {
                    self.omissions.push((
                        kind,
                        format!("{name} of {owner}: set {} in the brokers' files", bucket::URL),
                    ));
                }
                Ok(setting) => kept.extend([setting]),
                Err(reason) => self.omissions.push((kind, format!("{name} of {owner}: {reason}"))),
            }
        }
        kept
    }

    async fn describe(&mut self, client: &Client, family: Family, names: &[String]) -> Result<(), Failure> {
        let (kind, source) = match family {
            Family::Cluster => (Kind::Cluster, Source::AllBrokers),
            Family::Group => (Kind::Group, Source::Group),
            _ => (Kind::Topic, Source::Topic),
        };
        for names in names.chunks(RESOURCES_PER_REQUEST) {
            let resources: Vec<_> = names
                .iter()
                .map(|name| DescribeConfigsResource {
                    resource_type: family.resource_type(),
                    resource_name: name.as_str().into(),
                    configuration_keys: None,
                })
                .collect();
            for result in
                client.request(&DescribeConfigsRequest { resources, ..Default::default() }).await?.results
            {
                let name = result.resource_name.to_string();
                let owner = if name.is_empty() {
                    "the cluster".to_owned()
                } else {
                    format!("{} '{name}'", kind.name())
                };
                match succeeded(result.error_code, &owner, result.error_message.as_deref()) {
                    // It was deleted a moment ago.
                    Err(failure) if failure.exit() == Exit::NotFound => drop(self.topics.remove(&name)),
                    Err(failure) => self.add_gap(vec![kind], failure, kind == Kind::Topic),
                    Ok(()) => {
                        let mut resource = Resource::default();
                        for it in result.configs {
                            let setting =
                                (it.name.to_string(), it.value.as_deref().unwrap_or_default().to_owned());
                            resource.own.extend((it.config_source == source as i8).then(|| setting.clone()));
                            resource.in_effect.extend([setting]);
                        }
                        resource.own = self.portable(kind, &owner, family, &resource.own);
                        self.resources.insert((family, name), resource);
                    }
                }
            }
        }
        Ok(())
    }

    async fn read_topics(&mut self, client: &Client) -> Result<(), Failure> {
        let topics = all_topics(client).await?;
        if let Err(failure) = check_all_visible(client, &topics).await {
            self.add_gap(vec![Kind::Topic], failure, true);
        }
        let moves = client.reassignments().await?;
        for (name, topic) in topics {
            succeeded(topic.error_code, &format!("topic '{name}'"), None)?;
            // A partition that is being moved lists both its old and its new replicas.
            let moving = moves.iter().filter(|it| *it.name == *name).flat_map(|it| &it.partitions);
            let factor = moving.map(|it| it.replicas.len().saturating_sub(it.removing_replicas.len())).max();
            let factor = factor.or_else(|| topic.partitions.iter().map(|it| it.replica_nodes.len()).max());
            self.topics.insert(name, (topic.partitions.len() as i32, factor.unwrap_or(1) as i32));
        }
        let names: Vec<_> = self.topics.keys().cloned().collect();
        self.describe(client, Family::Topic, &names).await
    }

    /// A topic default in a broker's file counts as a cluster-wide setting. Otherwise, topics that rely on a long retention
    /// would get the shorter default of another cluster.
    async fn read_cluster(&mut self, client: &Client) -> Result<(), Failure> {
        let nodes: BTreeSet<_> =
            client.metadata(Some(&[])).await?.brokers.iter().map(|broker| broker.node_id).collect();
        self.describe(client, Family::Cluster, &[String::new()]).await?;
        let Some(mut cluster) = self.resources.remove(&(Family::Cluster, String::new())) else {
            return Ok(());
        };
        let mut defaults = None;
        for node in nodes {
            let mut configured = Configs::new();
            for it in client.broker_configs(node).await? {
                let of_file = it.synonyms.iter().filter(|it| it.source == Source::StaticBroker as i8);
                configured.extend(
                    of_file.filter_map(|it| Some((it.name.to_string(), it.value.as_deref()?.to_owned()))),
                );
                if it.config_source != Source::Broker as i8 {
                    cluster
                        .in_effect
                        .insert(it.name.to_string(), it.value.as_deref().unwrap_or_default().to_owned());
                } else if !is_state(&it.name) {
                    self.omissions
                        .push((Kind::Cluster, format!("{}, which is set only for broker {node}", it.name)));
                }
            }
            let own = topic_defaults(&configured);
            if *defaults.get_or_insert_with(|| own.clone()) != own {
                self.omissions.push((
                    Kind::Cluster,
                    format!("the topic defaults of broker {node}, which differ from the first broker's"),
                ));
            }
        }
        let mut settings =
            self.portable(Kind::Cluster, "the brokers", Family::Cluster, &defaults.unwrap_or_default());
        settings.extend(cluster.own.clone());
        cluster.in_effect.extend(settings.clone());
        self.resources.insert((Family::Cluster, String::new()), cluster);
        if !settings.is_empty() {
            self.definitions.add(Entry::new(Kind::Cluster, &json!({"settings": settings})));
        }
        Ok(())
    }

    async fn read_groups(&mut self, client: &Client) -> Result<(), Failure> {
        let names = match list(client, Family::Group).await {
            // Kafka lists the settings of groups only since 4.1.
            Err(failure) if failure.name == "UNSUPPORTED_API" => Vec::new(),
            listed => listed?,
        };
        self.describe(client, Family::Group, &names).await
    }

    /// Adds those that no queue's entry stands for.
    fn add_topics_and_groups(&mut self) {
        let lacks_queues = self.is_unread(Kind::Queue);
        for ((family, name), resource) in &self.resources {
            let mut fields = json!({"name": name, "settings": resource.own});
            let queue = self.queues.get(name);
            match (family, self.topics.get(name)) {
                (Family::Group, _) if queue.is_none() && !resource.own.is_empty() => {
                    self.definitions.add(Entry::new(Kind::Group, &fields));
                }
                (Family::Topic, _) if self.setting(Family::Topic, name, SCHEMA_OWNER) == "true" => {
                    self.omissions.push((
                        Kind::Topic,
                        format!("the schema registry in '{name}'; 'alluvium schema import' copies it"),
                    ));
                }
                (Family::Topic, _) if lacks_queues && self.looks_like_queue(name) => {
                    self.definitions.complete.remove(&Kind::Topic);
                    self.omissions
                        .push((Kind::Topic, format!("topic '{name}', which may belong to a queue")));
                }
                (Family::Topic, Some(&(partitions, factor))) if queue.is_none_or(|it| !it.owns_topic) => {
                    fields["partitions"] = partitions.into();
                    // A single broker had no choice, so another cluster should use its default.
                    fields["replication_factor"] = (self.brokers > 1).then_some(factor).into();
                    self.definitions.add(Entry::new(Kind::Topic, &fields));
                }
                _ => {}
            }
        }
    }

    async fn read_users(&mut self, client: &Client) -> Result<(), Failure> {
        let response = client.request(&DescribeUserScramCredentialsRequest::default()).await?;
        succeeded(response.error_code, "users", response.error_message.as_deref())?;
        for it in &response.results {
            self.definitions.add(Entry::new(Kind::User, &json!({"name": *it.user})));
        }
        self.users = response.results;
        Ok(())
    }

    async fn read_quotas(&mut self, client: &Client) -> Result<(), Failure> {
        let response = client.request(&DescribeClientQuotasRequest::default()).await?;
        succeeded(response.error_code, "quotas", response.error_message.as_deref())?;
        for quota in response.entries.iter().flatten() {
            let fields = quota.entity.iter().map(|part| {
                let (field, _) = ENTITY_FIELDS.iter().find(|it| *it.1 == *part.entity_type)?;
                let name = part.entity_name.as_deref();
                (name != Some(DEFAULT_ENTITY)).then(|| (*field, name.unwrap_or(DEFAULT_ENTITY)))
            });
            let Some(fields) = fields.collect::<Option<Value>>() else {
                self.add_inexpressible(
                    Kind::Quota,
                    "a quota has an unknown entity type, or the literal name '*'".to_owned(),
                );
                continue;
            };
            let mut entry = Entry::new(Kind::Quota, &fields);
            let limits = quota.values.iter().map(|it| (it.key.to_string(), it.value.to_string())).collect();
            entry.fields["limits"] =
                json!(self.portable(Kind::Quota, &entry.title(), Family::Quota, &limits));
            self.definitions.add(entry);
        }
        Ok(())
    }

    async fn read_acls(&mut self, client: &Client) -> Result<(), Failure> {
        let bindings = acl::bindings(client).await;
        if bindings.as_ref().is_err_and(|it| it.error_code() == Some(ErrorCode::SecurityDisabled)) {
            self.lacks_authorizer = true;
            self.definitions.complete.remove(&Kind::Acl);
            self.omissions.push((Kind::Acl, "ACLs, because the cluster has no authorizer".to_owned()));
            return Ok(());
        }
        for name in ["super.users", "allow.everyone.if.no.acl.found"] {
            let value = self.setting(Family::Cluster, "", name);
            if !["", "false"].contains(&value) {
                self.omissions
                    .push((Kind::Acl, format!("{name}={value}, which belongs in the brokers' files")));
            }
        }
        for it in bindings? {
            match it.parse() {
                Ok(acl) => _ = self.definitions.add(access::entry_of(&[acl])),
                Err(error) => self.add_inexpressible(
                    Kind::Acl,
                    format!("{} on '{}': {}", it.principal, it.resource_name, error.reason),
                ),
            }
        }
        Ok(())
    }
}

/// The topic defaults that a broker's file changes, each under its dynamic name.
fn topic_defaults(configured: &Configs) -> Configs {
    let changed = TOPIC_SETTINGS.iter().filter(|it| it.has_effect).filter_map(|setting| {
        let (_, value) = setting.broker_value(|name| configured.get(name).cloned())?;
        Some((setting.synonyms.first()?.0.to_owned(), value)).filter(|it| it.1 != setting.default)
    });
    changed.collect()
}
