//! A client for MQTT 5 and 3.1.1 that sends and expects single packets. It shares no code with the broker.

use std::{
    collections::VecDeque,
    io::{self, Read, Write},
    net::TcpStream,
    time::Duration,
};

pub(crate) const PUBACK: u8 = 0x40;
pub(crate) const PUBREC: u8 = 0x50;
pub(crate) const PUBREL: u8 = 0x62;
pub(crate) const PUBCOMP: u8 = 0x70;
pub(crate) const DISCONNECT: u8 = 0xe0;
/// The flags of PUBLISH.
pub(crate) const QOS_1: u8 = 2;
pub(crate) const QOS_2: u8 = 4;
pub(crate) const RETAIN: u8 = 1;
pub(crate) const DUP: u8 = 8;

pub(crate) fn string(text: &str) -> Vec<u8> {
    [&(text.len() as u16).to_be_bytes(), text.as_bytes()].concat()
}

fn sized(bytes: &[u8]) -> Vec<u8> {
    let mut all = Vec::new();
    let mut length = bytes.len();
    while length >= 0x80 {
        all.push(length as u8 | 0x80);
        length >>= 7;
    }
    [&all, &[length as u8][..], bytes].concat()
}

fn read_sized(input: &mut impl Read) -> io::Result<Vec<u8>> {
    let (mut length, mut byte) = (0, [0x80]);
    for shift in [0, 7, 14, 21] {
        if byte[0] >= 0x80 {
            input.read_exact(&mut byte)?;
            length |= usize::from(byte[0] & 0x7f) << shift;
        }
    }
    let mut bytes = vec![0; length];
    input.read_exact(&mut bytes).map(|()| bytes)
}

pub(crate) fn number(id: u8, value: u32) -> Vec<u8> {
    [&[id][..], &value.to_be_bytes()].concat()
}

pub(crate) fn user_property(name: &str, value: &str) -> Vec<u8> {
    [vec![38], string(name), string(value)].concat()
}

#[derive(Clone, Default)]
pub(crate) struct Connect<'a> {
    pub(crate) id: &'a str,
    pub(crate) is_v3: bool,
    pub(crate) is_bridge: bool,
    /// With 0, the start is clean.
    pub(crate) expiry: u32,
    pub(crate) keep_alive: u16,
    pub(crate) properties: Vec<u8>,
    /// A retained will with QoS 1: its topic, which is also its payload, and its delay.
    pub(crate) will: Option<(&'a str, u32)>,
    pub(crate) credentials: Option<(&'a str, &'a str)>,
    /// A password without a user.
    pub(crate) token: Option<&'a str>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Publish {
    pub(crate) flags: u8,
    pub(crate) id: u16,
    pub(crate) topic: String,
    pub(crate) properties: Vec<u8>,
    pub(crate) payload: String,
}

impl Publish {
    pub(crate) fn has(&self, property: &[u8]) -> bool {
        self.properties.windows(property.len()).any(|it| it == property)
    }
}

pub(crate) struct Client {
    pub(crate) socket: TcpStream,
    is_v3: bool,
    pub(crate) is_resumed: bool,
    /// The packets that came while another kind was expected.
    skipped: VecDeque<(u8, Vec<u8>)>,
}

impl Client {
    pub(crate) fn open(url: &str, id: &str) -> Self {
        Self::with(url, &Connect { id, ..Connect::default() })
    }

    pub(crate) fn persistent(url: &str, id: &str) -> Self {
        Self::with(url, &Connect { id, expiry: 3600, ..Connect::default() })
    }

    #[track_caller]
    pub(crate) fn with(url: &str, connect: &Connect<'_>) -> Self {
        Self::try_with(url, connect).expect("a connection")
    }

    /// A refusal is an error whose text is its code.
    pub(crate) fn try_with(url: &str, connect: &Connect<'_>) -> io::Result<Self> {
        let socket = TcpStream::connect(&url[7..])?;
        socket.set_nodelay(true).and_then(|()| socket.set_read_timeout(Some(Duration::from_secs(40))))?;
        let mut client = Self { socket, is_v3: connect.is_v3, is_resumed: false, skipped: VecDeque::new() };
        let flags = u8::from(connect.expiry == 0) << 1
            | connect.will.map_or(0, |_| 0x2c)
            | connect.credentials.map_or(0, |_| 0xc0)
            | connect.token.map_or(0, |_| 0x40);
        let mut body = [
            string("MQTT"),
            vec![u8::from(connect.is_bridge) << 7 | if connect.is_v3 { 4 } else { 5 }, flags],
            connect.keep_alive.to_be_bytes().into(),
        ]
        .concat();
        body.extend(
            [
                client.properties(&[number(17, connect.expiry), connect.properties.clone()].concat()),
                string(connect.id),
            ]
            .concat(),
        );
        body.extend(connect.will.iter().flat_map(|(topic, delay)| {
            [client.properties(&number(24, *delay)), string(topic), string(topic)].concat()
        }));
        body.extend(
            connect.credentials.iter().flat_map(|(user, password)| [string(user), string(password)].concat()),
        );
        body.extend(connect.token.into_iter().flat_map(string));
        client.send(0x10, &body)?;
        match client.expect(0x20)?.1[..] {
            [is_resumed, 0, ..] => Ok(Self { is_resumed: is_resumed == 1, ..client }),
            ref refusal => Err(io::Error::other(format!("{:#04x}", refusal[1]))),
        }
    }

    fn properties(&self, bytes: &[u8]) -> Vec<u8> {
        if self.is_v3 { Vec::new() } else { sized(bytes) }
    }

    pub(crate) fn send(&mut self, first: u8, body: &[u8]) -> io::Result<()> {
        self.socket.write_all(&[vec![first], sized(body)].concat())
    }

    pub(crate) fn ack(&mut self, first: u8, id: u16) -> io::Result<()> {
        self.send(first, &id.to_be_bytes())
    }

    pub(crate) fn next(&mut self) -> io::Result<(u8, Vec<u8>)> {
        self.skipped.pop_front().map_or_else(|| self.read(), Ok)
    }

    fn read(&mut self) -> io::Result<(u8, Vec<u8>)> {
        let mut first = [0];
        self.socket.read_exact(&mut first)?;
        Ok((first[0], read_sized(&mut self.socket)?))
    }

    /// The next packet of a type.
    pub(crate) fn expect(&mut self, first: u8) -> io::Result<(u8, Vec<u8>)> {
        loop {
            if let Some(packet) = self
                .skipped
                .iter()
                .position(|it| it.0 >> 4 == first >> 4)
                .and_then(|at| self.skipped.remove(at))
            {
                return Ok(packet);
            }
            let packet = self.read()?;
            self.skipped.push_back(packet);
        }
    }

    /// The reason code of the next acknowledgement of a type.
    pub(crate) fn code_of(&mut self, first: u8) -> io::Result<u8> {
        Ok(self.expect(first)?.1.get(2).copied().unwrap_or(0))
    }

    /// The reason code with which the broker ends the connection.
    pub(crate) fn ending(mut self) -> u8 {
        self.expect(DISCONNECT).expect("DISCONNECT").1[0]
    }

    /// Returns once the broker has closed the connection.
    pub(crate) fn disconnect(mut self) {
        self.send(DISCONNECT, &[]).expect("DISCONNECT");
        while self.read().is_ok() {}
    }

    pub(crate) fn start_publish(
        &mut self,
        (flags, id): (u8, u16),
        topic: &str,
        properties: &[u8],
        payload: &str,
    ) -> io::Result<()> {
        let packet = self.publish_packet((flags, id), topic, properties, payload);
        self.socket.write_all(&packet)
    }

    /// For a test that sends several packets in one write.
    pub(crate) fn publish_packet(
        &self,
        (flags, id): (u8, u16),
        topic: &str,
        properties: &[u8],
        payload: &str,
    ) -> Vec<u8> {
        let id = if flags & 6 == 0 { Vec::new() } else { id.to_be_bytes().into() };
        let body = [string(topic), id, self.properties(properties), payload.into()].concat();
        [vec![0x30 | flags], sized(&body)].concat()
    }

    /// Completes the exchange, and returns its reason code.
    pub(crate) fn publish_with(
        &mut self,
        flags: u8,
        topic: &str,
        properties: &[u8],
        payload: &str,
    ) -> io::Result<u8> {
        self.start_publish((flags, 1), topic, properties, payload)?;
        match flags & 6 {
            0 => Ok(0),
            QOS_1 => self.code_of(PUBACK),
            _ => self
                .code_of(PUBREC)
                .and_then(|code| self.ack(PUBREL, 1).and_then(|()| self.code_of(PUBCOMP)).map(|_| code)),
        }
    }

    #[track_caller]
    pub(crate) fn publish(&mut self, flags: u8, topic: &str, payload: &str) {
        assert_eq!(self.publish_with(flags, topic, &[], payload).expect("a response"), 0);
    }

    /// Returns the granted QoS, or the reason code.
    pub(crate) fn subscribe(&mut self, filter: &str, options: u8) -> u8 {
        self.send(0x82, &[vec![0, 1], self.properties(&[]), string(filter), vec![options]].concat())
            .expect("SUBSCRIBE");
        self.expect(0x90).expect("SUBACK").1.pop().expect("a code")
    }

    pub(crate) fn unsubscribe(&mut self, filter: &str) {
        self.send(0xa2, &[vec![0, 1], self.properties(&[]), string(filter)].concat())
            .and_then(|()| self.expect(0xb0))
            .expect("UNSUBACK");
    }

    pub(crate) fn decode(&self, (first, body): (u8, Vec<u8>)) -> Publish {
        let (topic, rest) = body[2..].split_at(u16::from_be_bytes([body[0], body[1]]).into());
        let (id, mut rest) =
            if first & 6 == 0 { (0, rest) } else { (u16::from_be_bytes([rest[0], rest[1]]), &rest[2..]) };
        let properties = if self.is_v3 { Vec::new() } else { read_sized(&mut rest).expect("properties") };
        let [topic, payload] = [topic, rest].map(|it| String::from_utf8_lossy(it).into_owned());
        Publish { flags: first & 15, id, topic, properties, payload }
    }

    /// Whether a message came while another packet was expected.
    pub(crate) fn has_message(&self) -> bool {
        self.skipped.iter().any(|it| it.0 >> 4 == 3)
    }

    /// The next message, which is not acknowledged.
    #[track_caller]
    pub(crate) fn peek(&mut self) -> Publish {
        let packet = self.expect(0x30).expect("a message");
        self.decode(packet)
    }

    #[track_caller]
    pub(crate) fn take(&mut self) -> Publish {
        let message = self.peek();
        let id = message.id;
        let completed = match message.flags & 6 {
            0 => Ok(()),
            QOS_1 => self.ack(PUBACK, id),
            _ => self.ack(PUBREC, id).and_then(|()| self.expect(PUBREL)).and_then(|_| self.ack(PUBCOMP, id)),
        };
        completed.map(|()| message).expect("an exchange")
    }

    /// Takes `count` messages, `work` for each, and checks that each topic has at least half of an equal share.
    #[track_caller]
    pub(crate) fn assert_takes_turns(&mut self, topics: &[&str], count: usize, work: Duration) {
        let take = |_| {
            let message = self.peek();
            std::thread::sleep(work);
            self.ack(PUBACK, message.id).map(|()| message.topic).expect("PUBACK")
        };
        let taken = Vec::from_iter((0..count).map(take));
        let share = |topic: &&str| taken.iter().filter(|it| it == topic).count();
        assert!(topics.iter().all(|it| share(it) >= count / topics.len() / 2), "{taken:?}");
    }

    /// The next payloads, separated by spaces.
    #[track_caller]
    pub(crate) fn payloads(&mut self, count: usize) -> String {
        Vec::from_iter((0..count).map(|_| self.take().payload)).join(" ")
    }
}
