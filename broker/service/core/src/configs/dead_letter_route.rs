//! On whose behalf a queue forwards its dead letters: the user who has last set their destination, in the group's settings or in
//! an AMQP or SQS client's declaration of the queue. That user is the route's *author*.
//!
//! The author is stored in *marks*: entries among the group's settings that clients neither see nor change.

use replication::metadata::{
    Configs, MetadataImage,
    access::acl::Operation::{Read, Write},
};

use super::{
    group_settings::{DEAD_LETTER_EXCHANGE, DEAD_LETTER_KEY, DEAD_LETTERS},
    queue_policy::{Origin, PolicySource, QueuePolicy},
};
use crate::{
    access::author::{Author, Need, suspension},
    broker::{Broker, BrokerInternals},
};

/// The settings that choose the destination.
pub(super) const DESTINATION: [&str; 3] = [DEAD_LETTERS, DEAD_LETTER_EXCHANGE, DEAD_LETTER_KEY];
/// The mark that names the author of the `DESTINATION` settings.
const AUTHOR: &str = "internal.dead.letter.author";

pub struct DeadLetterRoute {
    /// The topic name under which the ACLs know the destination.
    pub destination: String,
    pub authors: Vec<Author>,
    /// The permissions that forwarding requires of an author.
    pub needs: Vec<Need>,
    /// The names under which the policy has the destination.
    pub settings: &'static [&'static str],
}

impl DeadLetterRoute {
    /// The route of the records that the group consumes from `topic`. Without a topic, it has only the needs that all
    /// of the group's topics share.
    pub fn of(broker: &Broker, image: &MetadataImage, group: &str, topic: Option<&str>) -> Option<Self> {
        let policy = QueuePolicy::on_topic(broker, image, group, topic.unwrap_or_default());
        let declared = if topic == Some(group) {
            let sources = broker.extensions::<dyn PolicySource>();
            sources.iter().find_map(|source| source.dead_letter_route(broker, image, group, &policy))
        } else {
            None
        };
        let mut route = declared.or_else(|| {
            let destination = policy.dead_letter_topic()?;
            let copied_topic = if policy.copies_records() { topic } else { None };
            Some(Self::to_topic(group, copied_topic, destination))
        })?;

        if route.own_setting(&policy).is_some() {
            route.authors = policy.group.own.and_then(author_in).into_iter().collect();
        }
        Some(route)
    }

    /// `source` is the topic whose records it copies.
    pub fn to_topic(group: &str, source: Option<&str>, destination: &str) -> Self {
        let mut needs = vec![Need::topic(Write, destination), Need::group(group)];
        needs.extend(source.map(|topic| Need::topic(Read, topic).waivable()));
        Self { destination: destination.to_owned(), authors: Vec::new(), needs, settings: &[DEAD_LETTERS] }
    }

    /// A setting of the group that chooses the destination. `None` if only a declaration does.
    pub fn own_setting(&self, policy: &QueuePolicy<'_>) -> Option<&'static str> {
        self.settings.iter().copied().find(|name| policy.origin(name) == Origin::Queue)
    }

    /// Why forwarding is suspended, if the authors lack a permission.
    pub fn suspension(&self, broker: &Broker) -> Option<String> {
        suspension(broker, &self.authors, &self.needs)
    }
}

pub fn author_in(settings: &Configs) -> Option<Author> {
    let author = Author::from_text(settings.get(AUTHOR)?)?;
    // A controller of an older version keeps the marks when it changes the destination. They are then void.
    authored_values(settings).all(|(mark, value)| settings.get(&mark) == Some(&value)).then_some(author)
}

/// The marks that say which destination the author has set.
fn authored_values(settings: &Configs) -> impl Iterator<Item = (String, String)> {
    DESTINATION
        .into_iter()
        .filter_map(move |name| Some((format!("{AUTHOR}.{name}"), settings.get(name)?.clone())))
}

/// A client that changes a group's settings.
pub(super) struct Editor {
    pub(super) author: Option<Author>,
    /// Whether its request sets the destination, possibly to the current one.
    pub(super) sets_destination: bool,
}

/// Puts the author into the group's `next` settings. Without an `editor`, the broker changes them itself.
pub(super) fn mark_author(
    broker: &Broker,
    image: &MetadataImage,
    group: &str,
    editor: Option<Editor>,
    next: &mut Configs,
) {
    let policy = QueuePolicy::of(broker, image, group);
    let before = policy.own();
    let current = policy.group.own.and_then(author_in);

    // A user who sets the same destination again becomes the author, if that user has the permissions.
    let may_take_over = |author: &Author| {
        let route = DeadLetterRoute::of(broker, image, group, policy.is_queue().then_some(group));
        current.is_some() && route.is_some_and(|route| author.denial(broker, &route.needs).is_none())
    };
    // A user who only sets queues up, and may not read them, is exempt from READ on the source. Such a user gets to see
    // nothing through the route.
    let only_provisions = |author: &Author| {
        let Some(destination) = next.get(DEAD_LETTERS).filter(|topic| !topic.is_empty()) else {
            return false;
        };
        let may_read = |topic: &str| author.denial(broker, &[Need::topic(Read, topic)]).is_none();
        if policy.is_queue() {
            !may_read(group) && !may_read(destination)
        } else {
            !author.may_read_any_topic(broker)
        }
    };

    let has_destination = DESTINATION.iter().any(|name| next.contains_key(*name));
    let changes_destination = DESTINATION.iter().any(|name| before.get(*name) != next.get(*name));
    let author = match editor {
        _ if !has_destination => None,
        Some(editor) if changes_destination => {
            editor.author.map(|author| Author { is_exempt: only_provisions(&author), ..author })
        }
        Some(Editor { author: Some(author), sets_destination: true }) if may_take_over(&author) => {
            Some(author)
        }
        _ => current,
    };
    set_author(next, author);
}

pub fn set_author(settings: &mut Configs, author: Option<Author>) {
    settings.retain(|name, _| !name.starts_with(AUTHOR));
    let Some(author) = author else { return };
    let marks: Vec<_> = authored_values(settings).collect();
    settings.extend(marks);
    settings.insert(AUTHOR.to_owned(), author.to_text());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_destination_that_an_older_controller_has_changed_has_no_author() {
        let mut settings = Configs::from([(DEAD_LETTERS.to_owned(), "first".to_owned())]);
        set_author(&mut settings, Author::from_text("::1 7 false ann"));
        assert_eq!(author_in(&settings).unwrap().name, "ann");
        settings.insert(DEAD_LETTERS.to_owned(), "second".to_owned());
        assert_eq!(author_in(&settings), None);
    }
}
