//! As much of an MQTT 3.1.1 client as the demo needs: it publishes short messages with QoS 1, one at a time.

use anyhow::{Context, ensure};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

use super::failover::REQUEST_TIMEOUT;

const CONNECT: u8 = 0x10;
const CONNACK: u8 = 0x20;
const PUBLISH_QOS_1: u8 = 0x32;
const PUBACK: u8 = 0x40;

const PROTOCOL_LEVEL: u8 = 4;
const CLEAN_SESSION: u8 = 0b10;
const KEEP_ALIVE_SECONDS: u16 = 60;
/// A packet ID is free again once its message is acknowledged.
const PACKET_ID: [u8; 2] = [0, 1];

pub(super) struct Publisher {
    stream: TcpStream,
}

impl Publisher {
    pub(super) async fn connect(address: &str, client_id: &str) -> anyhow::Result<Self> {
        let mut publisher = Self { stream: TcpStream::connect(address).await? };
        let flags = [PROTOCOL_LEVEL, CLEAN_SESSION];
        let body =
            [&string("MQTT")[..], &flags, &KEEP_ALIVE_SECONDS.to_be_bytes(), &string(client_id)].concat();
        let response = publisher.request(CONNECT, &body).await?;
        // The bytes are the type, the remaining length, flags, and the return code, which is 0 for success.
        ensure!(matches!(response, [CONNACK, 2, _, 0]), "the response to CONNECT is {response:02x?}");
        Ok(publisher)
    }

    /// Returns once the broker has acknowledged the message.
    pub(super) async fn publish(&mut self, topic: &str, payload: &[u8]) -> anyhow::Result<()> {
        let response =
            self.request(PUBLISH_QOS_1, &[&string(topic)[..], &PACKET_ID, payload].concat()).await?;
        ensure!(matches!(response, [PUBACK, 2, ..]), "the response to PUBLISH is {response:02x?}");
        Ok(())
    }

    /// Sends a packet, and returns the response. CONNACK and PUBACK both have four bytes.
    async fn request(&mut self, kind: u8, body: &[u8]) -> anyhow::Result<[u8; 4]> {
        assert!(body.len() < 128, "the demo's packets have a length of one byte");
        self.stream.write_all(&[&[kind, body.len() as u8], body].concat()).await?;
        let mut response = [0; 4];
        let read = tokio::time::timeout(REQUEST_TIMEOUT, self.stream.read_exact(&mut response));
        read.await.context("no response")??;
        Ok(response)
    }
}

fn string(text: &str) -> Vec<u8> {
    [&(text.len() as u16).to_be_bytes(), text.as_bytes()].concat()
}
