//! A blocking AMQP client with one channel. `libraries` checks the wire format with real clients.

use std::{
    collections::VecDeque,
    io::{BufReader, Read, Write},
    net::TcpStream,
    time::Duration,
};

use alluvium_formats::amqp::{
    properties::Properties,
    table::{Table, Value},
    wire,
};
use bytes::{Buf, BufMut, Bytes};

/// The error is the reply code and text with which the server closed the channel or the connection, or 0 for an I/O error.
pub(crate) type Outcome<T> = Result<T, (u16, String)>;
pub(crate) type Id = (u16, u16);

pub(crate) enum Field<'a> {
    Bits(u8),
    Short(u16),
    Long(u32),
    Tag(u64),
    Text(&'a str),
    LongText(&'a str),
    Arguments(&'a Table),
}

use Field::*;

/// The flags of `queue.declare`.
pub(crate) const PASSIVE: u8 = 1;
pub(crate) const DURABLE: u8 = 2;
pub(crate) const EXCLUSIVE: u8 = 4;
pub(crate) const AUTO_DELETE: u8 = 8;

#[derive(Debug, Default)]
pub(crate) struct Incoming {
    pub(crate) id: Id,
    pub(crate) fields: Bytes,
    /// The delivery tag, or that of a confirm.
    pub(crate) tag: u64,
    /// The flag after the tag: redelivered or multiple.
    pub(crate) flag: bool,
    pub(crate) route: [String; 2],
    pub(crate) properties: Properties,
    pub(crate) body: String,
}

pub(crate) trait Stream: Read + Write + Send {}

impl<T: Read + Write + Send> Stream for T {}

pub(crate) struct Client {
    stream: BufReader<Box<dyn Stream>>,
    /// Deliveries, confirms, returns and notifications that came before an answer.
    early: VecDeque<Incoming>,
}

pub(crate) fn frame(kind: u8, channel: u16, payload: &[u8]) -> Vec<u8> {
    [&[kind][..], &channel.to_be_bytes(), &(payload.len() as u32).to_be_bytes(), payload, &[0xCE]].concat()
}

pub(crate) fn method(id: Id, fields: &[Field<'_>]) -> Vec<u8> {
    let mut out = Vec::new();
    for field in [Short(id.0), Short(id.1)].iter().chain(fields) {
        match field {
            Bits(bits) => out.put_u8(*bits),
            Short(number) => out.put_u16(*number),
            Long(number) => out.put_u32(*number),
            Tag(number) => out.put_u64(*number),
            Text(text) => wire::put_short_string(&mut out, text.as_bytes()),
            LongText(text) => wire::put_long_string(&mut out, text.as_bytes()),
            Arguments(table) => table.encode(&mut out),
        }
    }
    frame(1, (id.0 != 10).into(), &out)
}

pub(crate) fn header(body_bytes: u64, properties: &Properties) -> Vec<u8> {
    let mut out = [&[0, 60, 0, 0][..], &body_bytes.to_be_bytes()].concat();
    properties.encode(&mut out);
    frame(2, 1, &out)
}

fn lost(error: std::io::Error) -> (u16, String) {
    (0, error.to_string())
}

pub(crate) fn connect(url: &str) -> Outcome<TcpStream> {
    let stream = TcpStream::connect(url.rsplit('/').next().unwrap_or(url)).map_err(lost)?;
    stream.set_read_timeout(Some(Duration::from_secs(60))).and(stream.set_nodelay(true)).map_err(lost)?;
    Ok(stream)
}

impl Client {
    pub(crate) fn open(url: &str) -> Self {
        Self::open_as(url, "guest", "guest", "/").expect("a connection")
    }

    pub(crate) fn open_as(url: &str, user: &str, password: &str, vhost: &str) -> Outcome<Self> {
        Self::open_on(connect(url)?, ["PLAIN", &format!("\0{user}\0{password}")], vhost)
    }

    pub(crate) fn open_on(
        stream: impl Stream + 'static,
        [mechanism, response]: [&str; 2],
        vhost: &str,
    ) -> Outcome<Self> {
        let mut client = Self { stream: BufReader::new(Box::new(stream)), early: VecDeque::new() };
        client.write(b"AMQP\0\0\x09\x01")?;
        client.read()?;
        let capabilities = ["consumer_cancel_notify", "connection.blocked"].map(|it| (it, Value::Bool(true)));
        let own = [("capabilities", Value::Table(capabilities.into()))].into();
        client.call((10, 11), &[Arguments(&own), Text(mechanism), LongText(response), Text("en_US")])?;
        client.write(&method((10, 31), &[Short(2047), Long(128 << 10), Short(0)]))?;
        client.call((10, 40), &[Text(vhost), Text(""), Bits(0)])?;
        client.call((20, 10), &[Text("")]).map(|_| client)
    }

    pub(crate) fn write(&mut self, bytes: &[u8]) -> Outcome<()> {
        self.stream.get_mut().write_all(bytes).map_err(lost)
    }

    fn read_frame(&mut self) -> Outcome<Bytes> {
        let mut head = [0; 7];
        self.stream.read_exact(&mut head).map_err(lost)?;
        let mut payload = vec![0; (&head[3..]).get_u32() as usize + 1];
        self.stream.read_exact(&mut payload).map_err(lost)?;
        assert_eq!(payload.pop(), Some(0xCE));
        Ok(payload.into())
    }

    /// Reads a method with its content. Opens the channel again if the server closes it.
    fn read(&mut self) -> Outcome<Incoming> {
        let mut fields = self.read_frame()?;
        let id = (fields.get_u16(), fields.get_u16());
        let text = |fields: &mut Bytes| wire::text(fields).expect("a short string");
        if id == (10, 50) || id == (20, 40) {
            let closed = (fields.get_u16(), text(&mut fields));
            self.write(&method((id.0, id.1 + 1), &[]))?;
            return if id.0 == 20 { self.call((20, 10), &[Text("")]).and(Err(closed)) } else { Err(closed) };
        }
        let mut incoming = Incoming { id, ..Incoming::default() };
        match id {
            (60, 60) => drop(text(&mut fields)),
            (60, 50) => drop((fields.get_u16(), text(&mut fields))),
            _ => {}
        }
        if let (60, 60 | 71 | 80 | 120) = id {
            (incoming.tag, incoming.flag) = (fields.get_u64(), fields.get_u8() & 1 == 1);
        }
        if let (60, 50 | 60 | 71) = id {
            incoming.route = [(); 2].map(|()| text(&mut fields));
            let mut header = self.read_frame()?.slice(4..);
            let size = header.get_u64() as usize;
            incoming.properties = Properties::decode(&mut header).expect("properties");
            while incoming.body.len() < size {
                incoming.body += str::from_utf8(&self.read_frame()?).expect("text");
            }
        }
        Ok(Incoming { fields, ..incoming })
    }

    /// The next delivery, confirm, return or notification.
    pub(crate) fn next(&mut self) -> Outcome<Incoming> {
        self.early.pop_front().map_or_else(|| self.read(), Ok)
    }

    /// Waits for a delivery.
    pub(crate) fn receive(&mut self) -> Incoming {
        self.next().ok().filter(|it| it.id == (60, 60)).expect("a delivery")
    }

    pub(crate) fn call(&mut self, id: Id, fields: &[Field<'_>]) -> Outcome<Incoming> {
        self.write(&method(id, fields))?;
        loop {
            match self.read()? {
                early @ Incoming { id: (10, 60 | 61) | (60, 30 | 50 | 60 | 80 | 120), .. } => {
                    self.early.push_back(early)
                }
                answer => return Ok(answer),
            }
        }
    }

    /// Returns the queue's name, and its numbers of ready messages and of consumers.
    pub(crate) fn declare(
        &mut self,
        queue: &str,
        flags: u8,
        arguments: impl Into<Table>,
    ) -> Outcome<(String, u32, u32)> {
        let mut fields =
            self.call((50, 10), &[Short(0), Text(queue), Bits(flags), Arguments(&arguments.into())])?.fields;
        Ok((wire::text(&mut fields).expect("a name"), fields.get_u32(), fields.get_u32()))
    }

    #[track_caller]
    pub(crate) fn queue(&mut self, queue: &str, arguments: impl Into<Table>) {
        self.declare(queue, DURABLE, arguments).expect("a queue");
    }

    #[track_caller]
    pub(crate) fn count(&mut self, queue: &str) -> u32 {
        self.declare(queue, PASSIVE, []).expect("a queue").1
    }

    pub(crate) fn exchange(
        &mut self,
        name: &str,
        kind: &str,
        flags: u8,
        arguments: impl Into<Table>,
    ) -> Outcome<()> {
        self.call((40, 10), &[Short(0), Text(name), Text(kind), Bits(flags), Arguments(&arguments.into())])
            .map(drop)
    }

    pub(crate) fn bind(
        &mut self,
        queue: &str,
        exchange: &str,
        key: &str,
        arguments: impl Into<Table>,
    ) -> Outcome<()> {
        let arguments = arguments.into();
        self.call(
            (50, 20),
            &[Short(0), Text(queue), Text(exchange), Text(key), Bits(0), Arguments(&arguments)],
        )
        .map(drop)
    }

    /// Publishes a mandatory message.
    pub(crate) fn try_publish(
        &mut self,
        [exchange, key]: [&str; 2],
        properties: &Properties,
        body: &str,
    ) -> Outcome<()> {
        let mut bytes = method((60, 40), &[Short(0), Text(exchange), Text(key), Bits(1)]);
        bytes.extend(header(body.len() as u64, properties));
        for part in body.as_bytes().chunks(100_000) {
            bytes.extend(frame(3, 1, part));
        }
        self.write(&bytes)
    }

    /// Publishes each word of `bodies`.
    pub(crate) fn publish(&mut self, route: [&str; 2], bodies: &str) {
        for body in bodies.split(' ') {
            self.try_publish(route, &Properties::default(), body).expect("publishing");
        }
    }

    pub(crate) fn select_confirms(&mut self) -> Outcome<()> {
        self.call((85, 10), &[Bits(0)]).map(drop)
    }

    /// Waits for the confirms up to this tag, and returns for each message whether it was stored.
    pub(crate) fn confirms(&mut self, last: usize) -> Vec<bool> {
        let mut results = Vec::new();
        while results.len() < last {
            let confirm = self.next().expect("a confirm");
            results.resize(confirm.tag as usize, confirm.id == (60, 80));
        }
        results
    }

    pub(crate) fn prefetch(&mut self, count: u16, is_global: bool) -> Outcome<()> {
        self.call((60, 10), &[Long(0), Short(count), Bits(is_global.into())]).map(drop)
    }

    /// The consumer's tag is the name of the queue. The flags are 2 for no-ack and 4 for exclusive.
    pub(crate) fn consume(&mut self, queue: &str, flags: u8) -> Outcome<()> {
        self.call((60, 20), &[Short(0), Text(queue), Text(queue), Bits(flags), Arguments(&Table::default())])
            .map(drop)
    }

    pub(crate) fn try_get(&mut self, queue: &str, no_ack: bool) -> Outcome<Option<Incoming>> {
        Ok(Some(self.call((60, 70), &[Short(0), Text(queue), Bits(no_ack.into())])?)
            .filter(|it| it.id == (60, 71)))
    }

    #[track_caller]
    pub(crate) fn get(&mut self, queue: &str) -> Incoming {
        self.try_get(queue, false).expect("an answer").expect("a message")
    }

    /// Takes all messages of a queue, and joins their bodies with spaces.
    #[track_caller]
    pub(crate) fn drain(&mut self, queue: &str) -> String {
        Vec::from_iter(std::iter::from_fn(|| Some(self.try_get(queue, true).expect("an answer")?.body)))
            .join(" ")
    }

    pub(crate) fn ack(&mut self, tag: u64, is_multiple: bool) -> Outcome<()> {
        self.write(&method((60, 80), &[Tag(tag), Bits(is_multiple.into())]))
    }

    pub(crate) fn reject(&mut self, tag: u64, requeues: bool) {
        self.write(&method((60, 90), &[Tag(tag), Bits(requeues.into())])).expect("rejecting");
    }

    /// Waits until the server has handled the earlier methods.
    pub(crate) fn sync(&mut self) -> Outcome<()> {
        self.call((20, 20), &[Bits(1)]).map(drop)
    }

    pub(crate) fn close(mut self) -> Outcome<()> {
        self.call((10, 50), &[Short(200), Text(""), Short(0), Short(0)]).map(drop)
    }
}
