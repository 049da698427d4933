//! MQTT has the listener's users, and ACLs for each of its topics.

use std::time::{Duration, Instant};

use super::{PASSWORD, run_ok, start};
use crate::mqtt::client::*;

fn as_user(user: &str) -> Connect<'_> {
    Connect { id: "same", credentials: Some((user, PASSWORD)), ..Connect::default() }
}

#[test]
fn acls_separate_devices_and_a_client_id_belongs_to_its_user() {
    let (broker, endpoints) = start(&["mqtt.listen=127.0.0.1:0"]);
    for line in [
        "user create ann",
        "acl create ann write topic:mqtt/ann/*",
        "acl create ann read topic:mqtt/public/*",
    ] {
        run_ok(&endpoints.open, line);
    }
    for (connect, code) in [
        (Connect::default(), "0x87"),
        (Connect { credentials: Some(("ann", "wrong")), ..Connect::default() }, "0x86"),
        (Connect { will: Some(("bob/will", 0)), ..as_user("ann") }, "0x87"),
    ] {
        assert_eq!(Client::try_with(&broker.mqtt, &connect).err().unwrap().to_string(), code);
    }
    let [mut admin, mut ann] = ["u0", "ann"].map(|user| Client::with(&broker.mqtt, &as_user(user)));
    admin.publish(QOS_1 | RETAIN, "private/r", "retained");
    assert_eq!(
        ["private/r", "$share/g/public/#", "#"].map(|filter| ann.subscribe(filter, 1)),
        [0x87, 0x87, 1]
    );
    admin.subscribe("+/t", 1);
    assert_eq!(
        [(0, "bob/t"), (QOS_1, "bob/t"), (QOS_1, "ann/t")]
            .map(|(flags, topic)| ann.publish_with(flags, topic, &[], topic).unwrap()),
        [0, 0x87, 0]
    );
    admin.publish(QOS_1, "public/x", "public");
    assert_eq!([admin.payloads(1), ann.payloads(1)], ["ann/t", "public"]);
    let mut old = Client::with(&broker.mqtt, &Connect { id: "old", is_v3: true, ..as_user("ann") });
    assert!(old.publish_with(QOS_1, "bob/t", &[], "").is_err());
    run_ok(&endpoints.open, "user delete ann --yes");
    admin.publish(QOS_1, "public/x", "too late");
    assert_eq!(ann.next().map(|(first, body)| (first, body[0])).unwrap(), (DISCONNECT, 0x87));
}

#[test]
fn quotas_slow_publishers_and_subscribers_down() {
    let (broker, endpoints) = start(&["mqtt.listen=127.0.0.1:0"]);
    let mut client = Client::with(&broker.mqtt, &as_user("u0"));
    client.subscribe("t", 1);
    // The allowance for a burst is 10,000 bytes.
    for rates in ["producer_byte_rate=1000", "producer_byte_rate=1000000 consumer_byte_rate=1000"] {
        run_ok(&endpoints.open, &format!("quota set --for-user u0 {rates}"));
        let begun = Instant::now();
        for payload in ["x".repeat(11_000), "y".to_owned()] {
            client.publish(QOS_1, "t", &payload);
            assert_eq!(client.take().payload, payload);
        }
        assert!(begun.elapsed() >= Duration::from_secs(1), "{rates}");
    }
}
