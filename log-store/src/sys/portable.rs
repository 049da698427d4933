//! The fallbacks for macOS, which the `portable` feature also selects on Linux. `linux.rs` documents each function; the comments
//! here say what differs. There is no conditional code, so tests on Linux run the same source as macOS does.

use std::{
    fs::{File, OpenOptions},
    io,
    net::{Ipv6Addr, UdpSocket},
    ops::Range,
    os::{fd::BorrowedFd, unix::fs::FileExt},
    path::Path,
};

use memmap2::{MmapMut, MmapOptions};
use rustix::{io::Errno, process::Rlimit};

use super::DiskBytes;
use crate::disk::Advice;

/// The portable fallbacks are in use.
pub const IS_PORTABLE: bool = true;

/// APFS is case-insensitive by default.
pub const MAY_IGNORE_CASE: bool = true;

/// macOS has no hard limit on descriptors by default, but may reject a soft limit above this.
const OPEN_MAX: u64 = 10_240;

/// Always uses the page cache. Durability comes from [`sync_data`], not from direct I/O.
pub(crate) fn open(options: OpenOptions, path: &Path, _direct: bool) -> io::Result<File> {
    options.open(path)
}

/// On macOS the standard library uses `F_FULLFSYNC`. A plain `fsync` would leave the data in the drive's cache.
pub(crate) fn sync_data(file: &File) -> io::Result<()> {
    file.sync_data()
}

pub(crate) fn file_len(file: &File) -> io::Result<u64> {
    Ok(file.metadata()?.len())
}

/// Unknown, so only a reboot counts as a loss of the page cache.
pub(crate) fn mount_id(_dir: &Path) -> Option<u64> {
    None
}

/// Not supported: `sync(2)` need not wait and reports no errors. Callers sync each file instead.
pub(crate) fn sync_file_system(_dir: &Path) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Does nothing: the next sync writes the pages.
pub(crate) fn write_back(_file: &File, _range: &Range<u64>, _waits: bool) -> io::Result<()> {
    Ok(())
}

/// Not supported: the caller writes zeros instead.
pub(crate) fn allocate(_file: &File, _len: u64) -> io::Result<bool> {
    Ok(false)
}

/// Reserves nothing.
pub(crate) fn reserve(_file: &File, _range: Range<u64>) -> io::Result<()> {
    Ok(())
}

/// There are no leases, so removed files are freed at once.
pub(crate) fn has_exact_leases(_file: &File) -> bool {
    false
}

/// Not supported.
pub(crate) fn is_open_elsewhere(_file: &File) -> io::Result<bool> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Uses `mincore` to check that the pages are in the page cache, then reads them. If a page is evicted after the check,
/// the read blocks.
pub(crate) fn read_resident_at(file: &File, buffer: &mut [u8], position: u64) -> io::Result<bool> {
    if !buffer.is_empty() && !is_resident(file, position, buffer.len()) {
        return Ok(false);
    }
    match file.read_exact_at(buffer, position) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(false),
        read => read.map(|()| true),
    }
}

fn is_resident(file: &File, position: u64, len: usize) -> bool {
    // SAFETY: the call takes no pointers.
    let Ok(page) = usize::try_from(unsafe { libc::sysconf(libc::_SC_PAGESIZE) }) else { return false };
    let lead = position % page as u64;
    let len = lead as usize + len;
    let Ok(map) = MmapOptions::new().offset(position - lead).len(len).map_raw_read_only(file) else {
        return false;
    };
    let mut pages = vec![0_u8; len.div_ceil(page)];
    // SAFETY: the map is page-aligned and `len` bytes long, and `pages` has one byte for each of its pages.
    let status = unsafe { libc::mincore(map.as_mut_ptr().cast(), len, pages.as_mut_ptr().cast()) };
    status == 0 && pages.iter().all(|page| page & 1 == 1)
}

/// Does nothing: the kernel's default read-ahead applies.
pub(crate) fn advise(_file: &File, _range: Range<u64>, _advice: Advice) -> io::Result<()> {
    Ok(())
}

/// Copies up to 64 KiB of a file to a socket, and advances `position` by the number of bytes sent.
///
/// # Errors
/// `EAGAIN` if the socket is full; any other error of reading or sending.
pub fn send_file(
    socket: BorrowedFd<'_>,
    file: BorrowedFd<'_>,
    position: &mut u64,
    len: usize,
) -> Result<usize, Errno> {
    let mut buffer = vec![0_u8; len.min(64 << 10)];
    let read = rustix::io::pread(file, &mut buffer[..], *position)?;
    if read == 0 {
        return Ok(0);
    }
    let sent = rustix::io::write(socket, &buffer[..read])?;
    *position += sent as u64;
    Ok(sent)
}

/// Leaves the socket readable from its first byte.
///
/// # Errors
/// Always.
pub fn set_receive_low_water(_socket: BorrowedFd<'_>, _bytes: usize) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Appends possibly memory-mapped bytes to `to`.
///
/// # Errors
/// This implementation never returns an error. If a mapped byte no longer exists in its file, reading it raises SIGBUS,
/// which aborts the process.
pub fn copy_mapped(from: &[u8], to: &mut Vec<u8>) -> io::Result<()> {
    to.extend_from_slice(from);
    Ok(())
}

pub(super) fn use_huge_pages(_pages: &MmapMut) {}

/// Does nothing: only Linux has transparent huge pages.
pub fn allow_advised_huge_pages() {}

/// Does nothing: the tuning is specific to glibc.
pub fn keep_free_memory() {}

/// Does nothing: the allocator decides when to return memory.
pub fn return_free_memory() {}

/// Does nothing: outside Linux, `setpriority` applies to the whole process.
pub fn lower_thread_priority(_nice: i32) {}

/// The highest soft limit on file descriptors to ask for. This is `OPEN_MAX`, or the current soft limit if that is
/// finite and higher. The result is capped at the hard limit.
pub fn descriptor_ceiling(limit: Rlimit) -> Option<u64> {
    Some(limit.current.unwrap_or(0).max(OPEN_MAX).min(limit.maximum.unwrap_or(u64::MAX)))
}

/// Not available on this platform.
pub fn max_map_count() -> Option<u64> {
    None
}

/// Not available on this platform.
pub fn disk_bytes() -> Option<DiskBytes> {
    None
}

/// Whether the IPv6 loopback address can be bound.
pub fn has_ipv6() -> bool {
    UdpSocket::bind((Ipv6Addr::LOCALHOST, 0)).is_ok()
}

/// Not supported: always returns 0.
pub(super) fn mapping_of(_address: usize, _line: &mut [u8; 512]) -> usize {
    0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_descriptor_limit_is_raised_to_open_max_and_a_higher_one_is_kept() {
        let ceiling = |current, maximum| descriptor_ceiling(Rlimit { current, maximum });
        assert_eq!(ceiling(Some(256), None), Some(OPEN_MAX));
        assert_eq!(ceiling(None, None), Some(OPEN_MAX));
        assert_eq!(ceiling(Some(256), Some(1_024)), Some(1_024));
        assert_eq!(ceiling(Some(50_000), None), Some(50_000));
    }
}
