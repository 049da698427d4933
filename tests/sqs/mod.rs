//! Tests SQS against the real binary. `tests/clients/sqs.rs` has boto3, the AWS command line and Celery.

mod cluster;
mod messages;
mod queues;
mod redrive;

use std::time::Duration;

use serde_json::{Value, json};

use crate::support::{
    broker::Broker,
    http::{each, send_within},
};

const SETTINGS: [&str; 2] = ["--set=offsets.topic.num.partitions=1", "--set=http.listen=127.0.0.1:0"];

fn start() -> (Broker, Queue) {
    let broker = Broker::ephemeral_with(&SETTINGS);
    let queue = Queue::create(&broker.http, "q", json!({}));
    (broker, queue)
}

/// The error is the exception's name and its message.
pub(crate) fn outcome((status, body): (u16, Value)) -> Result<Value, String> {
    let name = body["__type"].as_str().and_then(|it| it.strip_prefix("com.amazonaws.sqs#"));
    if status == 200 { Ok(body) } else { Err(format!("{}: {}", name.unwrap_or("none"), body["message"])) }
}

fn call_with(base: &str, action: &str, body: &str) -> Result<Value, String> {
    let target = format!("AmazonSQS.{action}");
    outcome(send_within(
        Duration::from_secs(40),
        base,
        "POST /",
        &[("x-amz-target", &target)],
        body.as_bytes(),
    ))
}

#[track_caller]
pub(crate) fn assert_fails(outcome: Result<Value, String>, words: &str) {
    assert!(outcome.as_ref().is_err_and(|it| it.contains(words)), "{outcome:?}");
}

#[derive(Clone)]
pub(crate) struct Queue {
    pub(crate) base: String,
    pub(crate) name: String,
}

impl Queue {
    pub(crate) fn at(base: &str, name: &str) -> Self {
        Self { base: base.to_owned(), name: name.to_owned() }
    }

    pub(crate) fn create(base: &str, name: &str, mut attributes: Value) -> Self {
        if name.ends_with(".fifo") {
            (attributes["FifoQueue"], attributes["ContentBasedDeduplication"]) =
                ("true".into(), "true".into());
        }
        let queue = Self::at(base, name);
        assert_eq!(
            queue.ok("CreateQueue", json!({"QueueName": name, "Attributes": attributes}))["QueueUrl"],
            queue.url()
        );
        queue
    }

    fn url(&self) -> String {
        format!("{}/000000000000/{}", self.base, self.name)
    }

    pub(crate) fn call(&self, action: &str, mut body: Value) -> Result<Value, String> {
        body["QueueUrl"] = self.url().into();
        call_with(&self.base, action, &body.to_string())
    }

    #[track_caller]
    pub(crate) fn ok(&self, action: &str, body: Value) -> Value {
        self.call(action, body).expect(action)
    }

    /// Sends a message for each word. Its group is its first letter.
    pub(crate) fn send(&self, bodies: &str) -> Value {
        let entries = bodies
            .split(' ')
            .enumerate()
            .map(|(id, it)| json!({"Id": id.to_string(), "MessageBody": it, "MessageGroupId": it[..1]}));
        self.ok("SendMessageBatch", json!({"Entries": Value::from_iter(entries)}))["Successful"].take()
    }

    pub(crate) fn receive_with(&self, mut request: Value) -> Vec<Value> {
        (request["AttributeNames"], request["MessageAttributeNames"]) = (json!(["All"]), json!(["All"]));
        request["MaxNumberOfMessages"] = request["MaxNumberOfMessages"].as_u64().unwrap_or(10).into();
        self.ok("ReceiveMessage", request)["Messages"].as_array().cloned().unwrap_or_default()
    }

    pub(crate) fn receive(&self) -> Vec<Value> {
        self.receive_with(json!({}))
    }

    /// Waits for at least one message.
    pub(crate) fn poll(&self) -> Vec<Value> {
        self.receive_with(json!({"WaitTimeSeconds": 20}))
    }

    pub(crate) fn delete(&self, message: &Value) -> Result<Value, String> {
        self.call("DeleteMessage", json!({"ReceiptHandle": message["ReceiptHandle"]}))
    }

    pub(crate) fn hide(&self, message: &Value, seconds: u32) -> Result<Value, String> {
        self.call(
            "ChangeMessageVisibility",
            json!({"ReceiptHandle": message["ReceiptHandle"], "VisibilityTimeout": seconds}),
        )
    }

    pub(crate) fn attributes(&self) -> Value {
        self.ok("GetQueueAttributes", json!({"AttributeNames": ["All"]}))["Attributes"].take()
    }

    /// The visible, in-flight and delayed messages.
    pub(crate) fn counts(&self) -> [u64; 3] {
        let all = self.attributes();
        ["", "NotVisible", "Delayed"].map(|it| {
            all[format!("ApproximateNumberOfMessages{it}")]
                .as_str()
                .and_then(|it| it.parse().ok())
                .expect("a count")
        })
    }
}

pub(crate) fn bodies(messages: &[Value]) -> String {
    Vec::from_iter(messages.iter().filter_map(|it| it["Body"].as_str())).join(" ")
}

pub(crate) fn redrive_to(queue: &str, receives: u32) -> Value {
    let policy = json!({"deadLetterTargetArn": format!("arn:aws:sqs:us-east-1:000000000000:{queue}"), "maxReceiveCount": receives});
    json!({"RedrivePolicy": policy.to_string()})
}

fn ids(messages: &[Value]) -> Value {
    each(&messages.into(), "MessageId")
}
