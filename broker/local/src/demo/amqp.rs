//! As much of an AMQP 0-9-1 client as the demo needs: one channel, with one request at a time.
//!
//! The fields of a frame, and of a method frame's payload, with their sizes in bytes:
//!
//! ```text
//! frame   type 1, channel 2, size 4, payload, 0xCE
//! method  class 2, method 2, arguments
//! ```

use anyhow::{Context, bail, ensure};
use bytes::{Buf, Bytes};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, BufReader},
    net::TcpStream,
};

use super::failover::REQUEST_TIMEOUT;

const METHOD_FRAME: u8 = 1;
const HEADER_FRAME: u8 = 2;
const BODY_FRAME: u8 = 3;
const FRAME_END: u8 = 0xce;
const MAX_FRAME_BYTES: u32 = 128 << 10;

/// A class ID and a method ID.
type Method = (u16, u16);

const CONNECTION: u16 = 10;
const BASIC: u16 = 60;
const CONNECTION_START: Method = (CONNECTION, 10);
const CONNECTION_START_OK: Method = (CONNECTION, 11);
const CONNECTION_TUNE: Method = (CONNECTION, 30);
const CONNECTION_TUNE_OK: Method = (CONNECTION, 31);
const CONNECTION_OPEN: Method = (CONNECTION, 40);
const CONNECTION_CLOSE: Method = (CONNECTION, 50);
const CHANNEL_OPEN: Method = (20, 10);
const CHANNEL_CLOSE: Method = (20, 40);
const EXCHANGE_DECLARE: Method = (40, 10);
const QUEUE_DECLARE: Method = (50, 10);
const QUEUE_BIND: Method = (50, 20);
const BASIC_PUBLISH: Method = (BASIC, 40);
const BASIC_GET: Method = (BASIC, 70);
const BASIC_GET_OK: Method = (BASIC, 71);
const BASIC_GET_EMPTY: Method = (BASIC, 72);
const BASIC_ACK: Method = (BASIC, 80);
const CONFIRM_SELECT: Method = (85, 10);

/// The number of the only channel. The methods of the connection itself use channel 0.
const CHANNEL: u16 = 1;

const RESERVED: &[u8] = &[0; 2];
const NO_FLAGS: &[u8] = &[0];
const DURABLE: &[u8] = &[0b10];
const EMPTY_TABLE: &[u8] = &[0; 4];

pub(super) struct Channel {
    stream: BufReader<TcpStream>,
}

impl Channel {
    /// Connects to the default virtual host, and opens a channel with publisher confirms.
    pub(super) async fn open(address: &str) -> anyhow::Result<Self> {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        let mut channel = Self { stream: BufReader::new(stream) };
        channel.stream.write_all(b"AMQP\x00\x00\x09\x01").await?;
        channel.expect(CONNECTION_START).await?;
        let login =
            [EMPTY_TABLE, &short_string("PLAIN"), &long_string(b"\0guest\0guest"), &short_string("en_US")];
        channel.send(CONNECTION_START_OK, &login).await?;
        channel.expect(CONNECTION_TUNE).await?;
        let max_channels = 1_u16.to_be_bytes();
        let no_heartbeats = 0_u16.to_be_bytes();
        channel
            .send(CONNECTION_TUNE_OK, &[&max_channels, &MAX_FRAME_BYTES.to_be_bytes(), &no_heartbeats])
            .await?;
        channel.call(CONNECTION_OPEN, &[&short_string("/"), &short_string(""), NO_FLAGS]).await?;
        channel.call(CHANNEL_OPEN, &[&short_string("")]).await?;
        channel.call(CONFIRM_SELECT, &[NO_FLAGS]).await?;
        Ok(channel)
    }

    pub(super) async fn declare_topic_exchange(&mut self, name: &str) -> anyhow::Result<()> {
        self.call(
            EXCHANGE_DECLARE,
            &[RESERVED, &short_string(name), &short_string("topic"), DURABLE, EMPTY_TABLE],
        )
        .await
    }

    pub(super) async fn declare_queue(&mut self, name: &str) -> anyhow::Result<()> {
        self.call(QUEUE_DECLARE, &[RESERVED, &short_string(name), DURABLE, EMPTY_TABLE]).await
    }

    pub(super) async fn bind(&mut self, queue: &str, exchange: &str, key: &str) -> anyhow::Result<()> {
        self.call(
            QUEUE_BIND,
            &[
                RESERVED,
                &short_string(queue),
                &short_string(exchange),
                &short_string(key),
                NO_FLAGS,
                EMPTY_TABLE,
            ],
        )
        .await
    }

    /// Publishes a message that fits into one frame, and waits for its confirm.
    pub(super) async fn publish(&mut self, exchange: &str, key: &str, body: &[u8]) -> anyhow::Result<()> {
        self.send(BASIC_PUBLISH, &[RESERVED, &short_string(exchange), &short_string(key), NO_FLAGS]).await?;
        let no_properties = [0; 2];
        let header =
            [&BASIC.to_be_bytes(), RESERVED, &(body.len() as u64).to_be_bytes(), &no_properties].concat();
        self.stream
            .write_all(&[frame(HEADER_FRAME, CHANNEL, &header), frame(BODY_FRAME, CHANNEL, body)].concat())
            .await?;
        self.expect(BASIC_ACK).await
    }

    /// Gets and acknowledges messages until the queue is empty.
    pub(super) async fn drain(&mut self, queue: &str) -> anyhow::Result<()> {
        loop {
            self.send(BASIC_GET, &[RESERVED, &short_string(queue), NO_FLAGS]).await?;
            match self.receive().await? {
                (BASIC_GET_EMPTY, _) => return Ok(()),
                (BASIC_GET_OK, mut arguments) => {
                    let delivery_tag = arguments.try_get_u64()?;
                    self.send(BASIC_ACK, &[&delivery_tag.to_be_bytes(), NO_FLAGS]).await?;
                }
                (method, _) => bail!("unexpected method {method:?} after basic.get"),
            }
        }
    }

    /// Sends a method, and waits for its `-ok`, which has the next method ID.
    async fn call(&mut self, (class, id): Method, arguments: &[&[u8]]) -> anyhow::Result<()> {
        self.send((class, id), arguments).await?;
        self.expect((class, id + 1)).await
    }

    async fn send(&mut self, (class, id): Method, arguments: &[&[u8]]) -> anyhow::Result<()> {
        let payload = [&class.to_be_bytes()[..], &id.to_be_bytes(), &arguments.concat()].concat();
        let channel = if class == CONNECTION { 0 } else { CHANNEL };
        Ok(self.stream.write_all(&frame(METHOD_FRAME, channel, &payload)).await?)
    }

    async fn expect(&mut self, expected: Method) -> anyhow::Result<()> {
        let (method, _) = self.receive().await?;
        ensure!(method == expected, "expected method {expected:?}, not {method:?}");
        Ok(())
    }

    /// Returns the next method and its arguments. Skips the contents of messages.
    async fn receive(&mut self) -> anyhow::Result<(Method, Bytes)> {
        loop {
            let read = tokio::time::timeout(REQUEST_TIMEOUT, self.read_frame());
            let (METHOD_FRAME, mut payload) = read.await.context("no response")?? else { continue };
            let method = (payload.try_get_u16()?, payload.try_get_u16()?);
            if matches!(method, CONNECTION_CLOSE | CHANNEL_CLOSE) {
                let code = payload.try_get_u16()?;
                let length = usize::from(payload.try_get_u8()?);
                bail!("{code} {}", String::from_utf8_lossy(payload.get(..length).unwrap_or_default()));
            }
            return Ok((method, payload));
        }
    }

    /// Returns the frame's type and payload.
    async fn read_frame(&mut self) -> anyhow::Result<(u8, Bytes)> {
        let kind = self.stream.read_u8().await?;
        let _channel = self.stream.read_u16().await?;
        let size = self.stream.read_u32().await?;
        ensure!(size <= MAX_FRAME_BYTES, "a frame has {size} bytes");
        let mut payload = vec![0; size as usize];
        self.stream.read_exact(&mut payload).await?;
        ensure!(self.stream.read_u8().await? == FRAME_END, "a frame lacks its end marker");
        Ok((kind, payload.into()))
    }
}

fn frame(kind: u8, channel: u16, payload: &[u8]) -> Vec<u8> {
    [&[kind][..], &channel.to_be_bytes(), &long_string(payload), &[FRAME_END]].concat()
}

fn short_string(text: &str) -> Vec<u8> {
    [&[u8::try_from(text.len()).expect("the demo's names are short")], text.as_bytes()].concat()
}

fn long_string(bytes: &[u8]) -> Vec<u8> {
    [&(bytes.len() as u32).to_be_bytes(), bytes].concat()
}
