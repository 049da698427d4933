//! The operator's two changes in the reversal of a mirror after a failover. They run on the controller, and each is
//! safe to repeat.
//!
//! The first *holds* this cluster's topics, so that they reject writes. The operator then saves the records that the
//! source lacks. The second lets the mirror *adopt* the topics: it truncates those records, and continues the topics as
//! copies.

use std::{collections::BTreeMap, sync::Arc};

use alluvium_security::Principal;
use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    error::ServiceError,
    rpc::{Call, CallId},
};
use log_store::config::{MIRROR_NAME, MIRROR_STATE, MirrorState};
use replication::metadata::{MetadataImage, mirrors::MirrorEdits};
use serde::{Deserialize, Serialize};

use super::{Adoption, Reversals, origin, rejected};
use crate::{
    Mirrors, acls,
    changes::{self, MAX_MIRRORS},
    group_notes::{self, GroupNotes},
    settings::Settings,
    stored::{self, StoredMirror},
    view::{Mirror, View},
};

/// To the controller.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct ChangeReversal {
    pub(super) name: String,
    pub(super) step: Step,
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) enum Step {
    /// Creates the mirror, and holds these topics.
    Block { settings: BTreeMap<String, String>, source_cluster_id: String, adoptions: Vec<Adoption> },
    /// Lets the adoption go on. It has the log end offsets up to which each topic is saved.
    Adopt(BTreeMap<String, Vec<i64>>),
}

impl Call for ChangeReversal {
    type Response = ();
    const ID: CallId = CallId::Plain(190);

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<(), ServiceError> {
        let _changing = broker.state::<Mirrors>().changing.lock().await;
        let Self { name, step } = self;
        let now_ms = broker.clock.now_ms();
        let plan = move |image: &MetadataImage, view: &View, edits: &mut MirrorEdits| match step {
            Step::Block { settings, source_cluster_id, adoptions } => {
                let new = StoredMirror {
                    settings,
                    source_cluster_id,
                    created_ms: now_ms,
                    ..StoredMirror::default()
                };
                create(&name, &new, image, view, edits)?;
                adoptions.iter().try_for_each(|adoption| hold(adoption, image, edits))
            }
            Step::Adopt(ends) => note_saved(view.mirror(&name)?, ends, image, edits),
        };
        changes::commit(broker, Box::new(plan)).await?;

        broker.state::<Reversals>().requested.notify_one();
        Ok(())
    }
}

/// What a reversal does with a mirror that has its name.
#[derive(PartialEq, Eq)]
pub(super) enum Reuse {
    /// An earlier run has created it.
    Continue,
    /// It has copied the same source before, and has ended.
    Replace,
}

pub(super) fn reuse(
    existing: &Mirror,
    settings: &BTreeMap<String, String>,
    source_cluster_id: &str,
) -> Result<Reuse, ServiceError> {
    if existing.source_cluster_id() != source_cluster_id {
        return Err(rejected(format!("mirror '{}' has another source: choose another name", existing.name)));
    }

    if existing.adds_topics() && existing.stored.settings == *settings {
        Ok(Reuse::Continue)
    } else if existing.topics.is_empty() && existing.returns.is_empty() {
        Ok(Reuse::Replace)
    } else {
        Err(changes::already_exists(&existing.name))
    }
}

fn create(
    name: &str,
    new: &StoredMirror,
    image: &MetadataImage,
    view: &View,
    edits: &mut MirrorEdits,
) -> Result<(), ServiceError> {
    match view.mirrors.get(name) {
        Some(existing) => {
            if reuse(existing, &new.settings, &new.source_cluster_id)? == Reuse::Continue {
                return Ok(());
            }
            origin::keep(image, existing, edits);
            group_notes::replace(image, name, &GroupNotes::new(), edits);
            edits.removed.extend(existing.stopped.keys().map(|topic| stored::stopped_key(name, topic)));
        }
        None if view.mirrors.len() >= MAX_MIRRORS => {
            return Err(rejected(format!("a cluster has at most {MAX_MIRRORS} mirrors")));
        }
        None => {}
    }

    if Settings::parse(&new.settings)?.follows_acls {
        acls::mark_all(image, name, edits);
    }
    edits.stored.push(stored::entry(stored::mirror_key(name), new));
    Ok(())
}

fn hold(adoption: &Adoption, image: &MetadataImage, edits: &mut MirrorEdits) -> Result<(), ServiceError> {
    if Adoption::find(image, &adoption.topic).is_some_and(|held| held.mirror == adoption.mirror) {
        return Ok(());
    }

    let topic = image.topics_by_id.get(&adoption.id).filter(|topic| {
        !topic.configs.contains_key(MIRROR_STATE) && topic.partitions.len() == adoption.forks.len()
    });
    let Some(topic) = topic else {
        return Err(rejected(format!("topic '{}' has just changed: repeat the command", adoption.topic)));
    };

    let mut configs = topic.configs.clone();
    configs.insert(MIRROR_NAME.to_owned(), adoption.mirror.clone());
    configs.insert(MIRROR_STATE.to_owned(), MirrorState::Mirroring.name().to_owned());
    adoption.store(edits);
    edits.topics.push((topic.id, configs));
    Ok(())
}

fn note_saved(
    mirror: &Mirror,
    ends: BTreeMap<String, Vec<i64>>,
    image: &MetadataImage,
    edits: &mut MirrorEdits,
) -> Result<(), ServiceError> {
    for (topic, ends) in ends {
        if mirror.topics.contains_key(topic.as_str()) {
            continue;
        }
        let held = Adoption::find(image, &topic).filter(|adoption| adoption.mirror == mirror.name);
        let Some(mut adoption) = held else {
            return Err(rejected(format!("mirror '{}' is not adopting topic '{topic}'", mirror.name)));
        };
        if ends.len() != adoption.forks.len() {
            let partitions = adoption.forks.len();
            return Err(ServiceError::invalid(format!("topic '{topic}' needs {partitions} log end offsets")));
        }

        if adoption.saved_ends.is_none() {
            adoption.saved_ends = Some(ends);
            adoption.store(edits);
        }
    }
    Ok(())
}
