//! Finds a TCP socket on 127.0.0.1 by its own port and its peer's.

use rustix::net::{AddressFamily, SocketFlags, SocketType, netlink::SOCK_DIAG, socket_with};

/// The socket's inode, or `None` if it is closed.
pub(super) fn inode(ports: (u16, u16)) -> Option<u32> {
    // If sock_diag fails, fall back to `/proc/net/tcp`. Try that twice, because a read can miss a row while the kernel
    // updates the table.
    by_sock_diag(ports).or_else(|| by_table(ports)).or_else(|| by_table(ports)).filter(|inode| *inode != 0)
}

/// Looks up the inode with sock_diag(7), which not every kernel supports.
#[expect(clippy::host_endian_bytes, reason = "netlink uses the host's byte order")]
fn by_sock_diag((own, peer): (u16, u16)) -> Option<u32> {
    const BY_FAMILY: [u8; 2] = 20_u16.to_ne_bytes();
    const LOOPBACK: [u8; 16] = (0x7f00_0001_u128 << 96).to_be_bytes();
    // nlmsghdr: length, type, NLM_F_REQUEST, sequence and sender
    let header = [&72_u32.to_ne_bytes()[..], &BY_FAMILY, &1_u16.to_ne_bytes(), &[0; 8]].concat();
    // Build an `inet_diag_req_v2`: AF_INET and TCP, any state, source and destination ports and addresses, any
    // interface, no cookie.
    let ends = [&own.to_be_bytes()[..], &peer.to_be_bytes(), &LOOPBACK, &LOOPBACK].concat();
    let request = [&header[..], &[2, 6, 0, 0], &[0xff; 4], &ends, &[0; 4], &[0xff; 8]].concat();
    let kernel =
        socket_with(AddressFamily::NETLINK, SocketType::DGRAM, SocketFlags::CLOEXEC, Some(SOCK_DIAG)).ok()?;
    rustix::io::write(&kernel, &request).ok()?;
    // The response is an `nlmsghdr` followed by an `inet_diag_msg`, whose last field is the inode.
    let mut response = [0; 88];
    rustix::io::read(&kernel, &mut response).ok()?;
    if response[4..6] != BY_FAMILY {
        return None;
    }
    response.last_chunk().map(|inode| u32::from_ne_bytes(*inode))
}

/// Fallback that scans `/proc/net/tcp`. With thousands of sockets in TIME_WAIT, it is slow enough to delay proxied
/// connections.
fn by_table((own, peer): (u16, u16)) -> Option<u32> {
    let ends = format!("0100007F:{own:04X} 0100007F:{peer:04X}");
    let sockets = std::fs::read_to_string("/proc/net/tcp").expect("the table of sockets");
    sockets.lines().find(|row| row.contains(&ends))?.split_whitespace().nth(9)?.parse().ok()
}
