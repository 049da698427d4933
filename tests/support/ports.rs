//! Ports that stay reserved for one test, also while its broker is down.
//!
//! They lie below the range from which the kernel assigns ports to connections and to listeners on port 0. Test processes that run at
//! the same time share them in blocks: a block belongs to the process that has bound its first port by UDP.

use std::{
    net::{Ipv4Addr, TcpStream, UdpSocket},
    ops::Range,
    sync::Mutex,
};

const PORTS: Range<u16> = 20_000..32_000;
const BLOCK: u16 = 200;

/// The blocks of this process, and what is left of the last one.
struct Blocks {
    locks: Vec<UdpSocket>,
    left: Range<u16>,
}

/// Consecutive ports that no other test gets.
pub(crate) fn reserve(count: u16) -> Range<u16> {
    static BLOCKS: Mutex<Blocks> = Mutex::new(Blocks { locks: Vec::new(), left: 0..0 });
    let mut blocks = BLOCKS.lock().expect("the blocks");
    loop {
        if blocks.left.len() < count.into() {
            let lock = |first| Some((UdpSocket::bind((Ipv4Addr::LOCALHOST, first)).ok()?, first));
            let (lock, first) = PORTS.step_by(BLOCK.into()).find_map(lock).expect("a free block of ports");
            blocks.locks.push(lock);
            blocks.left = first..first + BLOCK;
        }
        let ports = blocks.left.start..blocks.left.start + count;
        blocks.left.start = ports.end;
        // Another program may listen there. A trial listener would not do: a child that another thread is spawning could inherit it
        // and hold the port until its `exec`.
        if ports.clone().all(|port| TcpStream::connect((Ipv4Addr::LOCALHOST, port)).is_err()) {
            return ports;
        }
    }
}

/// [`reserve`] as `host:port`.
pub(crate) fn free_addresses(count: u16) -> Vec<String> {
    reserve(count).map(|port| format!("127.0.0.1:{port}")).collect()
}
