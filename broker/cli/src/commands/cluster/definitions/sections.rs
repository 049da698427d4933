//! The format of the TOML file of `cluster export` and `cluster apply`: its sections, such as `[[topic]]`, and the fields
//! of each. One table in a section is an *entry*.

use serde_json::{Value, json};

use super::settings::Family;
use crate::commands::acl::parse_enum_name;

/// A section of the file.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    Cluster,
    Topic,
    Group,
    Queue,
    AmqpQueue,
    SqsQueue,
    Exchange,
    Binding,
    User,
    Quota,
    Acl,
}

impl Kind {
    pub(super) const ALL: [Self; 11] = {
        use Kind::*;
        [Cluster, Topic, Group, Queue, AmqpQueue, SqsQueue, Exchange, Binding, User, Quota, Acl]
    };

    pub(super) fn parse(text: &str) -> Result<Self, String> {
        parse_enum_name(text, &Self::ALL, Self::name)
    }

    pub(super) fn name(self) -> &'static str {
        self.section().name
    }

    pub(super) fn fields(self) -> &'static [Field] {
        self.section().fields
    }

    /// The fields that identify an entry.
    pub(super) fn identity(self) -> &'static [Field] {
        let section = self.section();
        &section.fields[..section.identifying_fields]
    }

    pub(super) fn is_queue(self) -> bool {
        matches!(self, Self::Queue | Self::AmqpQueue | Self::SqsQueue)
    }

    fn section(self) -> Section {
        match self {
            Self::Cluster => CLUSTER,
            Self::Topic => TOPIC,
            Self::Group => GROUP,
            Self::Queue => QUEUE,
            Self::AmqpQueue => AMQP_QUEUE,
            Self::SqsQueue => SQS_QUEUE,
            Self::Exchange => EXCHANGE,
            Self::Binding => BINDING,
            Self::User => USER,
            Self::Quota => QUOTA,
            Self::Acl => ACL,
        }
    }
}

pub(super) struct Field {
    pub(super) name: &'static str,
    pub(super) of_type: Type,
}

/// The type of a field, with its default.
#[derive(Clone, Copy)]
pub(super) enum Type {
    /// A string that is not empty.
    Required,
    /// A string, or absent.
    Optional,
    /// A string, with this default.
    Text(&'static str),
    /// A boolean, with this default.
    Flag(bool),
    /// From 1 to this number, or absent.
    Count(i32),
    /// A list that is not empty.
    Words,
    /// A table of settings. The family decides which names and values it may have.
    Settings(Family),
    /// AMQP's arguments, which keep their types.
    Arguments,
}

impl Type {
    pub(super) fn default(self) -> Value {
        match self {
            Self::Text(text) => text.into(),
            Self::Flag(flag) => flag.into(),
            Self::Settings(_) | Self::Arguments => json!({}),
            Self::Required | Self::Optional | Self::Count(_) | Self::Words => Value::Null,
        }
    }
}

struct Section {
    name: &'static str,
    /// How many of the first fields identify an entry.
    identifying_fields: usize,
    fields: &'static [Field],
}

const fn field(name: &'static str, of_type: Type) -> Field {
    Field { name, of_type }
}

const NAME: Field = field("name", Type::Required);
const VHOST: Field = field("vhost", Type::Text("/"));
const DURABLE: Field = field("durable", Type::Flag(true));
const AUTO_DELETE: Field = field("auto_delete", Type::Flag(false));
const ARGUMENTS: Field = field("arguments", Type::Arguments);
const PARTITIONS: Field = field("partitions", Type::Count(i32::MAX));
const GROUP_SETTINGS: Field = field("settings", Type::Settings(Family::Group));
const TOPIC_SETTINGS: Field = field("topic_settings", Type::Settings(Family::Topic));

const CLUSTER: Section = Section {
    name: "cluster",
    identifying_fields: 0,
    fields: &[field("settings", Type::Settings(Family::Cluster))],
};

const TOPIC: Section = Section {
    name: "topic",
    identifying_fields: 1,
    fields: &[
        NAME,
        PARTITIONS,
        field("replication_factor", Type::Count(i16::MAX as i32)),
        field("settings", Type::Settings(Family::Topic)),
    ],
};

const GROUP: Section = Section { name: "group", identifying_fields: 1, fields: &[NAME, GROUP_SETTINGS] };

const QUEUE: Section = Section {
    name: "queue",
    identifying_fields: 1,
    fields: &[
        NAME,
        field("jobs", Type::Flag(false)),
        field("dead_letters", Type::Flag(true)),
        PARTITIONS,
        GROUP_SETTINGS,
        TOPIC_SETTINGS,
    ],
};

const AMQP_QUEUE: Section = Section {
    name: "amqp_queue",
    identifying_fields: 2,
    fields: &[VHOST, NAME, DURABLE, AUTO_DELETE, ARGUMENTS, PARTITIONS, GROUP_SETTINGS, TOPIC_SETTINGS],
};

const SQS_QUEUE: Section = Section {
    name: "sqs_queue",
    identifying_fields: 1,
    fields: &[
        NAME,
        PARTITIONS,
        field("attributes", Type::Settings(Family::Sqs)),
        field("tags", Type::Settings(Family::Tags)),
        GROUP_SETTINGS,
        TOPIC_SETTINGS,
    ],
};

const EXCHANGE: Section = Section {
    name: "exchange",
    identifying_fields: 2,
    fields: &[
        VHOST,
        NAME,
        field("type", Type::Required),
        DURABLE,
        AUTO_DELETE,
        field("internal", Type::Flag(false)),
        ARGUMENTS,
    ],
};

const BINDING: Section = Section {
    name: "binding",
    identifying_fields: 6,
    fields: &[
        VHOST,
        field("source", Type::Required),
        field("destination", Type::Required),
        field("destination_type", Type::Text("queue")),
        field("routing_key", Type::Text("")),
        ARGUMENTS,
    ],
};

const USER: Section = Section { name: "user", identifying_fields: 1, fields: &[NAME] };

const QUOTA: Section = Section {
    name: "quota",
    identifying_fields: 3,
    fields: &[
        field("user", Type::Optional),
        field("client_id", Type::Optional),
        field("ip", Type::Optional),
        field("limits", Type::Settings(Family::Quota)),
    ],
};

const ACL: Section = Section {
    name: "acl",
    identifying_fields: 6,
    fields: &[
        field("principal", Type::Required),
        field("permission", Type::Text("allow")),
        field("resource_type", Type::Required),
        NAME,
        field("pattern", Type::Text("literal")),
        field("host", Type::Text("*")),
        field("operations", Type::Words),
    ],
};
