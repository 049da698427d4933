//! Tests MQTT against the real binary. `tests/clients/mqtt.rs` has Paho and mosquitto.
//!
//! That a message is not delivered is shown by a later one that arrives first.

mod catching_up;
pub(crate) mod client;
mod cluster;
mod delivery;
mod limits;
mod sessions;
mod subscriptions;
mod topics;

use self::client::Client;
use crate::support::broker::Broker;

const SETTINGS: [&str; 3] = [
    "--set=offsets.topic.num.partitions=1",
    "--set=http.listen=127.0.0.1:0",
    "--set=mqtt.listen=127.0.0.1:0",
];

/// Also connects a client.
fn start(more: &[&str]) -> (Broker, Client) {
    let broker = Broker::ephemeral_with(&[&SETTINGS, more].concat());
    let client = Client::open(&broker.mqtt, "first");
    (broker, client)
}
