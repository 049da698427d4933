//! The part of the plan of `cluster apply` that declares queues: *named* ones (`[[queue]]`), and those of AMQP and SQS.
//!
//! An `entry` is a table of the file, and `current` is its counterpart in the cluster. A new queue *adopts* a topic of its
//! name that exists already, with its records.

use alluvium_api::named_queues::NewQueue;
use alluvium_config::{group::DEAD_LETTERS, sqs as attributes};
use metadata::Configs;

use super::{
    change::{Change, Phase},
    http_step::HttpStep,
    model::Entry,
    plan::Plan,
    sections::Kind,
    settings::{Family, REDRIVE, SQS_RETENTION, TIME_TO_LIVE},
};

/// The arguments of an AMQP queue that can discard the records of a topic that it adopts.
const AMQP_LIMITS: [&str; 4] = ["x-message-ttl", "x-max-length", "x-max-length-bytes", "x-delivery-limit"];

impl Plan<'_> {
    /// Plans the declaration of a new queue, or new attributes and tags for an SQS queue.
    pub(super) fn declare_queue(&mut self, entry: &Entry, current: Option<&Entry>, change: &mut Change) {
        let adopts_topic = current.is_none() && self.live.topics.contains_key(&change.resource);
        if adopts_topic {
            change.details.push("uses the existing topic".to_owned());
        }

        if entry.kind == Kind::SqsQueue {
            return self.declare_sqs_queue(entry, current, change);
        }
        if current.is_some() {
            return;
        }

        if entry.kind == Kind::AmqpQueue {
            declare_amqp_queue(entry, adopts_topic, change);
        } else if self.live.queues.get(&change.resource).is_some_and(|queue| queue.owns_topic) {
            self.conflict(entry, "it exists as an amqp_queue or sqs_queue");
        } else {
            declare_named_queue(entry, change);
        }
    }

    fn declare_sqs_queue(&mut self, entry: &Entry, current: Option<&Entry>, change: &mut Change) {
        let name = entry.text("name");
        let (old_attributes, old_tags) = match current {
            Some(current) => (current.configs("attributes"), current.configs("tags")),
            None => (attributes::declared(&Default::default()), Configs::new()),
        };

        let tags = self.merged(entry, "tags", Family::Tags, &old_tags);
        let merged = self.merged(entry, "attributes", Family::Sqs, &old_attributes);
        let new_attributes = match attributes::parse(name, &merged, &tags) {
            Ok(parsed) => attributes::declared(&parsed),
            Err(reason) => return self.conflict(entry, &reason),
        };

        // Without a topic, there are no records that an edit could delete.
        let in_effect = self.live.topics.contains_key(name).then_some(&old_attributes);

        // Besides returning the differences, `edits` lists them in `change.details`, and sets `change.deletes_records` if
        // one can delete records. A new queue needs the calls for that alone.
        let attribute_edits = change.edits(Family::Sqs, &old_attributes, &new_attributes, in_effect);
        let tag_edits = change.edits(Family::Tags, &old_tags, &tags, None);

        // The retention period replaces a time to live that is set on the group, which may be longer.
        change.deletes_records |= attribute_edits.contains_key(SQS_RETENTION)
            && !self.live.setting(Family::Group, name, TIME_TO_LIVE).is_empty();

        let declaration =
            |attributes| HttpStep::DeclareSqsQueue { name: name.to_owned(), attributes, tags: tags.clone() };
        if current.is_some() {
            if !attribute_edits.is_empty() || !tag_edits.is_empty() {
                change.add_step(Phase::Connect, declaration(new_attributes));
            }
            return;
        }

        // The dead-letter queue may not exist yet, so the redrive policy follows in a later phase.
        let mut without_redrive = new_attributes.clone();
        let has_redrive = without_redrive.remove(REDRIVE).is_some();
        change.add_step(phase_of_declaration(entry), declaration(without_redrive));
        if has_redrive {
            change.add_step(Phase::Connect, declaration(new_attributes));
        }
    }
}

fn declare_amqp_queue(entry: &Entry, adopts_topic: bool, change: &mut Change) {
    let arguments = entry.configs("arguments");
    change.deletes_records = adopts_topic && AMQP_LIMITS.iter().any(|limit| arguments.contains_key(*limit));
    change.details.extend(arguments.iter().map(|(name, value)| format!("{name}={value}")));
    change.add_step(phase_of_declaration(entry), HttpStep::declare_amqp_queue(entry));
}

fn declare_named_queue(entry: &Entry, change: &mut Change) {
    // A queue whose settings name another dead-letter topic does not need the usual one.
    let usual_topic = format!("{}.dead", change.resource);
    let has_other_topic =
        entry.configs("settings").get(DEAD_LETTERS).is_some_and(|topic| *topic != usual_topic);

    let body = NewQueue {
        jobs: entry.flag("jobs"),
        partitions: entry.count("partitions"),
        dead_letters: if has_other_topic { Some(false) } else { entry.flag("dead_letters") },
        ..NewQueue::default()
    };
    let name = entry.text("name").to_owned();
    change.add_step(phase_of_declaration(entry), HttpStep::DeclareQueue { name, body });
}

/// A file may declare one name as a named queue, an SQS queue and an AMQP queue. The first declaration creates the topic if
/// it is missing, and the others adopt it, so a named queue or a declaration with a partition count comes first.
///
/// The steps of one phase are sent concurrently. SQS and AMQP have a phase each, so that two declarations without a
/// partition count do not race to create the same topic.
fn phase_of_declaration(entry: &Entry) -> Phase {
    if entry.kind == Kind::Queue || entry.count("partitions").is_some() {
        Phase::Declare
    } else if entry.kind == Kind::SqsQueue {
        Phase::AdoptForSqs
    } else {
        Phase::AdoptForAmqp
    }
}
