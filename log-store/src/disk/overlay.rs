//! A disk on which killing the process has the effect of a power failure. Unsynced data and directory entries stay in
//! memory, and only a sync writes them to the real files. The broker's crash tests and the preview of
//! `alluvium recover` use this disk.
//!
//! ```text
//!   write, set_len ---------> in-memory pages and length ----sync------> real file
//!   create, rename, remove -> in-memory directory entries ---sync_dir--> real directory
//! ```
//! A real disk may write back at any time and in any order. With a seed, random pages, sectors, lengths and directory
//! entries therefore reach the real files early, so a kill preserves a random subset of the unsynced changes. Directory
//! changes are applied in order, as on a journaling file system; the crash-state tests also cover out-of-order ones.
//!
//! Synced data of a file without a durable directory entry stays in memory, since it would be unreachable on a real
//! disk too. The real files are never synced, because the page cache survives a process kill.

use std::{
    collections::BTreeMap,
    ffi::{OsStr, OsString},
    fs::{self, File},
    io::{self, IoSlice},
    ops::Range,
    os::{fd::BorrowedFd, unix::fs::FileExt},
    path::{Component, Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    thread,
    time::Duration,
};

use bytes::Bytes;
use uuid::Uuid;

use super::{Access, Advice, DirEntry, Disk, DiskFile, RealDisk};

const PAGE: u64 = 4096;
/// The unit that a disk writes atomically.
const SECTOR: usize = 512;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OverlayFaults {
    /// Random seed that selects which unsynced writes reach the disk early; 0 means that none do.
    pub write_back_seed: u64,
    /// The Nth sync since process start (1-based) fails and loses its data.
    pub fail_sync: Option<u64>,
    /// The Nth sync since process start (1-based) succeeds but takes `SLOW_SYNC`.
    pub slow_sync: Option<u64>,
    /// A control file through which a test turns a persistent fault on and off. The file is empty or names the fault:
    /// `hung`, `slow` (every sync is slow) or `full`.
    pub switch: Option<PathBuf>,
}

/// Duration of the one sync that `OverlayFaults::slow_sync` selects.
pub const SLOW_SYNC: Duration = Duration::from_secs(2);
/// Duration of every sync while the `slow` fault is active. It is well below the 2 s without a completed write after
/// which a node is treated as down, so that this fault differs from `hung`.
const SLOW_DISK_SYNC: Duration = Duration::from_millis(667);
/// Free bytes reported while the `full` fault is active.
const NEARLY_FULL: u64 = 2 << 20;
/// How often a sync checks whether the `hung` fault has ended.
const HUNG_POLL_INTERVAL: Duration = Duration::from_millis(50);

impl OverlayFaults {
    /// Parses `seed=7,fail-sync=40,slow-sync=20,switch=FILE`. All parts are optional.
    ///
    /// # Errors
    /// Names the part that could not be parsed.
    pub fn parse(text: &str) -> Result<Self, String> {
        let mut faults = Self::default();
        for part in text.split(',').filter(|part| !part.is_empty()) {
            let (name, value) =
                part.split_once('=').ok_or_else(|| format!("'{part}' is not of the form name=number"))?;
            if name == "switch" {
                faults.switch = Some(value.into());
                continue;
            }

            let number = value.parse().map_err(|_| format!("'{value}' is not a number"))?;
            match name {
                "seed" => faults.write_back_seed = number,
                "fail-sync" => faults.fail_sync = Some(number),
                "slow-sync" => faults.slow_sync = Some(number),
                _ => {
                    return Err(format!(
                        "unknown fault '{name}': expected seed, fail-sync, slow-sync or switch"
                    ));
                }
            }
        }
        Ok(faults)
    }
}

/// A file or directory: an index into `State::nodes` and `State::places`.
type NodeId = usize;
type Names = BTreeMap<OsString, NodeId>;

/// The directory `/`.
const ROOT: NodeId = 0;

/// A name in a directory.
#[derive(Debug, PartialEq, Eq)]
struct Place {
    dir: NodeId,
    name: OsString,
}

#[derive(Debug)]
enum Node {
    File(FileNode),
    /// The directory entries visible to the process, including unsynced ones.
    Dir(Names),
}

#[derive(Debug, Default)]
struct FileNode {
    /// The underlying file. Kept open only while `handles` is nonzero, so that the process needs no more descriptors
    /// than on a real disk.
    real: Option<Arc<File>>,
    handles: usize,
    /// The synced bytes of a file that has no durable directory entry.
    unnamed: Vec<u8>,
    /// The length that the process sees.
    len: u64,
    /// How many bytes at the start of the synced contents are still valid. Any later synced bytes were removed by a
    /// truncation since the last sync, so reads return zeros in their place.
    valid: u64,
    /// Whether the file was truncated since the last sync. A truncation to a page boundary leaves no other trace: no
    /// page is dirty, and `valid` equals `len`.
    is_truncated: bool,
    /// The pages with unsynced changes, by page number.
    dirty_pages: BTreeMap<u64, Box<[u8]>>,
}

impl FileNode {
    fn has_unsynced_changes(&self) -> bool {
        !self.dirty_pages.is_empty() || self.valid != self.len || self.is_truncated
    }

    /// Picks a dirty page, with its number. Finding the Nth dirty page would take linear time, so this takes the first
    /// one at or after a random position.
    fn pick_dirty_page(&self, random: u64) -> Option<(u64, &[u8])> {
        let (first, _) = self.dirty_pages.first_key_value()?;
        let (last, _) = self.dirty_pages.last_key_value()?;
        let from = first + random % (last - first + 1);

        let (page, content) = self.dirty_pages.range(from..).next()?;
        Some((*page, content))
    }

    /// Applies the unsynced length and pages to the real file.
    fn flush_to_real(&mut self, real: &File) -> io::Result<()> {
        let pages = std::mem::take(&mut self.dirty_pages);

        if real.metadata()?.len() != self.len || self.valid < self.len {
            self.write_len(real)?;
        }

        for (page, content) in pages {
            let len = (self.len - page * PAGE).min(PAGE) as usize;
            real.write_all_at(&content[..len], page * PAGE)?;
        }
        Ok(())
    }

    /// Like `flush_to_real`, for a file that has no durable directory entry.
    fn flush_to_unnamed(&mut self) {
        self.unnamed.resize(self.valid as usize, 0);
        self.unnamed.resize(self.len as usize, 0);

        for (page, content) in std::mem::take(&mut self.dirty_pages) {
            let from = (page * PAGE) as usize;
            let len = (self.len as usize - from).min(PAGE as usize);
            self.unnamed[from..from + len].copy_from_slice(&content[..len]);
        }
    }

    /// Gives the real file this file's length.
    fn write_len(&self, real: &File) -> io::Result<()> {
        // If the file was truncated and then extended, the old bytes must not reappear.
        real.set_len(self.valid)?;
        real.set_len(self.len)
    }
}

#[derive(Debug)]
enum NameChange {
    Link { node: NodeId, place: Place },
    Unlink { node: NodeId, place: Place },
    Rename { node: NodeId, from_dir: NodeId, place: Place },
}

impl NameChange {
    /// The directory that changes. For a rename, this is the target directory.
    fn dir(&self) -> NodeId {
        let (Self::Link { place, .. } | Self::Unlink { place, .. } | Self::Rename { place, .. }) = self;
        place.dir
    }

    fn touches(&self, dir: NodeId) -> bool {
        self.dir() == dir || matches!(self, Self::Rename { from_dir, .. } if *from_dir == dir)
    }
}

#[derive(Debug)]
struct State {
    nodes: Vec<Node>,
    /// Parent directory and name of each file or directory on the real disk; `None` until its entry is durable.
    places: Vec<Option<Place>>,
    /// Unsynced changes to directory entries, oldest first.
    changes: Vec<NameChange>,
    /// Changes to directory entries that were synced, but whose directory does not yet exist durably itself.
    unreachable: Vec<NameChange>,
    /// The state of a xorshift generator; 0 disables early write-back.
    random: u64,
    /// The number of file syncs so far.
    syncs: u64,
    faults: OverlayFaults,
    /// Whether syncs do nothing.
    is_scratch: bool,
}

/// A disk that loses unsynced changes when the process exits.
#[derive(Clone, Debug)]
pub struct OverlayDisk {
    state: Arc<Mutex<State>>,
    /// Each overlay is a page cache of its own, because the unsynced writes end with it.
    page_cache_id: Uuid,
}

impl OverlayDisk {
    /// Creates an overlay on top of the real file system.
    pub fn new(faults: OverlayFaults) -> Self {
        let state = State {
            nodes: vec![Node::Dir(Names::new())],
            places: vec![None],
            changes: Vec::new(),
            unreachable: Vec::new(),
            random: faults.write_back_seed,
            syncs: 0,
            faults,
            is_scratch: false,
        };
        Self { state: Arc::new(Mutex::new(state)), page_cache_id: Uuid::new_v4() }
    }

    /// A disk on which no change reaches the real files, synced or not.
    pub fn scratch() -> Self {
        let disk = Self::new(OverlayFaults::default());
        disk.state().is_scratch = true;
        disk
    }

    fn is_switched_to(&self, fault: &str) -> bool {
        let switch = self.state().faults.switch.clone();
        let Some(path) = switch else { return false };

        fs::read(path).is_ok_and(|content| content == fault.as_bytes())
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    fn find(&mut self, path: &Path) -> io::Result<NodeId> {
        let absolute = std::path::absolute(path)?;

        let mut node = ROOT;
        for part in absolute.components() {
            let Component::Normal(name) = part else { continue };
            node = self.child(node, name)?.ok_or(io::ErrorKind::NotFound)?;
        }
        Ok(node)
    }

    /// Looks up `name` in `dir`, loading it from the real disk on first access.
    fn child(&mut self, dir: NodeId, name: &OsStr) -> io::Result<Option<NodeId>> {
        if let Some(node) = self.names(dir)?.get(name) {
            return Ok(Some(*node));
        }

        let Some(real_dir) = self.real_path(dir) else { return Ok(None) };
        let real = real_dir.join(name);
        // A node that has this name only on the real disk was removed or renamed, and must not be loaded again.
        if self.durable_child(dir, name).is_some() || !real.exists() {
            return Ok(None);
        }

        let node = if real.is_dir() {
            Node::Dir(Names::new())
        } else {
            let len = fs::metadata(&real)?.len();
            Node::File(FileNode { len, valid: len, ..FileNode::default() })
        };
        let id = self.add(node, Some(Place { dir, name: name.to_owned() }));
        self.names(dir)?.insert(name.to_owned(), id);
        Ok(Some(id))
    }

    /// The loaded node that has this name on the real disk.
    fn durable_child(&self, dir: NodeId, name: &OsStr) -> Option<NodeId> {
        let has_name = |place: &Place| place.dir == dir && place.name == name;
        self.places.iter().position(|place| place.as_ref().is_some_and(has_name))
    }

    /// Creates a file or directory, whose name is not synced yet.
    fn create(&mut self, path: &Path, node: Node) -> io::Result<NodeId> {
        let place = self.place(path)?;
        let node = self.add(node, None);

        self.names(place.dir)?.insert(place.name.clone(), node);
        self.change_name(NameChange::Link { node, place })?;
        Ok(node)
    }

    fn add(&mut self, node: Node, place: Option<Place>) -> NodeId {
        self.nodes.push(node);
        self.places.push(place);
        self.nodes.len() - 1
    }

    fn names(&mut self, dir: NodeId) -> io::Result<&mut Names> {
        match &mut self.nodes[dir] {
            Node::Dir(names) => Ok(names),
            Node::File(_) => Err(io::ErrorKind::NotADirectory.into()),
        }
    }

    fn file(&mut self, id: NodeId) -> io::Result<&mut FileNode> {
        match &mut self.nodes[id] {
            Node::File(file) => Ok(file),
            Node::Dir(_) => Err(io::ErrorKind::IsADirectory.into()),
        }
    }

    /// The node's path on the real disk; `None` unless its entry and those of its ancestors are durable.
    fn real_path(&self, node: NodeId) -> Option<PathBuf> {
        if node == ROOT {
            return Some(PathBuf::from("/"));
        }
        let place = self.places[node].as_ref()?;
        Some(self.real_path(place.dir)?.join(&place.name))
    }

    /// Splits a path into its directory, which must exist, and its name.
    fn place(&mut self, path: &Path) -> io::Result<Place> {
        let absolute = std::path::absolute(path)?;
        let dir = self.find(absolute.parent().ok_or(io::ErrorKind::InvalidInput)?)?;
        let name = absolute.file_name().ok_or(io::ErrorKind::InvalidInput)?;
        Ok(Place { dir, name: name.to_owned() })
    }

    /// Opens the file on the real disk that backs `id`; `None` if its directory entry is not durable yet.
    fn open_real(&mut self, id: NodeId) -> io::Result<Option<Arc<File>>> {
        if let Some(real) = &self.file(id)?.real {
            return Ok(Some(Arc::clone(real)));
        }

        let Some(path) = self.real_path(id) else { return Ok(None) };
        let real = Arc::new(fs::OpenOptions::new().read(true).write(!self.is_scratch).open(path)?);

        let file = self.file(id)?;
        if file.handles > 0 {
            file.real = Some(Arc::clone(&real));
        }
        Ok(Some(real))
    }

    /// Reads the durable contents of a page. Bytes that were truncated since the last sync read as zeros.
    fn durable_page(&mut self, id: NodeId, page: u64) -> io::Result<Box<[u8]>> {
        let mut bytes = vec![0; PAGE as usize].into_boxed_slice();
        let real = self.open_real(id)?;
        let file = self.file(id)?;
        let from = page * PAGE;
        let len = file.valid.saturating_sub(from).min(PAGE) as usize;

        match real {
            Some(real) => {
                let mut filled = 0;
                while filled < len {
                    match real.read_at(&mut bytes[filled..len], from + filled as u64)? {
                        0 => break,
                        read => filled += read,
                    }
                }
            }
            None => {
                let rest = file.unnamed.get(from as usize..).unwrap_or_default();
                let len = len.min(rest.len());
                bytes[..len].copy_from_slice(&rest[..len]);
            }
        }
        Ok(bytes)
    }

    fn write(&mut self, id: NodeId, bytes: &[u8], position: u64) -> io::Result<()> {
        let mut written = 0;
        while written < bytes.len() {
            let from = position + written as u64;
            let page = from / PAGE;
            let in_page = (from % PAGE) as usize;
            let len = (PAGE as usize - in_page).min(bytes.len() - written);

            if !self.file(id)?.dirty_pages.contains_key(&page) {
                let is_whole_page = len == PAGE as usize;
                let content = if is_whole_page { vec![0; len].into() } else { self.durable_page(id, page)? };
                self.file(id)?.dirty_pages.insert(page, content);
            }

            if let Some(content) = self.file(id)?.dirty_pages.get_mut(&page) {
                content[in_page..in_page + len].copy_from_slice(&bytes[written..written + len]);
            }
            written += len;
        }

        let file = self.file(id)?;
        file.len = file.len.max(position + bytes.len() as u64);

        self.write_back_some(id)
    }

    /// The next random number; `None` if early write-back is disabled.
    fn next_random(&mut self) -> Option<u64> {
        if self.random == 0 {
            return None;
        }

        self.random ^= self.random << 13;
        self.random ^= self.random >> 7;
        self.random ^= self.random << 17;
        Some(self.random >> 8)
    }

    /// Simulates the kernel writing part of a file to disk before a sync. It writes either one page or the file's
    /// length. A page is written whole or only in some sectors, and may lie past the durable length. Writing the length
    /// extends the file with zeros. The process sees no difference, and the page still counts as unsynced.
    fn write_back_some(&mut self, id: NodeId) -> io::Result<()> {
        let Some(random) = self.next_random() else { return Ok(()) };
        // Of eight changes, one writes the length and two write a page.
        let writes_len = match random % 8 {
            0 => true,
            1 | 2 => false,
            _ => return Ok(()),
        };

        if self.real_path(id).is_none() {
            return Ok(());
        }
        let Some(real) = self.open_real(id)? else { return Ok(()) };
        let file = self.file(id)?;
        if writes_len {
            return file.write_len(&real);
        }

        let Some((page, content)) = file.pick_dirty_page(random >> 3) else { return Ok(()) };
        let is_torn = (random >> 16) & 1 == 1;
        // One bit for each of the page's eight sectors.
        let sector_mask = if is_torn { (random >> 17) as u8 } else { u8::MAX };

        let from = page * PAGE;
        let len = (file.len - from).min(PAGE) as usize;
        for (number, sector) in content[..len].chunks(SECTOR).enumerate() {
            if (sector_mask >> number) & 1 == 1 {
                real.write_all_at(sector, from + (number * SECTOR) as u64)?;
            }
        }
        Ok(())
    }

    /// Records a directory change. One time in four, a random prefix of the pending changes, possibly including this
    /// one, becomes durable without a sync. This imitates a file system's journal.
    fn change_name(&mut self, change: NameChange) -> io::Result<()> {
        self.changes.push(change);

        let Some(random) = self.next_random() else { return Ok(()) };
        if !random.is_multiple_of(4) {
            return Ok(());
        }

        let count = (random >> 2) as usize % (self.changes.len() + 1);
        let journaled: Vec<_> = self.changes.drain(..count).collect();
        for change in journaled {
            self.make_durable(change)?;
        }
        Ok(())
    }

    fn set_len(&mut self, id: NodeId, len: u64) -> io::Result<()> {
        // A page that the truncation divides becomes dirty.
        let cut_page = len / PAGE;
        let divides_page = !len.is_multiple_of(PAGE) && len < self.file(id)?.len;
        if divides_page && !self.file(id)?.dirty_pages.contains_key(&cut_page) {
            let content = self.durable_page(id, cut_page)?;
            self.file(id)?.dirty_pages.insert(cut_page, content);
        }

        // Discard what lies past the new end.
        let file = self.file(id)?;
        file.dirty_pages.split_off(&len.div_ceil(PAGE));
        if let Some(content) = file.dirty_pages.get_mut(&cut_page) {
            content[(len % PAGE) as usize..].fill(0);
        }
        file.is_truncated |= len < file.len;
        file.len = len;
        file.valid = file.valid.min(len);

        self.write_back_some(id)
    }

    fn sync(&mut self, id: NodeId) -> io::Result<()> {
        if self.is_scratch {
            return Ok(());
        }

        self.syncs += 1;
        let real = self.open_real(id)?;
        if self.faults.fail_sync == Some(self.syncs) {
            // After a failed sync, Linux keeps the pages readable in the page cache but never writes them. This
            // simulation discards them entirely.
            self.file(id)?.dirty_pages.clear();
            return Err(io::Error::other("simulated failure of a sync"));
        }

        let file = self.file(id)?;
        match real {
            Some(real) => file.flush_to_real(&real)?,
            None => file.flush_to_unnamed(),
        }
        file.valid = file.len;
        file.is_truncated = false;
        Ok(())
    }

    fn sync_dir(&mut self, dir: NodeId) -> io::Result<()> {
        for change in std::mem::take(&mut self.changes) {
            if !change.touches(dir) {
                self.changes.push(change);
                continue;
            }

            if let NameChange::Rename { from_dir, .. } = change
                && from_dir != dir
            {
                // Apply the source directory's earlier changes first, because the old name must exist on disk before it
                // can be renamed.
                self.sync_dir(from_dir)?;
            }
            self.make_durable(change)?;
        }
        Ok(())
    }

    /// Applies a change to the real disk, or keeps it until its directory exists there.
    fn make_durable(&mut self, change: NameChange) -> io::Result<()> {
        if self.is_scratch {
            return Ok(());
        }
        let Some(real_dir) = self.real_path(change.dir()) else {
            self.unreachable.push(change);
            return Ok(());
        };

        match change {
            NameChange::Link { node, place } | NameChange::Rename { node, place, .. } => {
                self.link_real(node, place, &real_dir)
            }
            NameChange::Unlink { node, place } => self.unlink_real(node, &place),
        }
    }

    /// Creates `node` on the real disk, or moves it if it exists. `real_dir` is the path of `place.dir`.
    fn link_real(&mut self, node: NodeId, place: Place, real_dir: &Path) -> io::Result<()> {
        let old_path = self.real_path(node);
        let new_path = real_dir.join(&place.name);

        let replaced = self.durable_child(place.dir, &place.name);
        if let Some(replaced) = replaced
            && let Node::File(file) = &self.nodes[replaced]
            && file.handles > 0
        {
            // Open the real file before replacing it, so that existing handles stay usable.
            self.open_real(replaced)?;
        }

        match (&mut self.nodes[node], old_path) {
            (_, Some(old_path)) => fs::rename(old_path, new_path)?,
            (Node::Dir(_), None) => fs::create_dir(new_path)?,
            (Node::File(file), None) => fs::write(new_path, std::mem::take(&mut file.unnamed))?,
        }
        if let Some(replaced) = replaced {
            self.places[replaced] = None;
        }
        self.places[node] = Some(place);

        // Synced changes may have been waiting for this directory.
        if matches!(self.nodes[node], Node::Dir(_)) {
            for change in std::mem::take(&mut self.unreachable) {
                self.make_durable(change)?;
            }
        }
        Ok(())
    }

    /// Removes `node` from the real disk, if it is at `place` there.
    fn unlink_real(&mut self, node: NodeId, place: &Place) -> io::Result<()> {
        if self.places[node].as_ref() != Some(place) {
            return Ok(());
        }
        let Some(path) = self.real_path(node) else { return Ok(()) };

        match &self.nodes[node] {
            Node::Dir(_) => fs::remove_dir(path)?,
            Node::File(_) => {
                // Open the real file before removing it, so that existing handles stay usable.
                self.open_real(node)?;
                fs::remove_file(path)?;
            }
        }
        self.places[node] = None;
        Ok(())
    }
}

impl Disk for OverlayDisk {
    fn page_cache_id(&self, dir: &Path) -> Uuid {
        // A dry run must see what the real run will.
        if self.state().is_scratch { RealDisk.page_cache_id(dir) } else { self.page_cache_id }
    }

    fn open(&self, path: &Path, access: Access) -> io::Result<Arc<dyn DiskFile>> {
        let mut state = self.state();
        let may_create = !matches!(access, Access::Read | Access::Existing);
        let node = match state.find(path) {
            Ok(node) => node,
            Err(error) if may_create && error.kind() == io::ErrorKind::NotFound => {
                state.create(path, Node::File(FileNode::default()))?
            }
            Err(error) => return Err(error),
        };

        if access == Access::Replace {
            state.set_len(node, 0)?;
        }

        state.file(node)?.handles += 1;
        Ok(Arc::new(OverlayFile { disk: self.clone(), node }))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut state = self.state();
        let node = state.find(from)?;
        let old = state.place(from)?;
        let new = state.place(to)?;

        // The rename may replace a file that exists on the real disk. Load that file first, so that the overlay can
        // track that it was replaced.
        state.child(new.dir, &new.name)?;

        state.names(old.dir)?.remove(&old.name);
        state.names(new.dir)?.insert(new.name.clone(), node);
        state.change_name(NameChange::Rename { node, from_dir: old.dir, place: new })
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        let mut state = self.state();
        let node = state.find(path)?;
        let place = state.place(path)?;

        state.names(place.dir)?.remove(&place.name);
        state.change_name(NameChange::Unlink { node, place })
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        if !self.list(path)?.is_empty() {
            return Err(io::ErrorKind::DirectoryNotEmpty.into());
        }

        // Apply pending unlinks first, so that the real directory is empty too.
        self.sync_dir(path)?;
        self.remove_file(path)
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        let mut state = self.state();
        if state.find(path).is_err() {
            state.create(path, Node::Dir(Names::new()))?;
        }
        Ok(())
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<DirEntry>> {
        let mut state = self.state();
        let id = state.find(dir)?;

        // Load the real directory's entries that were not accessed yet.
        if let Some(real) = state.real_path(id) {
            for entry in RealDisk.list(&real)? {
                state.child(id, &entry.name)?;
            }
        }

        let names: Vec<_> = state.names(id)?.iter().map(|(name, node)| (name.clone(), *node)).collect();
        let is_dir = |node: NodeId| matches!(state.nodes[node], Node::Dir(_));
        Ok(names.into_iter().map(|(name, node)| DirEntry { name, is_dir: is_dir(node) }).collect())
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        match self.state().find(path) {
            Ok(_) => Ok(true),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(error) => Err(error),
        }
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        let mut state = self.state();
        let id = state.find(dir)?;
        state.sync_dir(id)
    }

    fn sync_file_system(&self, _path: &Path) -> io::Result<()> {
        let mut state = self.state();
        for change in std::mem::take(&mut state.changes) {
            state.make_durable(change)?;
        }

        for id in 0..state.nodes.len() {
            if let Node::File(file) = &state.nodes[id]
                && file.has_unsynced_changes()
            {
                state.sync(id)?;
            }
        }
        Ok(())
    }

    fn free_bytes(&self, path: &Path) -> io::Result<u64> {
        if self.is_switched_to("full") {
            return Ok(NEARLY_FULL);
        }

        // The path may exist only in the overlay, so ask about its nearest real ancestor.
        let mut existing = std::path::absolute(path)?;
        while !existing.exists() && existing.pop() {}
        RealDisk.free_bytes(&existing)
    }

    fn lock(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        // Other processes must see the lock file immediately, so create its parent directories on the real disk.
        let absolute = std::path::absolute(path)?;
        let parents: Vec<_> = absolute.ancestors().skip(1).collect();
        for dir in parents.into_iter().rev() {
            self.sync_dir(dir)?;
        }

        RealDisk.lock(&absolute)
    }
}

#[derive(Debug)]
struct OverlayFile {
    disk: OverlayDisk,
    node: NodeId,
}

impl Drop for OverlayFile {
    fn drop(&mut self) {
        if let Ok(file) = self.disk.state().file(self.node) {
            file.handles -= 1;
            if file.handles == 0 {
                file.real = None;
            }
        }
    }
}

impl DiskFile for OverlayFile {
    fn read_at(&self, buffer: &mut [u8], position: u64) -> io::Result<usize> {
        let mut state = self.disk.state();
        let file_len = state.file(self.node)?.len;
        let wanted = file_len.saturating_sub(position).min(buffer.len() as u64) as usize;

        let mut filled = 0;
        while filled < wanted {
            let from = position + filled as u64;
            let page = from / PAGE;
            let in_page = (from % PAGE) as usize;
            let len = (PAGE as usize - in_page).min(wanted - filled);

            let content = match state.file(self.node)?.dirty_pages.get(&page) {
                Some(content) => &content[in_page..in_page + len],
                None => &state.durable_page(self.node, page)?[in_page..in_page + len],
            };
            buffer[filled..filled + len].copy_from_slice(content);
            filled += len;
        }
        Ok(wanted)
    }

    fn read_resident_at(&self, buffer: &mut [u8], position: u64) -> io::Result<bool> {
        Ok(self.read_at(buffer, position)? == buffer.len())
    }

    fn write_all_at(&self, slices: &[IoSlice<'_>], mut position: u64) -> io::Result<()> {
        let mut state = self.disk.state();
        for slice in slices {
            state.write(self.node, slice, position)?;
            position += slice.len() as u64;
        }
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        while self.disk.is_switched_to("hung") {
            thread::sleep(HUNG_POLL_INTERVAL);
        }
        if self.disk.is_switched_to("slow") {
            thread::sleep(SLOW_DISK_SYNC);
        }

        let mut state = self.disk.state();
        state.sync(self.node)?;
        let is_slow = state.faults.slow_sync == Some(state.syncs);

        // Unlock before sleeping, so that other operations continue during a slow sync, as on a real disk.
        drop(state);
        if is_slow {
            thread::sleep(SLOW_SYNC);
        }
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.disk.state().set_len(self.node, len)
    }

    fn preallocate(&self, len: u64, _wants_zeros: &dyn Fn() -> bool) -> io::Result<()> {
        let mut state = self.disk.state();
        state.set_len(self.node, 0)?;
        state.set_len(self.node, len)
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.disk.state().file(self.node)?.len)
    }

    fn map(&self, _range: Range<u64>) -> io::Result<Option<Bytes>> {
        Ok(None)
    }

    fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        None
    }

    fn advise(&self, _range: Range<u64>, _advice: Advice) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replaced_file_stays_open_only_for_its_handles() {
        let (dir, disk) = (tempfile::tempdir().unwrap(), OverlayDisk::new(OverlayFaults::default()));
        let [old, new] = ["old", "new"].map(|name| dir.path().join(name));
        assert!(disk.open(&dir.path().join("missing"), Access::Existing).is_err());
        fs::write(&old, "old").unwrap();
        fs::write(&new, "new").unwrap();
        assert_eq!(&disk.open(&new, Access::Read).unwrap().read_all().unwrap()[..], b"new");
        let handle = disk.open(&old, Access::Read).unwrap();
        disk.rename(&new, &old).unwrap();
        disk.sync_dir(dir.path()).unwrap();
        assert_eq!(&handle.read_all().unwrap()[..], b"old");
        drop(handle);
        assert!(
            disk.state().nodes.iter().all(|node| !matches!(node, Node::File(file) if file.real.is_some()))
        );
    }

    /// Applies the same operations to the overlay and a real disk. Reads must agree, and after a simulated kill the
    /// overlay's directory must contain exactly what was synced.
    #[test]
    fn shows_what_a_real_disk_shows_and_keeps_what_was_synced() {
        let seed = 11;
        let mut random = seed;
        let mut below = |bound: u64| {
            random ^= random << 13;
            random ^= random >> 7;
            random ^= random << 17;
            random % bound
        };
        for run in 0..80 {
            let (over, real) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
            // In every second iteration, some unsynced writes reach the real files early. That must not affect reads.
            let faults = OverlayFaults { write_back_seed: run % 2 * run, ..OverlayFaults::default() };
            let overlay = OverlayDisk::new(faults);
            let disks: [(&dyn Disk, &Path); 2] = [(&overlay, over.path()), (&RealDisk, real.path())];
            for _ in 0..60 {
                let name = format!("d/{}", below(4));
                let other = format!("d/{}", below(4));
                let (kind, position, len) = (below(8), below(20_000), below(9000) as usize);
                let results = disks.map(|(disk, dir)| {
                    let path = dir.join(&name);
                    disk.create_dir(&dir.join("d")).unwrap();
                    let write = || disk.open(&path, Access::Write).unwrap();
                    match kind {
                        0..=2 => write()
                            .write_all_at(&[IoSlice::new(&vec![kind as u8 + 1; len])], position)
                            .is_ok(),
                        3 => write().set_len(position).is_ok(),
                        4 => write().sync().is_ok(),
                        5 => disk.sync_dir(&dir.join("d")).is_ok() && disk.sync_dir(dir).is_ok(),
                        6 => disk.rename(&path, &dir.join(&other)).is_ok(),
                        _ => disk.remove_file(&path).is_ok(),
                    }
                });
                assert_eq!(results[0], results[1], "kind {kind}, seed {seed}");
                let [over, real] = disks.map(|(disk, dir)| content(disk, &dir.join("d")));
                assert_eq!(over, real, "seed {seed}");
            }
            overlay.sync_file_system(over.path()).unwrap();
            assert_eq!(
                content(&RealDisk, &over.path().join("d")),
                content(&RealDisk, &real.path().join("d"))
            );
        }
    }

    fn content(disk: &dyn Disk, dir: &Path) -> Vec<(OsString, Vec<u8>)> {
        disk.list(dir)
            .unwrap()
            .into_iter()
            .map(|entry| {
                let file = disk.open(&dir.join(&entry.name), Access::Read).unwrap();
                (entry.name, file.read_all().unwrap())
            })
            .collect()
    }

    #[test]
    fn a_kill_loses_what_was_not_synced() {
        let dir = tempfile::tempdir().unwrap();
        let overlay = OverlayDisk::new(OverlayFaults::default());
        let path = dir.path().join("file");
        let file = overlay.open(&path, Access::Write).unwrap();
        file.write_all_at(&[IoSlice::new(b"first")], 0).unwrap();
        file.sync().unwrap();
        assert!(!path.exists(), "the name is not durable");
        overlay.sync_dir(dir.path()).unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"first");
        file.write_all_at(&[IoSlice::new(b"later")], 5).unwrap();
        file.set_len(8).unwrap();
        overlay.rename(&path, &dir.path().join("moved")).unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"first");
        file.sync().unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"firstlat");
        overlay.remove_file(&dir.path().join("moved")).unwrap();
        assert!(path.exists() && !overlay.exists(&path).unwrap());
        overlay.sync_dir(dir.path()).unwrap();
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }

    #[test]
    fn with_a_seed_a_kill_leaves_a_part_of_what_was_not_synced() {
        let (mut lost, mut whole, mut torn, mut zeros, mut named, mut removed) = (0, 0, 0, 0, 0, 0);
        for seed in 1..500 {
            let dir = tempfile::tempdir().unwrap();
            let overlay =
                OverlayDisk::new(OverlayFaults { write_back_seed: seed, ..OverlayFaults::default() });
            let path = |name| dir.path().join(name);
            let file = overlay.open(&path("file"), Access::Write).unwrap();
            file.write_all_at(&[IoSlice::new(&[1; 512])], 0).unwrap();
            file.sync().unwrap();
            overlay.open(&path("gone"), Access::Write).unwrap();
            overlay.sync_dir(dir.path()).unwrap();
            file.write_all_at(&[IoSlice::new(&[2; 3000])], 512).unwrap();
            overlay.open(&path("new"), Access::Write).unwrap();
            overlay.remove_file(&path("gone")).unwrap();
            let left = fs::read(path("file")).unwrap();
            let (synced, behind) = left.split_at(512);
            assert!(synced.iter().all(|byte| *byte == 1), "seed {seed}: a synced byte is gone");
            match behind.iter().filter(|byte| **byte == 2).count() {
                0 if behind.is_empty() => lost += 1,
                0 => zeros += 1,
                3000 => whole += 1,
                _ => torn += 1,
            }
            named += usize::from(path("new").exists());
            removed += usize::from(!path("gone").exists());
            assert!(
                path("new").exists() || path("gone").exists(),
                "seed {seed}: directory changes apply in order"
            );
        }
        let seen = [lost, whole, torn, zeros, named, removed];
        assert!(seen.iter().all(|count| *count > 5), "{seen:?}");
    }

    #[test]
    fn a_new_file_stays_where_it_was_moved() {
        let dir = tempfile::tempdir().unwrap();
        let [from, to] = ["from", "to"].map(|name| dir.path().join(name));
        for dir in [&from, &to] {
            fs::create_dir(dir).unwrap();
        }
        let overlay = OverlayDisk::new(OverlayFaults::default());
        overlay.open(&from.join("file"), Access::Write).unwrap();
        overlay.rename(&from.join("file"), &to.join("file")).unwrap();
        for dir in [&to, &from] {
            overlay.sync_dir(dir).unwrap();
        }
        assert!(to.join("file").exists() && !from.join("file").exists());
    }

    #[test]
    fn syncing_the_file_system_keeps_a_truncation_to_a_page_boundary() {
        for len in [0, PAGE] {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join("file");
            fs::write(&path, vec![1_u8; 2 * PAGE as usize]).unwrap();

            let overlay = OverlayDisk::new(OverlayFaults::default());
            overlay.open(&path, Access::Write).unwrap().set_len(len).unwrap();
            assert_eq!(fs::metadata(&path).unwrap().len(), 2 * PAGE, "the truncation is not durable yet");

            overlay.sync_file_system(dir.path()).unwrap();
            assert_eq!(fs::metadata(&path).unwrap().len(), len);
        }
    }

    #[test]
    fn the_chosen_sync_fails() {
        let dir = tempfile::tempdir().unwrap();
        let overlay = OverlayDisk::new(OverlayFaults::parse("seed=3,fail-sync=2").unwrap());
        let file = overlay.open(&dir.path().join("file"), Access::Write).unwrap();
        assert!(file.sync().is_ok() && file.sync().is_err() && file.sync().is_ok());
        assert!(OverlayFaults::parse("speed=3").is_err() && OverlayFaults::parse("seed=x").is_err());
    }
}
