//! A TCP relay that behaves like a long, narrow link: all its connections share one rate in each direction.

use std::{
    io::{Read, Write},
    net::{Shutdown, TcpListener, TcpStream},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
        mpsc,
    },
    thread,
    time::{Duration, Instant},
};

/// The connections take turns in pieces of this size.
const PIECE_BYTES: usize = 8 << 10;

struct Direction {
    bytes_per_second: u32,
    delay: Duration,
    /// When the pieces that have a turn will have been sent.
    free_at: Mutex<Instant>,
}

impl Direction {
    /// Waits until a piece has been sent, and returns when it arrives.
    fn send(&self, bytes: usize) -> Instant {
        let mut free_at = self.free_at.lock().expect("no panic");
        let sent = (*free_at).max(Instant::now()) + Duration::from_secs(bytes as u64) / self.bytes_per_second;
        *free_at = sent;
        drop(free_at);

        thread::sleep(sent.saturating_duration_since(Instant::now()));
        sent + self.delay
    }
}

/// Stops accepting connections when it is dropped. Open ones last as long as both their ends.
pub(crate) struct SlowLink {
    address: String,
    is_closed: Arc<AtomicBool>,
}

impl SlowLink {
    /// Forwards connections from `address` to `server`. `delay` applies to each direction.
    pub(crate) fn open(address: &str, server: &str, bytes_per_second: u32, delay: Duration) -> Self {
        let listener = TcpListener::bind(address).expect("the link's port");
        let direction =
            || Arc::new(Direction { bytes_per_second, delay, free_at: Mutex::new(Instant::now()) });
        let up = direction();
        let down = direction();
        let link = Self { address: address.to_owned(), is_closed: Arc::default() };

        let is_closed = Arc::clone(&link.is_closed);
        let server = server.to_owned();
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                if is_closed.load(Ordering::Relaxed) {
                    return;
                }
                if let Ok(server) = TcpStream::connect(&server) {
                    carry(&client, &server, Arc::clone(&up));
                    carry(&server, &client, Arc::clone(&down));
                }
            }
        });
        link
    }
}

impl Drop for SlowLink {
    fn drop(&mut self) {
        self.is_closed.store(true, Ordering::Relaxed);
        drop(TcpStream::connect(&self.address));
    }
}

fn carry(from: &TcpStream, to: &TcpStream, direction: Arc<Direction>) {
    let mut from = from.try_clone().expect("a descriptor");
    let mut to = to.try_clone().expect("a descriptor");
    drop(to.set_nodelay(true));

    let (sender, under_way) = mpsc::channel();
    thread::spawn(move || {
        let mut buffer = [0; PIECE_BYTES];
        while let Ok(bytes @ 1..) = from.read(&mut buffer) {
            if sender.send((direction.send(bytes), buffer[..bytes].to_vec())).is_err() {
                return;
            }
        }
    });
    thread::spawn(move || {
        for (arrival, piece) in under_way {
            thread::sleep(arrival.saturating_duration_since(Instant::now()));
            if to.write_all(&piece).is_err() {
                break;
            }
        }
        drop(to.shutdown(Shutdown::Both));
    });
}
