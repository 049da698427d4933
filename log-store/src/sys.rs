//! Calls of the system that need C: maps of log files, aligned pages, the handler of SIGBUS, write-back. This is the only
//! `unsafe` code of the project.
//!
//! A map is handed out as [`Bytes`] that keep it alive: a slice stays readable even after the file's name was removed.
//! Unlinking a mapped file is safe on Linux; cutting it is not. Hence the rule that makes this module sound: **a byte that
//! was handed out of a map is never cut off its file**. Slices are taken of committed bytes only, and our files are only
//! ever cut above their committed end.

#![expect(unsafe_code, reason = "calls of the system; all unsafe code of the project is in this file")]

use std::{
    alloc::{Layout, handle_alloc_error},
    fs::File,
    io::{self, Read},
    mem::MaybeUninit,
    ops::Range,
    os::fd::AsRawFd,
    ptr,
};

use bytes::Bytes;
use memmap2::{Advice, Mmap, MmapMut, MmapOptions};
use rustix::{
    fs::{Mode, OFlags},
    io::retry_on_intr,
};

/// A map as an owner of bytes.
struct MappedRange(Mmap);

impl AsRef<[u8]> for MappedRange {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

/// Maps `range` of `file` for reading, even where the file does not reach that far yet: bytes that are written there later
/// become visible. A byte beyond the file's end must not be touched (SIGBUS).
pub(crate) fn map(file: &File, range: Range<u64>) -> io::Result<Bytes> {
    let len = usize::try_from(range.end.saturating_sub(range.start)).map_err(io::Error::other)?;
    if len == 0 {
        return Ok(Bytes::new());
    }
    let mut options = MmapOptions::new();
    options.offset(range.start).len(len);
    // SAFETY: the map is read-only, and so are all references into it. Bytes below the file's committed end are
    // immutable: they are written once, before any slice of them is taken, and never cut or written again with other
    // content. Bytes above it may change or be missing; `Bytes` of them are never handed out or read (the callers in
    // `segment` slice by positions that `log` knows to be written and committed). Another process that truncates our
    // files is kept away by the lock on the data directory; if one does so all the same, the process is killed by
    // SIGBUS and no wrong byte is served.
    let map = unsafe { options.map(file)? };
    // A fault reads the page that is needed, not a window of megabytes around it.
    map.advise(Advice::Random)?;
    Ok(Bytes::from_owner(MappedRange(map)))
}

/// Appends bytes that may be mapped to others. Where a byte is no longer in its file this fails; to read it would end the process.
///
/// # Errors
/// A byte cannot be read.
pub fn copy_mapped(from: &[u8], to: &mut Vec<u8>) -> io::Result<()> {
    to.reserve(from.len());
    let room = libc::iovec { iov_base: to.spare_capacity_mut().as_mut_ptr().cast(), iov_len: from.len() };
    let bytes = libc::iovec { iov_base: from.as_ptr().cast_mut().cast(), iov_len: from.len() };
    // SAFETY: the kernel reads `from`, which is borrowed, and writes as many bytes into reserved room that nobody else refers to.
    let copied = unsafe { libc::process_vm_readv(libc::getpid(), &room, 1, &bytes, 1, 0) };
    match usize::try_from(copied) {
        Ok(copied) if copied == from.len() => {
            // SAFETY: the kernel has written this many bytes behind the old length.
            unsafe { to.set_len(to.len() + copied) };
            Ok(())
        }
        Ok(_) => Err(rustix::io::Errno::FAULT.into()),
        Err(_) => match io::Error::last_os_error() {
            // some sandboxes refuse this call
            error if matches!(error.raw_os_error(), Some(libc::EPERM | libc::ENOSYS)) => {
                to.extend_from_slice(from);
                Ok(())
            }
            error => Err(error),
        },
    }
}

/// The usual size of a huge page.
pub(crate) const HUGE_PAGE: usize = 2 << 20;

/// Zeroed memory, aligned to pages. Only the part that is used takes physical memory. A large buffer uses huge pages, if
/// the system has them: a direct write handles its memory page by page, so fewer, larger pages are cheaper.
pub(crate) fn pages(bytes: usize) -> MmapMut {
    let Ok(pages) = MmapMut::map_anon(bytes) else {
        handle_alloc_error(Layout::array::<u8>(bytes).unwrap_or(Layout::new::<u8>()));
    };
    if bytes >= HUGE_PAGE {
        // without huge pages it is only slower
        let _ = pages.advise(Advice::HugePage);
    }
    pages
}

/// Has the system write the dirty pages of `range` to the disk; with `waits`, waits until they are written. Makes nothing
/// durable.
pub(crate) fn write_back(file: &File, range: &Range<u64>, waits: bool) -> io::Result<()> {
    let offset = libc::off64_t::try_from(range.start).map_err(io::Error::other)?;
    let len = libc::off64_t::try_from(range.end - range.start).map_err(io::Error::other)?;
    let waiting = libc::SYNC_FILE_RANGE_WAIT_BEFORE | libc::SYNC_FILE_RANGE_WAIT_AFTER;
    let flags = libc::SYNC_FILE_RANGE_WRITE | if waits { waiting } else { 0 };
    // SAFETY: the call takes numbers alone, and the descriptor is open for as long as `file` is borrowed.
    match unsafe { libc::sync_file_range(file.as_raw_fd(), offset, len, flags) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Has the heap keep some free memory. Else glibc returns the buffers of one request, and the next request faults them in again.
pub fn keep_free_memory() {
    #[cfg(target_env = "gnu")]
    // SAFETY: the calls take numbers alone, and lock the heap.
    unsafe {
        libc::mallopt(libc::M_MMAP_THRESHOLD, 4 << 20);
        libc::mallopt(libc::M_TRIM_THRESHOLD, 16 << 20);
    }
}

/// Gives the free pages of the heap back to the system. By itself glibc returns only those at the heap's end.
pub fn return_free_memory() {
    #[cfg(target_env = "gnu")]
    // SAFETY: the call takes a number alone, and any thread may make it at any time.
    unsafe {
        libc::malloc_trim(0);
    }
}

/// Unmaps the pages of this program's file that it has used so far; those that it uses again come back from the page cache. Most
/// of them were needed only for the start, or were mapped because they lie near such a page. The system is then free to drop them.
pub fn release_program_pages() {
    // The program's maps come first. Thousands of segments may follow, and the system walks the pages of each map that is read.
    let mut maps = Vec::new();
    if File::open("/proc/self/smaps").and_then(|file| file.take(16 << 10).read_to_end(&mut maps)).is_err() {
        return;
    }
    for range in unchanged_maps(&String::from_utf8_lossy(&maps), release_program_pages as *const () as usize)
    {
        // SAFETY: the range is a read-only map of the program's file, which stays mapped as long as the process lives, and none of
        // its pages differs from the file. The next access reads the same bytes. If the call fails, nothing changes.
        unsafe { libc::madvise(range.start as *mut libc::c_void, range.len(), libc::MADV_DONTNEED) };
    }
}

/// The read-only maps, in the text of `/proc/self/smaps`, of the file that is mapped at an address. Leaves out those in which the loader
/// or a debugger has changed a page.
fn unchanged_maps(smaps: &str, address: usize) -> Vec<Range<usize>> {
    // range, permissions, device and inode
    let (mut map, mut unchanged, mut wanted) = (None, Vec::new(), None);
    for line in smaps.lines() {
        match line.split_ascii_whitespace().take(5).collect::<Vec<_>>()[..] {
            [range, permissions, _, device, inode] if !range.ends_with(':') => {
                let bound = |text| usize::from_str_radix(text, 16).ok();
                let range = range.split_once('-').and_then(|(start, end)| Some(bound(start)?..bound(end)?));
                if inode != "0" && range.as_ref().is_some_and(|range| range.contains(&address)) {
                    wanted = Some((device, inode));
                }
                map = range.filter(|_| !permissions.contains('w')).map(|range| (range, (device, inode)));
            }
            ["Anonymous:", kib, _] if kib != "0" => map = None,
            ["Swap:", "0", _] => unchanged.extend(map.take()),
            _ => {}
        }
    }
    unchanged.into_iter().filter(|(_, file)| Some(*file) == wanted).map(|(range, _)| range).collect()
}

/// Installs a handler for SIGBUS, which the process gets when it touches a mapped byte that is no longer in its file,
/// because another program cut the file or the disk cannot read it. The handler prints the file's name to standard error
/// and ends the process. Without the handler the process ends silently.
pub fn name_file_on_sigbus() {
    // SAFETY: an all-zero `sigaction` is a valid one: no flags, no mask, the default action.
    let mut action: libc::sigaction = unsafe { MaybeUninit::zeroed().assume_init() };
    action.sa_sigaction = on_sigbus as *const () as usize;
    action.sa_flags = libc::SA_SIGINFO | libc::SA_ONSTACK | libc::SA_RESETHAND;
    // SAFETY: the action is initialised, and its handler has the signature that SA_SIGINFO asks for. The handler allocates
    // nothing, takes no lock and makes system calls alone, so it may run at any instruction; it does not return.
    let failed = unsafe { libc::sigaction(libc::SIGBUS, &action, ptr::null_mut()) } != 0;
    if failed {
        tracing::warn!(error = %io::Error::last_os_error(), "SIGBUS will not name the file");
    }
}

extern "C" fn on_sigbus(_: libc::c_int, info: *mut libc::siginfo_t, _: *mut libc::c_void) {
    // SAFETY: with SA_SIGINFO the kernel passes a valid `siginfo_t`, which for SIGBUS carries an address.
    let address = unsafe { (*info).si_addr() } as usize;
    let mut line = [0; 512];
    let len = mapping_of(address, &mut line);
    say(b"SIGBUS: a byte of a mapped file cannot be read (the file was cut by somebody else, or the disk fails): ");
    say(if len == 0 { b"no file is mapped there" } else { &line[..len] });
    say(b"\naborting; what was acknowledged is on the disk, unless it was in the part that is gone\n");
    std::process::abort();
}

fn say(text: &[u8]) {
    // SAFETY: the pointer and the length are those of a slice that lives through the call. An error is ignored: the process
    // is about to end, and there is no other place to report it.
    let _ = unsafe { libc::write(libc::STDERR_FILENO, text.as_ptr().cast(), text.len()) };
}

/// Finds the line of `/proc/self/maps` that covers an address; returns its length. Safe to call in a signal handler.
fn mapping_of(address: usize, line: &mut [u8; 512]) -> usize {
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
    let mut bounds = [0_usize; 2];
    let mut at = 0;
    for byte in line {
        match (byte, char::from(*byte).to_digit(16)) {
            (b'-', _) => at = 1,
            (_, Some(digit)) => bounds[at] = bounds[at].wrapping_mul(16).wrapping_add(digit as usize),
            _ => break,
        }
    }
    (bounds[0]..bounds[1]).contains(&address)
}

#[cfg(test)]
mod tests {
    use std::{
        io::Write,
        os::unix::{fs::FileExt, process::ExitStatusExt},
        process::Command,
    };

    use super::*;

    #[test]
    fn a_byte_that_is_no_longer_in_its_file_is_an_error_to_copy() {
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

    /// The test below runs this in a process of its own, because it ends the process.
    #[test]
    fn a_process_that_touches_a_cut_byte() {
        let Some(path) = std::env::var_os(VICTIM) else { return };
        name_file_on_sigbus();
        let file = File::options().read(true).write(true).open(path).unwrap();
        let bytes = map(&file, 0..1 << 16).unwrap();
        assert_eq!(bytes[40_000], 7);
        file.set_len(10).unwrap();
        std::hint::black_box(bytes[40_000]);
    }

    /// Proves: fault D14 (the abort names the file).
    #[test]
    fn a_cut_file_ends_the_process_with_its_name() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("00000000000000000042.log");
        std::fs::write(&path, vec![7; 1 << 16]).unwrap();
        let output = Command::new(std::env::current_exe().unwrap())
            .args(["--exact", "--nocapture", "sys::tests::a_process_that_touches_a_cut_byte"])
            .env(VICTIM, &path)
            .output()
            .unwrap();
        let said = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.signal(), Some(libc::SIGABRT), "{said}");
        assert!(said.contains("SIGBUS") && said.contains("00000000000000000042.log"), "{said}");
    }

    #[test]
    fn only_unchanged_pages_of_the_program_are_released() {
        let map = |head, own, swapped| {
            format!("{head}\nAnonymous: {own} kB\nSwap: {swapped} kB\nVmFlags: rd mr mw me\n")
        };
        let maps = [
            map("1000-2000 r--p 0 fe:00 7 /a program", 0, 0),
            map("2000-3000 r-xp 0 fe:00 7 /a program", 0, 0),
            map("3000-4000 r--p 0 fe:00 7 /a program", 4, 0),
            map("4000-5000 r--p 0 fe:00 7 /a program", 0, 4),
            map("5000-6000 rw-p 0 fe:00 7 /a program", 0, 0),
            map("6000-7000 r-xp 0 fe:00 8 /a library", 0, 0),
            map("7000-8000 r-xp 0 00:00 0", 0, 0),
        ];
        assert_eq!(unchanged_maps(&maps.concat(), 0x2800), [0x1000..0x2000, 0x2000..0x3000]);
        assert_eq!(unchanged_maps(&maps.concat(), 0x7800), [], "a program that has unpacked itself");
        let real = std::fs::read_to_string("/proc/self/smaps").unwrap();
        let code = release_program_pages as *const () as usize;
        assert!(unchanged_maps(&real, code).iter().any(|range| range.contains(&code)));
        release_program_pages();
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
