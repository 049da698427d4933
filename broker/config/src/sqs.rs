//! Converts the attributes of queues from and to SQS's names and texts.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

pub const MAX_DELAY: u32 = 15 * 60;
pub const MAX_VISIBILITY_TIMEOUT: u32 = 12 * 60 * 60;
pub const MAX_WAIT: u32 = 20;
pub const MAX_RETENTION: u32 = 14 * 24 * 60 * 60;
pub const MAX_MESSAGE_BYTES: u32 = 1 << 20;
const MAX_POLICY_BYTES: usize = 8 << 10;
const MAX_QUEUE_NAME_BYTES: usize = 80;
const MAX_SOURCES: usize = 10;
const MAX_TAGS: usize = 50;

/// The attributes of a queue, with times in seconds.
///
/// These types are stored with `postcard`, so their fields keep their order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attributes {
    pub redrive: Option<Redrive>,
    /// The queues that may use this one for their dead letters. `None` allows all.
    pub allowed_sources: Option<Vec<String>>,
    pub visibility_timeout: u32,
    pub delay: u32,
    pub receive_wait: u32,
    /// After this time, a message is deleted. There is no limit unless a client sets one.
    pub retention: Option<u32>,
    pub max_message_bytes: u32,
    pub fifo: Option<Fifo>,
}

impl Default for Attributes {
    fn default() -> Self {
        Self {
            redrive: None,
            allowed_sources: None,
            visibility_timeout: 30,
            delay: 0,
            receive_wait: 0,
            retention: None,
            max_message_bytes: MAX_MESSAGE_BYTES,
            fifo: None,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Redrive {
    pub queue: String,
    pub max_receives: i16,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fifo {
    pub deduplicates_by_content: bool,
    pub deduplicates_per_group: bool,
    /// `FifoThroughputLimit`, which has no effect.
    pub is_limited_per_group: bool,
}

/// Attributes or tags by name, as a client sends them.
pub type Given = BTreeMap<String, String>;

/// What is wrong, with SQS's message.
pub enum Rejected {
    Name(String),
    Value(String),
    Unsupported(String),
    Tags(String),
}

impl Rejected {
    fn into_message(self) -> String {
        let (Self::Name(message) | Self::Value(message) | Self::Unsupported(message) | Self::Tags(message)) =
            self;
        message
    }
}

pub fn unknown(name: &str) -> Rejected {
    Rejected::Name(format!("Unknown Attribute {name:.100}."))
}

/// Validates a whole declaration. The name tells whether it is a FIFO queue.
pub fn parse(queue: &str, given: &Given, tags: &Given) -> Result<Attributes, String> {
    let fifo_stem = queue.strip_suffix(".fifo");
    let stem = fifo_stem.unwrap_or(queue);
    let is_legal = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    if queue.len() > MAX_QUEUE_NAME_BYTES || stem.is_empty() || !stem.bytes().all(is_legal) {
        return Err(
            "an SQS queue's name has 1 to 80 letters, digits, '-' or '_', and may end with .fifo".to_owned()
        );
    }

    let fifo = fifo_stem.is_some().then(Fifo::default);
    let mut attributes = Attributes { fifo, ..Default::default() };
    apply(&mut attributes, given).map_err(Rejected::into_message)?;
    check_tags(tags).map_err(Rejected::into_message)?;
    Ok(attributes)
}

pub fn check_tags(tags: &Given) -> Result<(), Rejected> {
    let reason = if tags.len() > MAX_TAGS {
        "A queue can have at most 50 tags."
    } else if tags.keys().any(|key| !(1..=128).contains(&key.chars().count())) {
        "Tag keys must be between 1 and 128 characters in length."
    } else if tags.values().any(|value| value.chars().count() > 256) {
        "Tag values can have at most 256 characters."
    } else {
        return Ok(());
    };
    Err(Rejected::Tags(reason.to_owned()))
}

/// Sets the given attributes. `FifoQueue` must already be reflected in `attributes`.
pub fn apply(attributes: &mut Attributes, given: &Given) -> Result<(), Rejected> {
    for (name, value) in given {
        set(attributes, name, value)?;
    }
    Ok(())
}

fn set(attributes: &mut Attributes, name: &str, value: &str) -> Result<(), Rejected> {
    let invalid =
        |reason: &str| Rejected::Value(format!("Invalid value for the parameter {name}: {reason}."));
    let number = |min: u32, max: u32| match value.parse::<u32>() {
        Ok(number) if (min..=max).contains(&number) => Ok(number),
        _ => Err(invalid(&format!("expected an integer from {min} to {max}"))),
    };
    let choice = |off: &str, on: &str| {
        if value.eq_ignore_ascii_case(on) {
            Ok(true)
        } else if value.eq_ignore_ascii_case(off) {
            Ok(false)
        } else {
            Err(invalid(&format!("expected {off} or {on}")))
        }
    };
    let unsupported = |reason: &str| {
        Err(Rejected::Unsupported(format!("The attribute {name} is not supported: {reason}.")))
    };

    match (name, &mut attributes.fifo) {
        ("DelaySeconds", _) => attributes.delay = number(0, MAX_DELAY)?,
        ("MaximumMessageSize", _) => attributes.max_message_bytes = number(1024, MAX_MESSAGE_BYTES)?,
        ("MessageRetentionPeriod", _) => attributes.retention = Some(number(60, MAX_RETENTION)?),
        ("ReceiveMessageWaitTimeSeconds", _) => attributes.receive_wait = number(0, MAX_WAIT)?,
        ("VisibilityTimeout", _) => attributes.visibility_timeout = number(0, MAX_VISIBILITY_TIMEOUT)?,
        ("RedrivePolicy", _) => attributes.redrive = policy(value, redrive).map_err(invalid)?,
        ("RedriveAllowPolicy", _) => {
            attributes.allowed_sources = policy(value, allowed_sources).map_err(invalid)?
        }
        ("FifoQueue", fifo) if choice("false", "true")? == fifo.is_some() => {}
        ("FifoQueue", _) => return Err(invalid("a queue's type cannot be changed")),
        ("ContentBasedDeduplication", Some(fifo)) => fifo.deduplicates_by_content = choice("false", "true")?,
        ("DeduplicationScope", Some(fifo)) => fifo.deduplicates_per_group = choice("queue", "messageGroup")?,
        ("FifoThroughputLimit", Some(fifo)) => {
            fifo.is_limited_per_group = choice("perQueue", "perMessageGroupId")?
        }
        // Accepting these would promise a protection that the queue does not have.
        ("Policy", _) if !value.is_empty() => return unsupported("use 'alluvium acl'"),
        ("KmsMasterKeyId", _) if !value.is_empty() => return unsupported("encrypt the brokers' disks"),
        ("SqsManagedSseEnabled", _) if choice("false", "true")? => {
            return unsupported("encrypt the brokers' disks");
        }
        ("Policy" | "KmsMasterKeyId" | "KmsDataKeyReusePeriodSeconds" | "SqsManagedSseEnabled", _) => {}
        _ => return Err(unknown(name)),
    }
    Ok(())
}

type Parsed<T> = Result<Option<T>, &'static str>;

/// Parses a policy in JSON. An empty text or object removes the policy.
fn policy<T>(text: &str, parse: fn(&Value) -> Parsed<T>) -> Parsed<T> {
    if text.len() > MAX_POLICY_BYTES {
        return Err("a policy has at most 8 KiB");
    }

    let json = if text.is_empty() { "{}" } else { text };
    match serde_json::from_str::<Value>(json) {
        Ok(Value::Object(fields)) if fields.is_empty() => Ok(None),
        Ok(fields @ Value::Object(_)) => parse(&fields),
        _ => Err("expected a JSON object"),
    }
}

/// The queue's name, which is the last part of its ARN. The other parts are ignored.
fn queue_of(arn: &Value) -> Option<String> {
    let name = arn.as_str()?.strip_prefix("arn:")?.rsplit(':').next()?;
    (1..=MAX_QUEUE_NAME_BYTES).contains(&name.len()).then(|| name.to_owned())
}

fn redrive(fields: &Value) -> Parsed<Redrive> {
    let queue =
        queue_of(&fields["deadLetterTargetArn"]).ok_or("deadLetterTargetArn must be the ARN of a queue")?;

    let count = &fields["maxReceiveCount"];
    match count.as_i64().or_else(|| count.as_str()?.parse().ok()) {
        Some(count @ 1..=1000) => Ok(Some(Redrive { queue, max_receives: count as i16 })),
        _ => Err("maxReceiveCount must be an integer from 1 to 1000"),
    }
}

fn allowed_sources(fields: &Value) -> Parsed<Vec<String>> {
    match (fields["redrivePermission"].as_str(), fields["sourceQueueArns"].as_array()) {
        (Some("allowAll"), None) => Ok(None),
        (Some("denyAll"), None) => Ok(Some(Vec::new())),
        (Some("byQueue"), Some(arns)) if (1..=MAX_SOURCES).contains(&arns.len()) => {
            let queues: Option<Vec<String>> = arns.iter().map(queue_of).collect();
            queues.map(Some).ok_or("sourceQueueArns must be ARNs of queues")
        }
        _ => Err("redrivePermission must be allowAll, denyAll, or byQueue with 1 to 10 sourceQueueArns"),
    }
}

/// The inverse of `parse`. Its ARNs have no region and no account.
pub fn declared(attributes: &Attributes) -> Given {
    let all = describe(attributes, &|queue| format!("arn:aws:sqs:::{queue}"));
    all.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
}

/// The attributes under SQS's names. `arn` returns the ARN of a queue.
pub fn describe(attributes: &Attributes, arn: &dyn Fn(&str) -> String) -> BTreeMap<&'static str, String> {
    let mut all = BTreeMap::from([
        ("DelaySeconds", attributes.delay.to_string()),
        ("MaximumMessageSize", attributes.max_message_bytes.to_string()),
        ("ReceiveMessageWaitTimeSeconds", attributes.receive_wait.to_string()),
        ("VisibilityTimeout", attributes.visibility_timeout.to_string()),
    ]);
    if let Some(retention) = attributes.retention {
        all.insert("MessageRetentionPeriod", retention.to_string());
    }

    if let Some(Redrive { queue, max_receives }) = &attributes.redrive {
        let policy = json!({"deadLetterTargetArn": arn(queue), "maxReceiveCount": max_receives});
        all.insert("RedrivePolicy", policy.to_string());
    }
    if let Some(sources) = &attributes.allowed_sources {
        let arns: Vec<_> = sources.iter().map(|source| arn(source)).collect();
        let policy = if arns.is_empty() {
            json!({"redrivePermission": "denyAll"})
        } else {
            json!({"redrivePermission": "byQueue", "sourceQueueArns": arns})
        };
        all.insert("RedriveAllowPolicy", policy.to_string());
    }

    if let Some(fifo) = attributes.fifo {
        let scope = if fifo.deduplicates_per_group { "messageGroup" } else { "queue" };
        let limit = if fifo.is_limited_per_group { "perMessageGroupId" } else { "perQueue" };
        all.extend([
            ("FifoQueue", true.to_string()),
            ("ContentBasedDeduplication", fifo.deduplicates_by_content.to_string()),
            ("DeduplicationScope", scope.to_owned()),
            ("FifoThroughputLimit", limit.to_owned()),
        ]);
    }
    all
}
