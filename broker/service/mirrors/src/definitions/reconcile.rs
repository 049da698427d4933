//! Makes the definitions of this cluster's queues match the source's, on the controller.
//!
//! An `Item` names one definition, such as an exchange or a schedule, and `Wanted` has the values that the items should
//! get. A `Mark` records what the mirror has copied, so that it overwrites nothing that somebody has changed here. The
//! exception is the *originals*: topics that are copied back after a failover, whose definitions always follow the
//! source.

use std::{collections::BTreeSet, sync::Arc};

use alluvium_service_amqp::{
    Amqp, portable,
    topology::{Binding, Destination, Topology},
};
use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    error::ServiceError,
    lock,
};
use replication::metadata::{MetadataImage, mirrors::MirrorEdits};

use super::{
    Definitions, DefinitionsRequest,
    item::{self, Item, Mark},
    wanted::Wanted,
};
use crate::{
    Mirrors, changes,
    copied::{MAX_STEP_BYTES, MAX_STEP_ITEMS},
    stored,
    view::{self, Mirror, View},
};

/// Returns what cannot be copied, in whole sentences.
pub(crate) async fn follow(
    broker: &Arc<Broker>,
    name: &str,
    request: &DefinitionsRequest,
    source: &Definitions,
) -> Result<Vec<String>, ServiceError> {
    let mirror = Arc::clone(view::current(broker).mirror(name)?);
    let paused = source.groups.iter().filter(|(_, group)| group.is_paused()).map(|(name, _)| name.clone());
    lock(&broker.state::<Mirrors>().reports).entry(name.to_owned()).or_default().paused_queues =
        paused.collect();

    let wanted = Arc::new(Wanted::new(broker, &mirror, request, source));
    let Survey { steps, mut problems } = survey(broker, &mirror, &wanted);
    problems.extend(wanted.problems.iter().cloned());

    for items in steps {
        let own = Arc::clone(broker);
        let name = name.to_owned();
        let wanted = Arc::clone(&wanted);
        let plan = move |image: &MetadataImage, view: &View, edits: &mut MirrorEdits| {
            let mut planner = Planner::new(&own, image, view.mirror(&name)?, &wanted);
            for item in &items {
                // The next round reports a conflict that has arisen since the survey.
                let _ = planner.plan(item, edits);
            }
            Ok(())
        };
        changes::commit(broker, Box::new(plan)).await?;
    }
    Ok(problems)
}

#[derive(Default)]
struct Survey {
    /// The items that must change, by commit.
    steps: Vec<Vec<Item>>,
    problems: Vec<String>,
}

/// Plans all changes without holding up the controller.
fn survey(broker: &Broker, mirror: &Mirror, wanted: &Wanted) -> Survey {
    let image = broker.node().metadata();
    let mut planner = Planner::new(broker, &image, mirror, wanted);
    let mut unwanted = planner.removable();
    unwanted.retain(|item| !wanted.values.contains_key(item));

    let mut survey = Survey::default();
    let mut step = Vec::new();
    let mut step_bytes = 0;
    // An item sorts after those that it depends on, so removals go in reverse order.
    for item in unwanted.iter().rev().chain(wanted.values.keys()) {
        let mut edits = MirrorEdits::default();
        if let Err(reason) = planner.plan(item, &mut edits) {
            survey.problems.push(format!("{item} does not follow the source: {reason}"));
        }
        if edits.stored.is_empty() && edits.records.is_empty() && edits.removed.is_empty() {
            continue;
        }

        step.push(item.clone());
        step_bytes += edits.stored.iter().map(|(key, value)| key.len() + value.len()).sum::<usize>();
        step_bytes += edits.records.iter().map(|record| record.encode().len()).sum::<usize>();
        if step.len() == MAX_STEP_ITEMS || step_bytes >= MAX_STEP_BYTES {
            survey.steps.push(std::mem::take(&mut step));
            step_bytes = 0;
        }
    }
    if !step.is_empty() {
        survey.steps.push(step);
    }
    survey
}

struct Planner<'a> {
    image: &'a MetadataImage,
    mirror: &'a Mirror,
    wanted: &'a Wanted,
    /// With the changes that are planned so far.
    topology: Topology,
}

impl<'a> Planner<'a> {
    fn new(broker: &Broker, image: &'a MetadataImage, mirror: &'a Mirror, wanted: &'a Wanted) -> Self {
        let topology = Topology::clone(&broker.state::<Amqp>().topology_of(image));
        Self { image, mirror, wanted, topology }
    }

    /// The items that go if the source lacks them.
    fn removable(&self) -> BTreeSet<Item> {
        let mut items: BTreeSet<_> = item::copied(self.image, &self.mirror.name).into_iter().collect();
        for topic in &self.wanted.originals {
            items.insert(Item::Group(topic.clone()));

            if let Some(info) = self.image.topics.get(topic.as_str()) {
                for (name, _) in self.image.catalog.of_topic(info.id) {
                    items.insert(Item::CatalogEntry { topic: topic.clone(), name: name.to_owned() });
                }
            }

            let Some(queue) = portable::lasting_queue(&self.topology, topic) else { continue };
            items.insert(Item::AmqpQueue { topic: topic.clone(), name: queue.name.clone() });
            for binding in
                self.topology.inbound.get(&Destination::Queue(queue.name.clone())).into_iter().flatten()
            {
                items.insert(Item::Binding { topic: Some(topic.clone()), binding: Binding::clone(binding) });
            }
        }
        items
    }

    /// Whether the item still follows the source. A failover or a deletion may have come since the source's response.
    fn is_followed(&self, item: &Item) -> bool {
        let is_copying = |topic: &str| match self.mirror.topics.get(topic) {
            Some(mirrored) => mirrored.state.is_copying(),
            None => matches!(item, Item::Group(_)) && !self.mirror.stopped.contains_key(topic),
        };
        self.wanted.covers(item) && self.mirror.follows_source() && item.topic().is_none_or(is_copying)
    }

    /// Adds the edits that one item needs, or returns the conflict that prevents them.
    fn plan(&mut self, item: &Item, edits: &mut MirrorEdits) -> Result<(), String> {
        if !self.is_followed(item) {
            return Ok(());
        }

        let key = item.mark_key(&self.mirror.name);
        let stored_mark = self.image.mirrors.get(&key);
        let mark = stored_mark.and_then(|value| serde_json::from_slice::<Mark>(value).ok());
        let current = item.value(self.image, &self.topology);
        let is_of_original = item.topic().is_some_and(|topic| self.wanted.originals.contains(topic));
        let is_replaceable = current.as_ref().is_none_or(|current| {
            is_of_original || mark.as_ref().is_some_and(|mark| mark.digest == item.content_digest(current))
        });

        let Some(next) = self.wanted.values.get(item) else {
            if is_replaceable && current.is_some() {
                edits.records.push(item.record(self.image, &mut self.topology, None)?);
            }
            if stored_mark.is_some() {
                edits.removed.push(key);
            }
            return Ok(());
        };

        if let Some(current) = &current
            && !is_replaceable
        {
            if !item.is_kept_by(current, next) {
                return Err("it is defined differently here. Make both equal, or remove it here".to_owned());
            }
            // Other applications may use an exchange of this cluster, unless the source's is its copy.
            if item.topic().is_none() && self.wanted.originals.is_empty() {
                return Ok(());
            }
        }

        if current.as_ref() != Some(next) {
            edits.records.push(item.record(self.image, &mut self.topology, Some(next.clone()))?);
        }
        let (key, value) =
            stored::entry(key, &Mark { item: item.clone(), digest: item.content_digest(next) });
        if stored_mark != Some(&value) {
            edits.stored.push((key, value));
        }
        Ok(())
    }
}
