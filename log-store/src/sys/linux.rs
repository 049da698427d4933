//! The Linux implementation. `portable.rs` has the same functions, and says where its behaviour differs.

use std::{
    fs::{self, File, OpenOptions},
    io::{self, IoSliceMut},
    num::NonZeroU64,
    ops::Range,
    os::{
        fd::{AsRawFd, BorrowedFd},
        unix::fs::{MetadataExt, OpenOptionsExt},
    },
    path::Path,
};

use memmap2::MmapMut;
use rustix::{
    fs::{AtFlags, FallocateFlags, Mode, OFlags, StatxFlags},
    io::{Errno, ReadWriteFlags, retry_on_intr},
    process::Rlimit,
};

use super::DiskBytes;
use crate::disk::Advice;

/// Whether the portable fallbacks are in use.
pub const IS_PORTABLE: bool = false;

/// Whether file names that differ only in case may name the same file.
pub const MAY_IGNORE_CASE: bool = false;

/// Opens a file; with `direct`, bypasses the page cache if the file system allows it.
pub(crate) fn open(mut options: OpenOptions, path: &Path, direct: bool) -> io::Result<File> {
    // Nobody uses the access time, and updating it would add work for the file system's journal.
    let mut flags = OFlags::NOATIME;
    flags.set(OFlags::DIRECT, direct);

    loop {
        let opened = options.custom_flags(flags.bits().cast_signed()).open(path);
        match opened.as_ref().err().and_then(Errno::from_io_error) {
            // tmpfs and some network file systems reject O_DIRECT
            Some(Errno::INVAL) if flags.contains(OFlags::DIRECT) => flags.remove(OFlags::DIRECT),
            // only the file's owner may use O_NOATIME
            Some(Errno::PERM) if flags.contains(OFlags::NOATIME) => flags.remove(OFlags::NOATIME),
            _ => return opened,
        }
    }
}

/// Makes a file's data and length durable.
pub(crate) fn sync_data(file: &File) -> io::Result<()> {
    Ok(retry_on_intr(|| rustix::fs::fdatasync(file))?)
}

/// A file's length. This does not ask for its times: once they have been read, the next write must update the inode.
pub(crate) fn file_len(file: &File) -> io::Result<u64> {
    match rustix::fs::statx(file, "", AtFlags::EMPTY_PATH, StatxFlags::SIZE) {
        Ok(status) => Ok(status.stx_size),
        // An old kernel or seccomp profile.
        Err(Errno::NOSYS | Errno::PERM) => Ok(file.metadata()?.len()),
        Err(error) => Err(error.into()),
    }
}

/// Makes everything on the file system of `dir` durable.
pub(crate) fn sync_file_system(dir: &Path) -> io::Result<()> {
    Ok(rustix::fs::syncfs(File::open(dir)?)?)
}

/// Starts writing the dirty pages of a non-empty `range`; with `waits`, waits until they are written. Makes nothing durable.
pub(crate) fn write_back(file: &File, range: &Range<u64>, waits: bool) -> io::Result<()> {
    let offset = libc::off64_t::try_from(range.start).map_err(io::Error::other)?;
    let len = libc::off64_t::try_from(range.end - range.start).map_err(io::Error::other)?;
    let mut flags = libc::SYNC_FILE_RANGE_WRITE;
    if waits {
        flags |= libc::SYNC_FILE_RANGE_WAIT_BEFORE | libc::SYNC_FILE_RANGE_WAIT_AFTER;
    }

    // SAFETY: the call takes no pointers, and the descriptor is open for as long as `file` is borrowed.
    if unsafe { libc::sync_file_range(file.as_raw_fd(), offset, len, flags) } == 0 {
        return Ok(());
    }

    let error = io::Error::last_os_error();
    match error.raw_os_error() {
        // `sync_file_range` is not supported here; the next sync writes the pages.
        Some(libc::ENOSYS | libc::ESPIPE) => Ok(()),
        _ => Err(error),
    }
}

/// Allocates disk space for the first `len` bytes, extending the file. Returns `false` if that is not supported.
pub(crate) fn allocate(file: &File, len: u64) -> io::Result<bool> {
    match retry_on_intr(|| rustix::fs::fallocate(file, FallocateFlags::empty(), 0, len)) {
        Ok(()) => Ok(true),
        Err(Errno::OPNOTSUPP | Errno::NOSYS) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Allocates disk space for `range` without changing the file's length, if that is supported.
pub(crate) fn reserve(file: &File, range: Range<u64>) -> io::Result<()> {
    match rustix::fs::fallocate(file, FallocateFlags::KEEP_SIZE, range.start, range.end - range.start) {
        Ok(()) | Err(Errno::OPNOTSUPP | Errno::NOSYS) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Whether [`is_open_elsewhere`] can be trusted on the file's file system. On overlayfs it misses memory maps, and NFS
/// gives a removed file a new name while it is open.
pub(crate) fn has_exact_leases(file: &File) -> bool {
    const EXT4: i128 = 0xEF53;
    const XFS: i128 = 0x5846_5342;

    rustix::fs::fstatfs(file).is_ok_and(|stat| matches!(i128::from(stat.f_type), EXT4 | XFS))
}

/// A number that changes when the file system of `dir` is mounted anew, but not in a new container or bind mount. ext4
/// and XFS create a directory in sysfs when they first mount a device, and its inode number is not used again.
pub(crate) fn mount_id(dir: &Path) -> Option<u64> {
    let device = fs::metadata(dir).ok()?.dev();
    let major = rustix::fs::major(device);
    let minor = rustix::fs::minor(device);
    let link = fs::read_link(format!("/sys/dev/block/{major}:{minor}")).ok()?;
    let name = link.file_name()?;

    let mounted =
        ["/sys/fs/ext4", "/sys/fs/xfs"].iter().find_map(|kind| fs::metadata(Path::new(kind).join(name)).ok());
    Some(mounted?.ino())
}

/// Whether any process has opened or mapped the file other than through `file`. The kernel grants a write lease only
/// if none has.
pub(crate) fn is_open_elsewhere(file: &File) -> io::Result<bool> {
    const F_SETSIG: libc::c_int = 10;

    let control = |command: libc::c_int, argument: libc::c_int| {
        // SAFETY: these commands take no pointers, and the descriptor is open for as long as `file` is borrowed.
        let status = unsafe { libc::fcntl(file.as_raw_fd(), command, argument) };
        if status < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
    };

    // Opening a leased file, here through /proc, signals the holder. SIGIO would end the process; SIGURG is ignored.
    control(F_SETSIG, libc::SIGURG)?;

    match control(libc::F_SETLEASE, libc::F_WRLCK) {
        Ok(()) => control(libc::F_SETLEASE, libc::F_UNLCK).map(|()| false),
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(true),
        Err(error) => Err(error),
    }
}

/// Fills `buffer` from the page cache. Returns `false` if that needs a disk read, or if the file is too short.
pub(crate) fn read_resident_at(file: &File, buffer: &mut [u8], position: u64) -> io::Result<bool> {
    let wanted = buffer.len();
    let read = retry_on_intr(|| {
        rustix::io::preadv2(file, &mut [IoSliceMut::new(buffer)], position, ReadWriteFlags::NOWAIT)
    });

    match read {
        Ok(read) => Ok(read == wanted),
        // Either the data is not in the page cache, or non-blocking reads are unsupported. Report the data as not
        // cached in both cases.
        Err(Errno::AGAIN | Errno::OPNOTSUPP | Errno::NOSYS) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Tells the kernel how `range` will be read.
pub(crate) fn advise(file: &File, range: Range<u64>, advice: Advice) -> io::Result<()> {
    let Some(len) = NonZeroU64::new(range.end.saturating_sub(range.start)) else { return Ok(()) };
    let advice = match advice {
        Advice::WillNeed => rustix::fs::Advice::WillNeed,
        Advice::DontNeed => rustix::fs::Advice::DontNeed,
        Advice::Normal => rustix::fs::Advice::Normal,
        Advice::Random => rustix::fs::Advice::Random,
    };
    Ok(rustix::fs::fadvise(file, range.start, Some(len), advice)?)
}

/// Sends up to `len` bytes of a file to a socket, and advances `position` by the number sent. Returns 0 at the end of the file.
///
/// # Errors
/// `EAGAIN` if the socket is full; any other error of reading or sending.
pub fn send_file(
    socket: BorrowedFd<'_>,
    file: BorrowedFd<'_>,
    position: &mut u64,
    len: usize,
) -> Result<usize, Errno> {
    rustix::fs::sendfile(socket, file, Some(position), len)
}

/// Lets a socket become readable only once it has received this many bytes, or can receive no more (`SO_RCVLOWAT`).
///
/// # Errors
/// The system rejects the option.
pub fn set_receive_low_water(socket: BorrowedFd<'_>, bytes: usize) -> io::Result<()> {
    let value = libc::c_int::try_from(bytes).map_err(io::Error::other)?;
    let len = size_of_val(&value) as libc::socklen_t;

    // SAFETY: the pointer and the length are those of `value`, and the descriptor is open while it is borrowed.
    let status = unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            libc::SOL_SOCKET,
            libc::SO_RCVLOWAT,
            (&raw const value).cast(),
            len,
        )
    };
    if status == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Appends `from`, which may be memory-mapped, to `to`. If the mapped file was truncated, a plain copy would raise
/// SIGBUS. This function returns an error instead.
///
/// # Errors
/// A byte cannot be read.
pub fn copy_mapped(from: &[u8], to: &mut Vec<u8>) -> io::Result<()> {
    to.reserve(from.len());
    let destination =
        libc::iovec { iov_base: to.spare_capacity_mut().as_mut_ptr().cast(), iov_len: from.len() };
    let bytes = libc::iovec { iov_base: from.as_ptr().cast_mut().cast(), iov_len: from.len() };

    // SAFETY: the kernel reads `from`, which is borrowed, and writes as many bytes into the spare capacity of `to`,
    // which is exclusively borrowed.
    let copied = unsafe { libc::process_vm_readv(libc::getpid(), &destination, 1, &bytes, 1, 0) };

    match usize::try_from(copied) {
        Ok(copied) if copied == from.len() => {
            // SAFETY: the kernel has written this many bytes past the old length.
            unsafe { to.set_len(to.len() + copied) };
            Ok(())
        }
        Ok(_) => Err(Errno::FAULT.into()),
        Err(_) => match io::Error::last_os_error() {
            // Some sandboxes block `process_vm_readv`; fall back to a plain copy.
            error if matches!(error.raw_os_error(), Some(libc::EPERM | libc::ENOSYS)) => {
                to.extend_from_slice(from);
                Ok(())
            }
            error => Err(error),
        },
    }
}

/// Asks for transparent huge pages. A failure only costs speed.
pub(super) fn use_huge_pages(pages: &MmapMut) {
    _ = pages.advise(memmap2::Advice::HugePage);
}

/// mimalloc avoids huge pages by disabling them for the whole process. This allows them again where they are asked for,
/// as for the buffers of direct I/O. It has no effect before Linux 6.18.
pub fn allow_advised_huge_pages() {
    const EXCEPT_ADVISED: libc::c_ulong = 2;
    // SAFETY: the call takes no pointers.
    unsafe { libc::prctl(libc::PR_SET_THP_DISABLE, 1_usize, EXCEPT_ADVISED, 0_usize, 0_usize) };
}

/// Makes the C library's allocator retain some free memory. Otherwise glibc returns each request's buffers to the OS, and the next
/// request faults them in again.
pub fn keep_free_memory() {
    #[cfg(target_env = "gnu")]
    // SAFETY: `mallopt` takes no pointers and is thread-safe, because it locks the heap.
    unsafe {
        libc::mallopt(libc::M_MMAP_THRESHOLD, 4 << 20);
        libc::mallopt(libc::M_TRIM_THRESHOLD, 16 << 20);
    }
}

/// Gives the free pages of the C library's heap back to the system. By itself glibc returns only those at the heap's end.
pub fn return_free_memory() {
    #[cfg(target_env = "gnu")]
    // SAFETY: the call takes no pointers and is thread-safe.
    unsafe {
        libc::malloc_trim(0);
    }
}

/// Sets the niceness of the calling thread only. A failure only costs latency.
pub fn lower_thread_priority(nice: i32) {
    _ = rustix::process::setpriority_process(Some(rustix::thread::gettid()), nice);
}

/// The soft `RLIMIT_NOFILE` to ask for, given the present limits. `None` is unlimited.
pub fn descriptor_ceiling(limit: Rlimit) -> Option<u64> {
    limit.maximum
}

/// The limit on memory maps per process, if known.
pub fn max_map_count() -> Option<u64> {
    fs::read_to_string("/proc/sys/vm/max_map_count").ok()?.trim().parse().ok()
}

/// Bytes that this process has read from and written to disks, if known.
pub fn disk_bytes() -> Option<DiskBytes> {
    let text = fs::read_to_string("/proc/self/io").ok()?;
    let value = |name: &str| text.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok());
    Some(DiskBytes { read: value("read_bytes:")?, written: value("write_bytes:")? })
}

/// Whether the host has an IPv6 address.
pub fn has_ipv6() -> bool {
    fs::read("/proc/net/if_inet6").is_ok_and(|addresses| !addresses.is_empty())
}

/// Copies the line of `/proc/self/maps` that covers `address` into `line`, and returns the line's length. Safe to call
/// in a signal handler.
pub(super) fn mapping_of(address: usize, line: &mut [u8; 512]) -> usize {
    let Ok(maps) = rustix::fs::open(c"/proc/self/maps", OFlags::RDONLY, Mode::empty()) else { return 0 };

    let mut piece = [0_u8; 1024];
    let mut len = 0;
    loop {
        let read = match retry_on_intr(|| rustix::io::read(&maps, &mut piece)) {
            Ok(0) | Err(_) => return 0,
            Ok(read) => read,
        };

        for byte in &piece[..read] {
            if *byte == b'\n' {
                if covers(&line[..len], address) {
                    return len;
                }
                len = 0;
            } else if len < line.len() {
                line[len] = *byte;
                len += 1;
            }
        }
    }
}

/// Whether a line of `/proc/self/maps` (`start-end ...`, hexadecimal) covers an address.
fn covers(line: &[u8], address: usize) -> bool {
    let mut start = 0_usize;
    let mut end = 0_usize;

    let mut bound = &mut start;
    for byte in line {
        if *byte == b'-' {
            bound = &mut end;
        } else if let Some(digit) = char::from(*byte).to_digit(16) {
            *bound = bound.wrapping_mul(16).wrapping_add(digit as usize);
        } else {
            break;
        }
    }

    (start..end).contains(&address)
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;
    use crate::sys::map;

    #[test]
    fn copying_from_a_truncated_mapping_fails() {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(&[7; 10_000]).unwrap();
        let bytes = map(&file, 0..10_000).unwrap();
        let mut copy = vec![1];
        copy_mapped(&bytes, &mut copy).unwrap();
        assert_eq!((copy.len(), copy[0], copy[10_000]), (10_001, 1, 7));
        file.set_len(10).unwrap();
        let error = copy_mapped(&bytes[5_000..], &mut copy).unwrap_err();
        assert_eq!((error.raw_os_error(), copy.len()), (Some(libc::EFAULT), 10_001));
    }

    #[test]
    fn the_descriptor_limit_is_raised_to_the_hard_limit() {
        assert_eq!(
            descriptor_ceiling(Rlimit { current: Some(1_024), maximum: Some(1 << 20) }),
            Some(1 << 20)
        );
    }

    #[test]
    fn lines_of_maps_are_understood() {
        let line = b"7f00a000-7f00c000 r--s 00000000 fe:00 123 /data/t-0/0.log";
        assert!(covers(line, 0x7f00_a000) && covers(line, 0x7f00_bfff));
        assert!(!covers(line, 0x7f00_c000) && !covers(line, 0x7f00_9fff) && !covers(b"", 0));
        let here = 0_u8;
        let mut line = [0; 512];
        assert!(mapping_of(&raw const here as usize, &mut line) > 0);
    }
}
