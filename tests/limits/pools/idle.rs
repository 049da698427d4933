//! Channels count against the `connections` pool, and leave `requests` to the clients that work.

use super::{SMALL, pools};
use crate::{
    amqp::{
        self,
        client::{Client, frame},
    },
    support::{broker::Broker, wait::eventually},
};

const REJECTIONS: &str = r#"alluvium_memory_rejections_total{pool="connections"}"#;

fn start() -> Broker {
    Broker::ephemeral_with(&[amqp::SETTINGS[0], amqp::SETTINGS[1], SMALL])
}

/// Opens 2,000 further channels.
fn open_channels(client: &mut Client) -> amqp::client::Outcome<()> {
    for channel in 2..2002 {
        client.write(&frame(1, channel, &[0, 20, 0, 10, 0]))?;
        client.next()?;
    }
    Ok(())
}

#[test]
fn idle_channels_have_a_limit_and_do_not_stop_deliveries() {
    let broker = start();
    let mut worker = Client::open(&broker.amqp);
    worker.queue("q", []);
    worker.consume("q", 0).unwrap();

    let mut idle = [(); 3].map(|()| Client::open(&broker.amqp));
    open_channels(&mut idle[0]).unwrap();
    open_channels(&mut idle[1]).unwrap();
    assert!(pools(&broker, "used")["connections"] > 4000 * (8 << 10));
    worker.publish(["", "q"], "delivered");
    assert_eq!(worker.receive().body, "delivered");

    let (code, reason) = open_channels(&mut idle[2]).unwrap_err();
    assert!(code == 506 && reason.contains("node.memory.bytes"), "{code} {reason}");
    assert_eq!(broker.metric(REJECTIONS), 1);
    drop(idle);
    eventually("the memory is released", || pools(&broker, "used")["connections"] < 100_000);
}
