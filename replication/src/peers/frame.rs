//! The handshake and message framing of the peer protocol.
//!
//! ```text
//!  both sides first  u32 magic | u16 newest version | u16 oldest version | u32 bytes | u32 checksum | `Hello`
//!  then the server   u32 bytes | u32 checksum | rejection reason; empty if accepted
//!  request           u32 bytes | u32 checksum | u8 kind | u64 correlation ID | u64 replica | body
//!  response          u32 bytes | u32 checksum | u8 status | u64 correlation ID | body
//! ```
//! Responses may arrive in any order. The checksum is the CRC-32C of the rest of the message. An append body is excluded and has
//! its own checksum, which avoids another pass over its records. A corrupt message closes the connection.
//!
//! Two nodes use the newest protocol version that both support. New `Hello` fields go at the end, where older versions
//! ignore them.

use std::{
    collections::VecDeque,
    io::{self, IoSlice},
};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use log_store::{
    ReplicaId,
    batch::{Crc32c, crc32c},
};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use uuid::Uuid;

use super::{
    codec::{Chunks, malformed, take},
    lost_writes::Run,
};
use crate::{NodeId, metadata::features::Levels, raft::transport::Channel};

/// "ALVP" in ASCII.
const MAGIC: u32 = 0x414c_5650;
/// The range of supported peer protocol versions.
const NEWEST_VERSION: u16 = 1;
const OLDEST_VERSION: u16 = 1;
/// The request kind of AppendEntries.
pub(super) const APPEND: u8 = 1;
/// The number of the priority connection in a handshake.
const PRIORITY_CHANNEL: u16 = u16::MAX;
/// Smaller buffers are copied together before they are written, because a system call takes only 64 buffers.
const COPIED_BYTES: usize = 2 << 10;
/// Maximum size of a handshake message, which is untrusted input.
const MAX_HELLO_BYTES: usize = 64 << 10;
/// Maximum message size. Any record batch fits, because a batch cannot be larger than a WAL file.
const MAX_MESSAGE_BYTES: usize = (1 << 30) + (64 << 20);
/// Extra buffer capacity beyond the current message, so that one read can return several messages.
const READ_BYTES: usize = 256 << 10;
/// Size of the length prefix of a message or a text.
const LENGTH_BYTES: usize = 4;
/// Size of a message's length prefix and the checksum after it.
const PREFIX_BYTES: usize = LENGTH_BYTES + 4;
/// Minimum size of a feature in a handshake: an empty name and a level.
const MIN_FEATURE_BYTES: usize = LENGTH_BYTES + 2;
/// Request header size, excluding the length prefix.
const REQUEST_HEAD: usize = 21;
/// Response header size, excluding the length prefix.
const RESPONSE_HEAD: usize = 13;

/// The handshake message, which identifies the sending node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Hello {
    /// The cluster ID; empty if the node has not joined a cluster yet.
    pub(crate) cluster: String,
    pub(crate) node: NodeId,
    /// The data directory ID.
    pub(crate) directory: Uuid,
    /// The ID of the node's replica in the metadata Raft group, which is not its node ID.
    pub(crate) replica: ReplicaId,
    /// The advertised peer address.
    pub(crate) address: String,
    /// The addresses of the initial voters, sorted.
    pub(crate) initial_voters: Vec<String>,
    /// Identifies the sender's process incarnation.
    pub(crate) run: Run,
    /// In a reply: nonzero if the connecting node has lost acknowledged writes.
    pub(crate) lost: u64,
    /// The highest supported level of each feature.
    pub(crate) features: Levels,
    /// Set in a reply to tell the connecting node that it was decommissioned.
    pub(crate) is_gone: bool,
    /// Whether the sender has lost acknowledged writes and connects only to rejoin the cluster.
    pub(crate) is_suspect: bool,
    /// The address to relay this connection to. The reply echoes it if the peer agrees to relay.
    pub(crate) relay_to: Option<String>,
    /// The largest number of replicas that the sender can hold. A probe's message ends before this field.
    pub(crate) replica_limit: Option<u64>,
    /// What the connecting node uses the connection for. A reply ends before this field.
    pub(crate) channel: Option<Channel>,
}

impl Hello {
    /// Encodes the whole message, from the magic number on.
    fn encode(&self) -> Bytes {
        let mut body = BytesMut::new();
        self.put_fields(&mut body);

        let mut out = BytesMut::with_capacity(8 + PREFIX_BYTES + body.len());
        out.put_u32(MAGIC);
        out.put_u16(NEWEST_VERSION);
        out.put_u16(OLDEST_VERSION);
        put_handshake_frame(&mut out, &body);
        out.freeze()
    }

    /// The fields have no tags, so an absent one ends the message.
    fn put_fields(&self, body: &mut BytesMut) {
        put_text(body, &self.cluster);
        body.put_i32(self.node.0);
        body.put_slice(self.directory.as_bytes());
        body.put_u64(self.replica.0);
        put_text(body, &self.address);

        body.put_u32(self.initial_voters.len() as u32);
        for initial_voter in &self.initial_voters {
            put_text(body, initial_voter);
        }

        body.put_u64(self.run.id);
        body.put_u64(self.run.after);
        body.put_u64(self.lost);
        body.put_u32(self.features.len() as u32);
        for (name, level) in &self.features {
            put_text(body, name);
            body.put_i16(*level);
        }

        body.put_u8(self.is_gone.into());
        body.put_u8(self.is_suspect.into());
        put_text(body, self.relay_to.as_deref().unwrap_or_default());

        let Some(replica_limit) = self.replica_limit else { return };
        body.put_u64(replica_limit);

        match self.channel {
            Some(Channel::Priority) => body.put_u16(PRIORITY_CHANNEL),
            Some(Channel::Bulk(index)) => body.put_u16(index),
            None => {}
        }
    }

    /// Decodes the body of the message: what follows the checksum.
    fn decode(mut body: Bytes) -> io::Result<Self> {
        // The fields are read in the order in which they are written here.
        Ok(Self {
            cluster: get_text(&mut body)?,
            node: NodeId(body.try_get_i32()?),
            directory: Uuid::from_u128(body.try_get_u128()?),
            replica: ReplicaId(body.try_get_u64()?),
            address: get_text(&mut body)?,
            initial_voters: get_initial_voters(&mut body)?,
            run: Run { id: body.try_get_u64()?, after: body.try_get_u64()? },
            lost: body.try_get_u64()?,
            features: get_levels(&mut body)?,
            is_gone: body.try_get_u8()? != 0,
            is_suspect: body.try_get_u8()? != 0,
            relay_to: Some(get_text(&mut body)?).filter(|address| !address.is_empty()),
            replica_limit: body.try_get_u64().ok(),
            channel: match body.try_get_u16() {
                Ok(PRIORITY_CHANNEL) => Some(Channel::Priority),
                Ok(index) => Some(Channel::Bulk(index)),
                Err(_) => None,
            },
        })
    }
}

fn get_initial_voters(bytes: &mut Bytes) -> io::Result<Vec<String>> {
    let count = bytes.try_get_u32()? as usize;
    if count > bytes.len() / LENGTH_BYTES {
        return Err(malformed(format!("{count} initial voters in {} bytes", bytes.len())));
    }
    (0..count).map(|_| get_text(bytes)).collect()
}

fn get_levels(bytes: &mut Bytes) -> io::Result<Levels> {
    let count = bytes.try_get_u32()? as usize;
    if count > bytes.len() / MIN_FEATURE_BYTES {
        return Err(malformed(format!("{count} features in {} bytes", bytes.len())));
    }

    let mut levels = Levels::new();
    for _ in 0..count {
        let name = get_text(bytes)?;
        levels.insert(name, bytes.try_get_i16()?);
    }
    Ok(levels)
}

pub(crate) fn put_text(out: &mut BytesMut, text: &str) {
    out.put_u32(text.len() as u32);
    out.put_slice(text.as_bytes());
}

pub(crate) fn get_text(bytes: &mut Bytes) -> io::Result<String> {
    let len = bytes.try_get_u32()? as usize;
    String::from_utf8(take(bytes, len)?.to_vec()).map_err(io::Error::other)
}

/// Sends the handshake message.
pub(super) async fn write_hello(stream: &mut (impl AsyncWrite + Unpin), hello: &Hello) -> io::Result<()> {
    stream.write_all(&hello.encode()).await?;
    stream.flush().await
}

/// Reads the peer's handshake message.
pub(crate) async fn read_hello(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Hello> {
    if stream.read_u32().await? != MAGIC {
        return Err(malformed("the peer is not a node of Alluvium"));
    }

    let newest = stream.read_u16().await?;
    let oldest = stream.read_u16().await?;
    if newest < OLDEST_VERSION || oldest > NEWEST_VERSION {
        return Err(malformed(format!(
            "the peer supports protocol versions {oldest} to {newest}, and this node {OLDEST_VERSION} to {NEWEST_VERSION}"
        )));
    }

    Hello::decode(read_handshake_frame(stream).await?)
}

/// Sends the handshake result: a rejection reason, or an empty string to accept.
pub(super) async fn write_rejection(stream: &mut (impl AsyncWrite + Unpin), reason: &str) -> io::Result<()> {
    let mut out = BytesMut::new();
    put_handshake_frame(&mut out, reason.as_bytes());
    stream.write_all(&out).await?;
    stream.flush().await
}

/// Reads the handshake result: a rejection reason, or an empty string if accepted.
pub(crate) async fn read_rejection(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<String> {
    String::from_utf8(read_handshake_frame(stream).await?.to_vec()).map_err(io::Error::other)
}

/// Writes a part of the handshake, preceded by its length and checksum.
fn put_handshake_frame(out: &mut BytesMut, bytes: &[u8]) {
    out.put_u32(bytes.len() as u32);
    out.put_u32(crc32c(bytes));
    out.put_slice(bytes);
}

async fn read_handshake_frame(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Bytes> {
    let len = stream.read_u32().await? as usize;
    let crc = stream.read_u32().await?;
    if len > MAX_HELLO_BYTES {
        return Err(malformed(format!("handshake message too large: {len} bytes")));
    }

    let mut bytes = vec![0; len];
    stream.read_exact(&mut bytes).await?;
    check_crc(crc, &bytes)?;
    Ok(bytes.into())
}

/// Reads the messages of a connection.
#[derive(Default)]
pub(crate) struct Messages {
    buffer: BytesMut,
}

impl Messages {
    /// The number of bytes received but not yet returned.
    pub(super) fn buffered(&self) -> usize {
        self.buffer.len()
    }

    /// Reads the next message, without its length prefix. Returns `None` at end of stream. Cancel-safe.
    pub(crate) async fn next(&mut self, stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Option<Bytes>> {
        loop {
            let missing = match self.next_len()? {
                Some(len) if self.buffer.len() >= LENGTH_BYTES + len => {
                    self.buffer.advance(LENGTH_BYTES);
                    return Ok(Some(self.buffer.split_to(len).freeze()));
                }
                Some(len) => LENGTH_BYTES + len - self.buffer.len(),
                None => LENGTH_BYTES,
            };

            let spare_capacity = self.buffer.capacity() - self.buffer.len();
            if spare_capacity < missing {
                self.buffer.reserve(missing + READ_BYTES);
            }

            let received = stream.read_buf(&mut self.buffer).await?;
            if received == 0 {
                return if self.buffer.is_empty() {
                    Ok(None)
                } else {
                    Err(io::ErrorKind::UnexpectedEof.into())
                };
            }
        }
    }

    /// The length of the next message, or `None` if its length prefix has not arrived yet.
    fn next_len(&self) -> io::Result<Option<usize>> {
        let Some(prefix) = self.buffer.first_chunk() else { return Ok(None) };
        let len = u32::from_be_bytes(*prefix) as usize;
        check_message_len(len)?;
        Ok(Some(len))
    }
}

/// A received peer request.
pub(crate) struct Request {
    pub(super) kind: u8,
    pub(super) correlation_id: u64,
    pub(super) replica: ReplicaId,
    pub(super) body: Bytes,
}

impl Request {
    pub(crate) fn decode(mut message: Bytes) -> io::Result<Self> {
        let crc = message.try_get_u32()?;
        let after_crc = message.clone();

        let kind = message.try_get_u8()?;
        let correlation_id = message.try_get_u64()?;
        let replica = ReplicaId(message.try_get_u64()?);
        let body = message;

        // The body of an append has its own checksum.
        let covered_len = if kind == APPEND { after_crc.len() - body.len() } else { after_crc.len() };
        check_crc(crc, &after_crc[..covered_len])?;
        Ok(Self { kind, correlation_id, replica, body })
    }
}

/// A received response to a peer request.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Response {
    pub(super) status: u8,
    pub(super) correlation_id: u64,
    pub(super) body: Bytes,
}

impl Response {
    pub(crate) fn decode(mut message: Bytes) -> io::Result<Self> {
        let crc = message.try_get_u32()?;
        check_crc(crc, &message)?;

        let status = message.try_get_u8()?;
        let correlation_id = message.try_get_u64()?;
        Ok(Self { status, correlation_id, body: message })
    }
}

fn check_crc(crc: u32, covered: &[u8]) -> io::Result<()> {
    if crc32c(covered) == crc { Ok(()) } else { Err(malformed("a message was corrupted in transit")) }
}

fn check_message_len(len: usize) -> io::Result<()> {
    if len > MAX_MESSAGE_BYTES {
        return Err(malformed(format!("message too large: {len} bytes")));
    }
    Ok(())
}

/// Encodes the request header for `body`.
pub(super) fn request_head(
    kind: u8,
    correlation_id: u64,
    replica: ReplicaId,
    body: &[Bytes],
) -> io::Result<Bytes> {
    let mut head = BytesMut::with_capacity(LENGTH_BYTES + REQUEST_HEAD);
    head.put_slice(&[0; PREFIX_BYTES]);
    head.put_u8(kind);
    head.put_u64(correlation_id);
    head.put_u64(replica.0);

    // The body of an append has its own checksum.
    let covered = if kind == APPEND { &[] } else { body };
    seal(head, body, covered)
}

/// Encodes the response header for `body`.
pub(super) fn response_head(status: u8, correlation_id: u64, body: &[Bytes]) -> io::Result<Bytes> {
    let mut head = BytesMut::with_capacity(LENGTH_BYTES + RESPONSE_HEAD);
    head.put_slice(&[0; PREFIX_BYTES]);
    head.put_u8(status);
    head.put_u64(correlation_id);

    seal(head, body, body)
}

/// Fills in the first `PREFIX_BYTES` of a header. The length counts the rest of the header and `body`. The checksum
/// covers the header's fields and `covered`.
fn seal(mut head: BytesMut, body: &[Bytes], covered: &[Bytes]) -> io::Result<Bytes> {
    let body_len: usize = body.iter().map(Bytes::len).sum();
    let len = head.len() - LENGTH_BYTES + body_len;
    check_message_len(len)?;

    let mut crc = Crc32c::default();
    crc.update(&head[PREFIX_BYTES..]);
    for piece in covered {
        crc.update(piece);
    }

    head[..LENGTH_BYTES].copy_from_slice(&(len as u32).to_be_bytes());
    head[LENGTH_BYTES..PREFIX_BYTES].copy_from_slice(&crc.finish().to_be_bytes());
    Ok(head.freeze())
}

/// A queue of buffers for vectored writes.
#[derive(Default)]
pub(super) struct Outgoing {
    pieces: VecDeque<Bytes>,
    /// Copies of the small buffers that follow `pieces`.
    copied: BytesMut,
    /// The total size of `pieces` and `copied`.
    bytes: usize,
}

impl Outgoing {
    pub(super) fn push(&mut self, piece: Bytes) {
        self.bytes += piece.len();
        if piece.len() < COPIED_BYTES {
            self.copied.extend_from_slice(&piece);
            return;
        }

        // The small buffers that were pushed earlier must be written first.
        if !self.copied.is_empty() {
            self.pieces.push_back(self.copied.split().freeze());
        }
        self.pieces.push_back(piece);
    }

    pub(super) fn extend(&mut self, pieces: Chunks) {
        for piece in pieces {
            self.push(piece);
        }
    }
}

impl Buf for Outgoing {
    fn remaining(&self) -> usize {
        self.bytes
    }

    fn chunk(&self) -> &[u8] {
        self.pieces.front().map_or(&self.copied, |piece| piece)
    }

    fn chunks_vectored<'a>(&'a self, into: &mut [IoSlice<'a>]) -> usize {
        let pieces = self.pieces.iter().map(|piece| &piece[..]).chain([&self.copied[..]]);
        let pieces = pieces.filter(|piece| !piece.is_empty());

        let mut filled = 0;
        for (slice, piece) in into.iter_mut().zip(pieces) {
            *slice = IoSlice::new(piece);
            filled += 1;
        }
        filled
    }

    fn advance(&mut self, mut written: usize) {
        self.bytes -= written;

        while let Some(first) = self.pieces.front_mut() {
            if first.len() > written {
                first.advance(written);
                return;
            }
            written -= first.len();
            self.pieces.pop_front();
        }
        self.copied.advance(written);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hello() -> Hello {
        Hello {
            cluster: "c".to_owned(),
            node: NodeId(3),
            directory: Uuid::from_u128(4),
            replica: ReplicaId(5),
            address: "host:1".to_owned(),
            initial_voters: vec!["host:1".to_owned(), "other:2".to_owned()],
            run: Run { id: 6, after: 7 },
            lost: 8,
            features: Levels::from([("a".to_owned(), 1)]),
            is_gone: true,
            is_suspect: true,
            relay_to: Some("third:3".to_owned()),
            replica_limit: Some(9),
            channel: Some(Channel::Bulk(2)),
        }
    }

    #[tokio::test]
    async fn handshake_round_trips_and_rejects_invalid_input() {
        let probe = Hello { replica_limit: None, channel: None, ..hello() };
        let reply = Hello { channel: None, ..hello() };
        for hello in [hello(), probe, reply, Hello { channel: Some(Channel::Priority), ..hello() }] {
            assert_eq!(read_hello(&mut &hello.encode()[..]).await.unwrap(), hello);
        }
        let bytes = hello().encode();
        for len in 0..bytes.len() {
            assert!(read_hello(&mut &bytes[..len]).await.is_err(), "cut to {len}");
        }
        let error = read_hello(&mut &b"GET / HTTP/1.1\r\nHost: x\r\n\r\n"[..]).await.unwrap_err();
        assert!(error.to_string().contains("node of Alluvium"), "{error}");

        // A later version appends its fields inside the frame, where the length and the checksum cover them.
        let (preamble, frame) = bytes.split_at(8);
        let mut later = BytesMut::from(preamble);
        later[5] = 2;
        put_handshake_frame(&mut later, &[&frame[PREFIX_BYTES..], b"more than this version knows"].concat());
        assert_eq!(read_hello(&mut &later[..]).await.unwrap(), hello(), "it still speaks this version");
        later[7] = 2;
        let error = read_hello(&mut &later[..]).await.unwrap_err();
        assert!(error.to_string().contains("versions 2 to 2"), "{error}");
        let mut long = bytes[..8].to_vec();
        long.extend([0xff; 8]);
        assert!(read_hello(&mut &long[..]).await.is_err());
    }

    /// Messages of any size are reassembled, however the stream is fragmented.
    #[tokio::test]
    async fn message_boundaries_are_preserved() {
        let mut outgoing = Outgoing::default();
        let bodies: Vec<Vec<u8>> = [0, 1, 70_000, 5].map(|len| vec![len as u8; len]).into();
        for (number, body) in (0..).zip(&bodies) {
            let body: Chunks = body.chunks(30_000).map(Bytes::copy_from_slice).collect();
            outgoing.push(request_head(7, number, ReplicaId(number + 100), &body).unwrap());
            outgoing.extend(body);
        }
        let (mut here, mut there) = tokio::io::duplex(1000);
        let written = async {
            here.write_all_buf(&mut outgoing).await.unwrap();
            drop(here);
        };
        let read = async {
            let mut messages = Messages::default();
            let mut read = Vec::new();
            while let Some(message) = messages.next(&mut there).await.unwrap() {
                let request = Request::decode(message).unwrap();
                assert_eq!((request.kind, request.replica.0), (7, request.correlation_id + 100));
                read.push(request.body.to_vec());
            }
            read
        };
        assert_eq!(tokio::join!(written, read).1, bodies);
        let response = response_head(1, 9, &[]).unwrap();
        assert_eq!(
            Response::decode(response.slice(4..)).unwrap(),
            Response { status: 1, correlation_id: 9, body: Bytes::new() }
        );
    }

    #[test]
    fn corrupt_messages_are_rejected() {
        let body = [Bytes::from_static(b"body")];
        let request = [&request_head(7, 1, ReplicaId(2), &body).unwrap()[4..], b"body"].concat();
        let response = [&response_head(0, 1, &body).unwrap()[4..], b"body"].concat();
        assert!(
            Request::decode(request.clone().into()).is_ok()
                && Response::decode(response.clone().into()).is_ok()
        );
        for at in 0..request.len() {
            let mut corrupt = request.clone();
            corrupt[at] ^= 1;
            assert!(Request::decode(corrupt.into()).is_err(), "byte {at} of a request");
        }
        for at in 0..response.len() {
            let mut corrupt = response.clone();
            corrupt[at] ^= 1;
            assert!(Response::decode(corrupt.into()).is_err(), "byte {at} of a response");
        }
    }
}
