//! Ports that stay reserved for one test, also while its broker is down.
//!
//! The ports are below the kernel's ephemeral range. Test processes run concurrently, so each claims its own blocks of
//! ports. A process claims a block by binding a UDP socket to the block's first port.

use std::{
    net::{Ipv4Addr, TcpStream, UdpSocket},
    ops::Range,
    sync::Mutex,
};

const PORTS: Range<u16> = 20_000..32_000;
const BLOCK: u16 = 200;

/// The port blocks claimed by this process, and the unused ports of the latest one.
struct Blocks {
    locks: Vec<UdpSocket>,
    left: Range<u16>,
}

/// Reserves `count` consecutive ports.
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
        // Check that no other program listens on these ports, by trying to connect. Binding would be unreliable: if
        // another thread forked meanwhile, the child could inherit the listener and hold the port until `exec`.
        if ports.clone().all(|port| TcpStream::connect((Ipv4Addr::LOCALHOST, port)).is_err()) {
            return ports;
        }
    }
}

/// Reserves `count` ports and returns them as `host:port`.
pub(crate) fn free_addresses(count: u16) -> Vec<String> {
    reserve(count).map(|port| format!("127.0.0.1:{port}")).collect()
}
