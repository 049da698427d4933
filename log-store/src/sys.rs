//! System calls that need `unsafe` or differ between platforms. This is the only `unsafe` code of the project.
//!
//! This file has the code that Linux and macOS share. `sys/linux.rs` and `sys/portable.rs` each implement the rest,
//! with the same signatures. `sys/portable.rs` is used on macOS, and on Linux if the `portable` feature is enabled.
//! Both implementations follow the crate's durability rules.
//!
//! Memory maps are handed out as `Bytes` that keep the mapping alive, so a slice stays readable after the file is
//! unlinked. Truncating a mapped file is not safe, so soundness rests on one rule: **bytes handed out from a mapping
//! are never truncated**. Slices cover only committed data, and files are truncated only above their committed end,
//! or once nothing maps them (`disk::held`).

#![expect(unsafe_code, reason = "system calls; all unsafe code of the project is in this module")]

#[cfg_attr(all(target_os = "linux", not(feature = "portable")), path = "sys/linux.rs")]
#[cfg_attr(not(all(target_os = "linux", not(feature = "portable"))), path = "sys/portable.rs")]
mod platform;

use std::{
    alloc::{Layout, handle_alloc_error},
    ffi::CStr,
    fs::File,
    io,
    mem::MaybeUninit,
    ops::Range,
    ptr,
};

use bytes::Bytes;
use memmap2::{Advice, Mmap, MmapMut, MmapOptions};

pub use self::platform::*;

/// What a process has read from and written to disks.
#[derive(Clone, Copy, Debug)]
pub struct DiskBytes {
    pub read: u64,
    pub written: u64,
}

/// The machine's memory in bytes, if known.
pub fn physical_memory() -> Option<u64> {
    // SAFETY: the call takes no pointers.
    let positive = |name| u64::try_from(unsafe { libc::sysconf(name) }).ok().filter(|value| *value > 0);

    let pages = positive(libc::_SC_PHYS_PAGES)?;
    let page_bytes = positive(libc::_SC_PAGESIZE)?;
    pages.checked_mul(page_bytes)
}

/// The UUID that the kernel has drawn for this boot.
#[cfg(not(target_os = "macos"))]
pub(crate) fn boot_id() -> Option<String> {
    std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()
}

#[cfg(target_os = "macos")]
pub(crate) fn boot_id() -> Option<String> {
    let mut text = [0_u8; 64];
    let mut len = text.len();
    // SAFETY: the name ends with a NUL, and the call writes at most `len` bytes to `text`.
    let status = unsafe {
        libc::sysctlbyname(
            c"kern.bootsessionuuid".as_ptr(),
            text.as_mut_ptr().cast(),
            &mut len,
            ptr::null_mut(),
            0,
        )
    };
    if status != 0 {
        return None;
    }
    Some(CStr::from_bytes_until_nul(&text).ok()?.to_string_lossy().into_owned())
}

/// Makes the child process of `command` inherit `source` as descriptor `number`. On Linux, the child is also killed if
/// the thread that starts it dies.
pub fn supervise_child(command: &mut std::process::Command, source: std::os::fd::OwnedFd, number: i32) {
    use std::os::{fd::AsRawFd, unix::process::CommandExt};

    let prepare = move || {
        // SAFETY: these calls take no pointers. `dup2` does not clear FD_CLOEXEC if both descriptors are the same.
        let has_failed = unsafe {
            libc::dup2(source.as_raw_fd(), number) < 0 || libc::fcntl(number, libc::F_SETFD, 0) < 0
        };
        #[cfg(target_os = "linux")]
        // SAFETY: the call takes no pointers.
        let has_failed =
            has_failed || unsafe { libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL as libc::c_ulong) } < 0;
        if has_failed { Err(io::Error::last_os_error()) } else { Ok(()) }
    };

    // SAFETY: between fork and exec, `prepare` makes only async-signal-safe calls, and does not allocate.
    unsafe { command.pre_exec(prepare) };
}

/// Owns a memory map for `Bytes::from_owner`.
struct MappedRange(Mmap);

impl AsRef<[u8]> for MappedRange {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

/// Maps `range` of `file` for reading, even if the file does not reach that far yet: bytes that are written there later
/// become visible. A byte beyond the file's end must not be touched (SIGBUS).
pub(crate) fn map(file: &File, range: Range<u64>) -> io::Result<Bytes> {
    let len = usize::try_from(range.end.saturating_sub(range.start)).map_err(io::Error::other)?;
    if len == 0 {
        return Ok(Bytes::new());
    }

    let mut options = MmapOptions::new();
    options.offset(range.start).len(len);
    // SAFETY: the map is read-only, and so are all references into it. Bytes below the file's committed end are
    // immutable: they are written once, before any slice of them is taken, and never truncated or overwritten with
    // different content. Bytes above it may change or be missing; `Bytes` of them are never handed out or read (the
    // callers in `segment` slice by positions that `log` knows to be written and committed). Another process that
    // truncates our files is kept away by the lock on the data directory; if one does so anyway, the process is killed
    // by SIGBUS and no wrong byte is served.
    let map = unsafe { options.map(file)? };

    // Disable read-ahead, so that a page fault reads one page instead of megabytes.
    map.advise(Advice::Random)?;
    Ok(Bytes::from_owner(MappedRange(map)))
}

/// The usual size of a huge page.
pub(crate) const HUGE_PAGE: usize = 2 << 20;

/// The size of the largest page in the page cache: what one page of 8-byte page table entries maps.
pub(crate) fn largest_page_bytes() -> u64 {
    const ENTRY_BYTES: u64 = 8;

    // SAFETY: the call takes no pointers.
    let page_bytes = unsafe { libc::sysconf(libc::_SC_PAGESIZE) }.unsigned_abs();
    (page_bytes / ENTRY_BYTES * page_bytes).max(HUGE_PAGE as u64)
}

/// Allocates zeroed, page-aligned memory. Only the part that is used takes physical memory. A direct I/O write
/// processes its buffer page by page, so larger pages are cheaper. A large buffer therefore uses huge pages if the
/// system has them.
pub(crate) fn pages(bytes: usize) -> MmapMut {
    let Ok(pages) = MmapMut::map_anon(bytes) else {
        handle_alloc_error(Layout::array::<u8>(bytes).unwrap_or(Layout::new::<u8>()));
    };
    if bytes >= HUGE_PAGE {
        use_huge_pages(&pages);
    }
    pages
}

/// Whether the process has a limit on the size of its files.
pub fn limits_file_size() -> bool {
    rustix::process::getrlimit(rustix::process::Resource::Fsize).current.is_some()
}

/// The host's name, if it has one.
pub fn host_name() -> Option<String> {
    let mut name = [0_u8; 256];
    // SAFETY: the pointer and the length are those of `name`.
    if unsafe { libc::gethostname(name.as_mut_ptr().cast(), name.len()) } != 0 {
        return None;
    }

    let name = CStr::from_bytes_until_nul(&name).ok()?.to_str().ok()?.trim();
    (!name.is_empty()).then(|| name.to_owned())
}

/// Whether the process ignores a signal, as it does SIGHUP under `nohup`.
pub fn is_signal_ignored(signal: i32) -> bool {
    // SAFETY: an all-zero `sigaction` is valid.
    let mut action: libc::sigaction = unsafe { MaybeUninit::zeroed().assume_init() };
    // SAFETY: with a null new action, the call only writes the current one to `action`.
    let status = unsafe { libc::sigaction(signal, ptr::null(), &mut action) };
    status == 0 && action.sa_sigaction == libc::SIG_IGN
}

/// Installs a SIGBUS handler that prints the cause (on Linux, with the file name) to standard error and aborts, instead
/// of letting the process die silently. SIGBUS occurs when a mapped page is unreadable because another program
/// truncated the file or the disk failed.
pub fn install_sigbus_handler() {
    // SAFETY: an all-zero `sigaction` is a valid one: no flags, no mask, the default action.
    let mut action: libc::sigaction = unsafe { MaybeUninit::zeroed().assume_init() };
    action.sa_sigaction = on_sigbus as *const () as usize;
    action.sa_flags = libc::SA_SIGINFO | libc::SA_ONSTACK | libc::SA_RESETHAND;

    // SAFETY: the action is initialised, and its handler has the signature that SA_SIGINFO asks for. The handler
    // allocates nothing, takes no lock and makes only system calls, so it may run at any instruction; it does not
    // return.
    let failed = unsafe { libc::sigaction(libc::SIGBUS, &action, ptr::null_mut()) } != 0;
    if failed {
        tracing::warn!(error = %io::Error::last_os_error(), "failed to install the SIGBUS handler");
    }
}

extern "C" fn on_sigbus(_: libc::c_int, info: *mut libc::siginfo_t, _: *mut libc::c_void) {
    // SAFETY: with SA_SIGINFO the kernel passes a valid `siginfo_t`, which for SIGBUS carries an address.
    let address = unsafe { (*info).si_addr() } as usize;
    let mut line = [0; 512];
    let len = mapping_of(address, &mut line);

    write_stderr(b"SIGBUS: a byte of a mapped file cannot be read (the file was truncated by another process, or the disk is failing): ");
    write_stderr(if len == 0 { b"the file is unknown" } else { &line[..len] });
    write_stderr(b"\naborting; acknowledged records are on disk, except any in the unreadable range\n");
    std::process::abort();
}

fn write_stderr(text: &[u8]) {
    // SAFETY: the pointer and the length are those of a slice that lives through the call. An error is ignored: the process
    // is about to end, and there is no other place to report it.
    let _ = unsafe { libc::write(libc::STDERR_FILENO, text.as_ptr().cast(), text.len()) };
}

#[cfg(test)]
mod tests {
    use std::{
        io::Write,
        os::{
            fd::AsFd,
            unix::{fs::FileExt, net::UnixStream, process::ExitStatusExt},
        },
        process::Command,
    };

    use super::*;

    #[test]
    fn a_file_range_is_sent_up_to_the_end_of_the_file() {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(b"0123456789").unwrap();
        let (socket, peer) = UnixStream::pair().unwrap();
        let mut position = 2;
        let mut send = |len| send_file(socket.as_fd(), file.as_fd(), &mut position, len).unwrap();
        assert_eq!([send(3), send(100), send(100)], [3, 5, 0]);
        drop(socket);
        assert_eq!((position, io::read_to_string(peer).unwrap().as_str()), (10, "23456789"));
    }

    #[test]
    fn ignored_signals_are_detected() {
        // The Rust runtime ignores SIGPIPE.
        assert!(is_signal_ignored(libc::SIGPIPE) && !is_signal_ignored(libc::SIGKILL));
    }

    #[test]
    fn a_map_shows_what_is_written_later_and_outlives_the_name() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("00000000000000000000.log");
        let mut file = File::options().read(true).write(true).create_new(true).open(&path).unwrap();
        file.write_all(b"0123456789").unwrap();
        let bytes = map(&file, 0..1 << 20).unwrap();
        assert_eq!(&bytes[..10], b"0123456789");
        file.write_all_at(b"abc", 10).unwrap();
        let slice = bytes.slice(8..13);
        drop(bytes);
        std::fs::remove_file(&path).unwrap();
        drop(file);
        assert_eq!(&slice[..], b"89abc");
    }

    const VICTIM: &str = "ALLUVIUM_TEST_SIGBUS_FILE";

    /// A helper for the next test. The helper aborts its process, so that test runs it in a child process.
    #[test]
    fn a_process_that_touches_a_cut_byte() {
        let Some(path) = std::env::var_os(VICTIM) else { return };
        install_sigbus_handler();
        let file = File::options().read(true).write(true).open(path).unwrap();
        let bytes = map(&file, 0..1 << 16).unwrap();
        assert_eq!(bytes[40_000], 7);
        file.set_len(10).unwrap();
        std::hint::black_box(bytes[40_000]);
    }

    #[test]
    fn a_truncated_mapped_file_aborts_and_names_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("00000000000000000042.log");
        std::fs::write(&path, vec![7; 1 << 16]).unwrap();
        let output = Command::new(std::env::current_exe().unwrap())
            .args(["--exact", "--nocapture", "sys::tests::a_process_that_touches_a_cut_byte"])
            .env(VICTIM, &path)
            .output()
            .unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.signal(), Some(libc::SIGABRT), "{stderr}");
        let name = if IS_PORTABLE { "the file is unknown" } else { "00000000000000000042.log" };
        assert!(stderr.contains("SIGBUS") && stderr.contains(name), "{stderr}");
    }
}
