//! SQS verifies signatures, and has the same ACLs and quotas.

use std::time::{Duration, Instant, SystemTime};

use alluvium_formats::time::Rfc3339;
use aws_lc_rs::{digest, hmac};
use serde_json::{Value, json};

use super::{Endpoints, fails, run_ok, start};
use crate::{
    sqs::{assert_fails, outcome, redrive_to},
    support::http::send,
};

const ADMIN: &str = "-X user=u0 -X password=canary-of-a-password -X sasl.mechanism=PLAIN";

#[derive(Clone)]
pub(super) struct Signer {
    base: String,
    id: String,
    secret: String,
    skew_ms: i64,
}

fn hex(bytes: impl AsRef<[u8]>) -> String {
    bytes.as_ref().iter().map(|it| format!("{it:02x}")).collect()
}

impl Signer {
    /// Creates a user with a key.
    fn create(base: &str, endpoints: &Endpoints, user: &str) -> Self {
        run_ok(&endpoints.open, &format!("user create {user}"));
        Self::of(base, endpoints, user)
    }

    /// Creates a key for a user who exists.
    pub(super) fn of(base: &str, endpoints: &Endpoints, user: &str) -> Self {
        let printed = run_ok(&endpoints.secured, &format!("user key create {user} -O csv {ADMIN}"));
        let [_, id, secret] = Vec::from_iter(printed.lines().nth(1).expect("a row").split(','))[..] else {
            panic!("{printed}")
        };
        Self { base: base.to_owned(), id: id.to_owned(), secret: secret.to_owned(), skew_ms: 0 }
    }

    fn call_as(&self, action: &str, signed: &Value, sent: &Value) -> Result<Value, String> {
        let now_ms = SystemTime::UNIX_EPOCH.elapsed().expect("a time").as_millis() as i64;
        let time = Rfc3339(now_ms + self.skew_ms).to_string()[..19].replace(['-', ':'], "") + "Z";
        let (scope, target, names) = (
            format!("{}/mars-1/sqs/aws4_request", &time[..8]),
            format!("AmazonSQS.{action}"),
            "host;x-amz-date;x-amz-target",
        );
        let sha256 = |text: &str| hex(digest::digest(&digest::SHA256, text.as_bytes()));
        let headers = format!("host:{}\nx-amz-date:{time}\nx-amz-target:{target}\n", &self.base[7..]);
        let request = sha256(&format!("POST\n/\n\n{headers}\n{names}\n{}", sha256(&signed.to_string())));
        let text = format!("AWS4-HMAC-SHA256\n{time}\n{scope}\n{request}");
        let sign = |key: Vec<u8>, part: &str| {
            hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key), part.as_bytes()).as_ref().to_vec()
        };
        let signature =
            hex(scope.split('/').chain([&*text]).fold(format!("AWS4{}", self.secret).into_bytes(), sign));
        let authorization = format!(
            "AWS4-HMAC-SHA256 Credential={}/{scope}, SignedHeaders={names}, Signature={signature}",
            self.id
        );
        let headers = [("authorization", &*authorization), ("x-amz-date", &time), ("x-amz-target", &target)];
        outcome(send(&self.base, "POST /", &headers, sent.to_string().as_bytes()))
    }

    pub(super) fn call(&self, action: &str, body: &Value) -> Result<Value, String> {
        self.call_as(action, body, body)
    }
}

#[test]
fn requests_need_a_valid_signature_and_keys_end_with_their_user() {
    let (broker, endpoints) = start(&["http.listen=127.0.0.1:0"]);
    let (ann, empty) = (Signer::create(&broker.http, &endpoints, "ann"), json!({}));
    ann.call("ListQueues", &empty).unwrap();
    assert_fails(ann.call_as("ListQueues", &empty, &json!({"MaxResults": 1})), "SignatureDoesNotMatch");
    for (signer, error) in [
        (Signer { secret: "wrong".into(), ..ann.clone() }, "SignatureDoesNotMatch"),
        (Signer { id: "OTHER".into(), ..ann.clone() }, "InvalidClientTokenId"),
        (Signer { skew_ms: -16 * 60_000, ..ann.clone() }, "RequestExpired"),
    ] {
        assert_fails(signer.call("ListQueues", &empty), error);
    }
    assert_fails(
        outcome(send(&broker.http, "POST /", &[("x-amz-target", "AmazonSQS.ListQueues")], b"{}")),
        "MissingAuthenticationToken",
    );

    let bob = Signer::create(&broker.http, &endpoints, "bob");
    let as_bob = ADMIN.replace("u0", "bob");
    fails(&endpoints.secured, &format!("user key create bob {as_bob} --url {}", broker.http), 5, "");
    let listed = run_ok(&endpoints.secured, &format!("user key list {ADMIN}"));
    assert!(
        listed.contains(&ann.id) && !listed.contains(&ann.secret) && !broker.log().contains(&ann.secret),
        "{listed}"
    );
    run_ok(&endpoints.secured, &format!("user key delete {} --yes {ADMIN}", bob.id));
    for line in ["user delete ann --yes", "user create ann"] {
        run_ok(&endpoints.open, line);
    }
    for signer in [ann, bob] {
        assert_fails(signer.call("ListQueues", &empty), "InvalidClientTokenId");
    }
}

#[test]
fn each_action_needs_its_permission_and_quotas_apply() {
    let (broker, endpoints) = start(&["http.listen=127.0.0.1:0"]);
    let ann = Signer::create(&broker.http, &endpoints, "ann");
    let grant = |right: &str| run_ok(&endpoints.open, &format!("acl create ann {right}"));
    grant("describe topic:*");
    grant("create topic:dead");
    ann.call("CreateQueue", &json!({"QueueName": "dead"})).unwrap();
    let request =
        json!({"QueueName": "q", "QueueUrl": "q", "MessageBody": "x".repeat(11_000), "Tags": {"a": "b"}});
    grant("read topic:q");
    for (right, action) in [
        ("create topic:q", "CreateQueue"),
        ("write topic:q", "SendMessage"),
        ("read group:q", "ReceiveMessage"),
        ("alter-configs topic:q", "TagQueue"),
    ] {
        assert_fails(ann.call(action, &request), "AccessDenied");
        grant(right);
        ann.call(action, &request).unwrap();
    }
    assert_fails(
        ann.call("SetQueueAttributes", &json!({"QueueUrl": "q", "Attributes": redrive_to("dead", 1)})),
        "AccessDenied",
    );
    assert_fails(ann.call("DeleteQueue", &request), "AccessDenied");
    // The allowance for a burst is 10,000 bytes.
    run_ok(&endpoints.open, "quota set --for-user ann producer_byte_rate=1000");
    let begun = Instant::now();
    for _ in 0..2 {
        ann.call("SendMessage", &request).unwrap();
    }
    assert!(begun.elapsed() >= Duration::from_secs(1));
}

#[test]
fn a_long_poll_gets_nothing_after_its_key_is_deleted() {
    let (broker, endpoints) = start(&["http.listen=127.0.0.1:0"]);
    let [ann, bob] = ["ann", "bob"].map(|user| {
        let signer = Signer::create(&broker.http, &endpoints, user);
        for resource in ["topic:q", "group:q"] {
            run_ok(&endpoints.open, &format!("acl create {user} all {resource}"));
        }
        signer
    });
    let request = json!({"QueueName": "q", "QueueUrl": "q", "MessageBody": "secret", "WaitTimeSeconds": 20});
    ann.call("CreateQueue", &request).unwrap();
    std::thread::scope(|scope| {
        let poll = scope.spawn(|| bob.call("ReceiveMessage", &request));
        std::thread::sleep(Duration::from_millis(500));
        run_ok(&endpoints.secured, &format!("user key delete {} --yes {ADMIN}", bob.id));
        ann.call("SendMessage", &request).unwrap();
        assert!(!poll.join().unwrap().is_ok_and(|it| it.get("Messages").is_some()));
    });
    assert_eq!(ann.call("ReceiveMessage", &request).unwrap()["Messages"][0]["Body"], "secret");
}
