//! Pre-bound listening sockets for a broker, and passing them to a child process.

use std::{
    io::{self, IoSlice, IoSliceMut},
    mem::MaybeUninit,
    net::{TcpListener, TcpStream},
    os::fd::{AsFd, OwnedFd},
};

use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage,
    SendFlags, recvmsg, sendmsg,
};
use tokio::net::TcpSocket;

/// The listening sockets of one broker. The broker's configured listen addresses must match the addresses that these
/// sockets are bound to.
#[derive(Debug)]
pub struct Sockets {
    /// The socket for the first entry of the `listeners` setting.
    pub kafka: TcpListener,
    /// The socket for the `http.listen` setting.
    pub http: TcpListener,
    /// The socket for the `amqp.listen` setting.
    pub amqp: TcpListener,
    /// The socket for the `mqtt.listen` setting.
    pub mqtt: TcpListener,
    /// The socket for the `admin.listen` setting.
    pub admin: TcpListener,
    /// The socket for the `peer.listen` setting; unused outside a cluster.
    pub peer: TcpListener,
}

impl Sockets {
    pub fn all(&self) -> [&TcpListener; 6] {
        [&self.kafka, &self.http, &self.amqp, &self.mqtt, &self.admin, &self.peer]
    }

    /// Sends duplicates of the descriptors over a Unix socket (`SCM_RIGHTS`).
    pub fn send(&self, channel: impl AsFd) -> io::Result<()> {
        let descriptors = self.all().map(AsFd::as_fd);
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(6))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        let fits = control.push(SendAncillaryMessage::ScmRights(&descriptors));
        assert!(fits, "the control buffer is sized for six descriptors");

        // To send a control message over a stream socket, at least one byte of data must be sent with it.
        sendmsg(channel, &[IoSlice::new(&[0])], &mut control, SendFlags::empty())?;
        Ok(())
    }

    /// Receives what [`Self::send`] sent.
    pub fn receive(channel: impl AsFd) -> io::Result<Self> {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(6))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        recvmsg(channel, &mut [IoSliceMut::new(&mut [0])], &mut control, RecvFlags::empty())?;

        let mut listeners = Vec::new();
        for message in control.drain() {
            if let RecvAncillaryMessage::ScmRights(descriptors) = message {
                listeners.extend(descriptors.map(TcpListener::from));
            }
        }

        let [kafka, http, amqp, mqtt, admin, peer] =
            <[_; 6]>::try_from(listeners).map_err(|_| io::Error::other("expected six sockets"))?;
        Ok(Self { kafka, http, amqp, mqtt, admin, peer })
    }

    /// A duplicate of the Kafka listener. Calling `listen` on it again only changes its backlog.
    pub fn kafka_socket(&self) -> io::Result<TcpSocket> {
        let listener = self.kafka.try_clone()?;
        listener.set_nonblocking(true)?;
        Ok(TcpSocket::from_std_stream(TcpStream::from(OwnedFd::from(listener))))
    }
}
