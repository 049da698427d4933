//! AMQP 0-9-1 against the real binary.

pub(crate) mod client;
mod cluster;
mod delivery;
mod length;
mod libraries;
mod limits;
mod oracle;
mod routing;

use std::process::Command;

use crate::support::{
    broker::{Broker, program},
    toolchain,
};

pub(crate) const SETTINGS: [&str; 2] =
    ["--set=offsets.topic.num.partitions=1", "--set=amqp.listen=127.0.0.1:0"];

fn start() -> Broker {
    Broker::ephemeral_with(&SETTINGS)
}

fn run_ok(brokers: &str, line: &str, input: &str) -> String {
    let mut command = Command::new(program());
    toolchain::run_checked(command.args(["-B", brokers, "--timeout", "60s"]).args(line.split(' ')), input)
        .stdout
}

#[track_caller]
fn assert_closed<T: std::fmt::Debug>(result: client::Outcome<T>, code: u16, words: &str) {
    assert!(matches!(&result, Err((it, text)) if *it == code && text.contains(words)), "{result:?}");
}
