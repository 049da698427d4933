//! A disk on which killing the process has the effect of a power failure. Unsynced data and directory entries stay in
//! memory, and only a sync writes them to the real files. The broker's crash tests and the preview of
//! `alluvium recover` use this disk.
//!
//! ```text
//!   write, set_len ---------> in-memory pages and length ----sync------> real file
//!   create, rename, remove -> in-memory directory entries ---sync_dir--> real directory
//! ```
//! A real disk may write back at any time and in any order. With a seed, random pages, sectors, lengths and directory entries therefore reach the real files early, so a kill preserves a random subset of the unsynced changes. Directory changes are applied in order, as on a journaling file system; the crash-state tests also cover out-of-order ones. Synced data of a file without a durable directory entry stays in memory, since it would be unreachable on a real disk too. The real files are never synced, because the page cache survives a process kill.

use std::{
    collections::BTreeMap,
    ffi::OsString,
    fs::{self, File},
    io::{self, IoSlice},
    ops::Range,
    os::{fd::BorrowedFd, unix::fs::FileExt},
    path::{Component, Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard},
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

/// Duration of a slow sync.
pub const SLOW_SYNC: Duration = Duration::from_secs(2);
/// Free bytes reported while the `full` fault is active.
const NEARLY_FULL: u64 = 2 << 20;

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

type NodeId = usize;
type Names = BTreeMap<OsString, NodeId>;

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
    len: u64,
    /// How many bytes at the start of the synced contents are still valid. Any later synced bytes were removed by a
    /// truncation since the last sync, so reads return zeros in their place.
    valid: u64,
    pages: BTreeMap<u64, Box<[u8]>>,
}

#[derive(Debug)]
enum NameChange {
    Link(NodeId, OsString, NodeId),
    Unlink(NodeId, OsString, NodeId),
    /// (source directory, target directory, new name, moved node)
    Rename(NodeId, NodeId, OsString, NodeId),
}

#[derive(Debug)]
struct State {
    nodes: Vec<Node>,
    /// Parent directory and name of each file or directory on the real disk; `None` until its entry is durable.
    places: Vec<Option<(NodeId, OsString)>>,
    changes: Vec<NameChange>,
    /// Changes to directory entries that were synced, but whose directory does not yet exist durably itself.
    unreachable: Vec<NameChange>,
    random: u64,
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
        switch.is_some_and(|path| fs::read(path).is_ok_and(|it| it == fault.as_bytes()))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
    }
}

impl State {
    fn find(&mut self, path: &Path) -> io::Result<NodeId> {
        let absolute = std::path::absolute(path)?;
        let mut at = 0;
        for part in absolute.components() {
            let Component::Normal(name) = part else { continue };
            at = self.child(at, name)?.ok_or(io::ErrorKind::NotFound)?;
        }
        Ok(at)
    }

    /// Looks up `name` in `dir`, loading it from the real disk on first access.
    fn child(&mut self, dir: NodeId, name: &std::ffi::OsStr) -> io::Result<Option<NodeId>> {
        match &self.nodes[dir] {
            Node::File(_) => return Err(io::ErrorKind::NotADirectory.into()),
            Node::Dir(names) => {
                if let Some(node) = names.get(name) {
                    return Ok(Some(*node));
                }
            }
        }
        let Some(real) = self.real_path(dir).map(|path| path.join(name)) else { return Ok(None) };
        if self.is_taken(dir, name) || !real.exists() {
            return Ok(None);
        }
        let node = if real.is_dir() {
            Node::Dir(Names::new())
        } else {
            let len = fs::metadata(&real)?.len();
            Node::File(FileNode { len, valid: len, ..FileNode::default() })
        };
        let id = self.add(node, Some((dir, name.to_owned())));
        self.names(dir)?.insert(name.to_owned(), id);
        Ok(Some(id))
    }

    /// Whether a removed or renamed directory entry still exists on the real disk.
    fn is_taken(&self, dir: NodeId, name: &std::ffi::OsStr) -> bool {
        self.places.iter().flatten().any(|(at, known)| *at == dir && known == name)
    }

    fn add(&mut self, node: Node, place: Option<(NodeId, OsString)>) -> NodeId {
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

    fn real_path(&self, node: NodeId) -> Option<PathBuf> {
        if node == 0 {
            return Some(PathBuf::from("/"));
        }
        let (dir, name) = self.places[node].as_ref()?;
        Some(self.real_path(*dir)?.join(name))
    }

    fn place(&mut self, path: &Path) -> io::Result<(NodeId, OsString)> {
        let absolute = std::path::absolute(path)?;
        let dir = self.find(absolute.parent().ok_or(io::ErrorKind::InvalidInput)?)?;
        Ok((dir, absolute.file_name().ok_or(io::ErrorKind::InvalidInput)?.to_owned()))
    }

    /// Opens the file on the real disk that backs `id`; `None` if its directory entry is not durable yet.
    fn real(&mut self, id: NodeId) -> io::Result<Option<Arc<File>>> {
        if let Some(real) = &self.file(id)?.real {
            return Ok(Some(Arc::clone(real)));
        }
        let Some(path) = self.real_path(id) else { return Ok(None) };
        let real = Arc::new(fs::OpenOptions::new().read(true).write(!self.is_scratch).open(path)?);
        let file = self.file(id)?;
        file.real = (file.handles > 0).then(|| Arc::clone(&real));
        Ok(Some(real))
    }

    /// Reads the durable contents of a page. Bytes that were truncated since the last sync read as zeros.
    fn durable_page(&mut self, id: NodeId, page: u64) -> io::Result<Box<[u8]>> {
        let mut bytes = vec![0; PAGE as usize].into_boxed_slice();
        let real = self.real(id)?;
        let file = self.file(id)?;
        let from = page * PAGE;
        let len = file.valid.saturating_sub(from).min(PAGE) as usize;
        match real {
            Some(real) => {
                let mut at = 0;
                while at < len {
                    match real.read_at(&mut bytes[at..len], from + at as u64)? {
                        0 => break,
                        read => at += read,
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
        let mut at = 0;
        while at < bytes.len() {
            let position = position + at as u64;
            let (page, offset) = (position / PAGE, (position % PAGE) as usize);
            let len = (PAGE as usize - offset).min(bytes.len() - at);
            if !self.file(id)?.pages.contains_key(&page) {
                let content =
                    if len == PAGE as usize { vec![0; len].into() } else { self.durable_page(id, page)? };
                self.file(id)?.pages.insert(page, content);
            }
            if let Some(content) = self.file(id)?.pages.get_mut(&page) {
                content[offset..offset + len].copy_from_slice(&bytes[at..at + len]);
            }
            at += len;
        }
        let file = self.file(id)?;
        file.len = file.len.max(position + bytes.len() as u64);
        self.write_back_some(id)
    }

    /// The next random number; `None` if early write-back is disabled.
    fn chance(&mut self) -> Option<u64> {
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
        let Some(chance) = self.chance().filter(|chance| chance % 8 < 3) else { return Ok(()) };
        if self.real_path(id).is_none() {
            return Ok(());
        }
        let Some(real) = self.real(id)? else { return Ok(()) };
        let file = self.file(id)?;
        if chance % 8 == 0 {
            // If the file was truncated and then extended, the old bytes must not reappear.
            real.set_len(file.valid)?;
            return real.set_len(file.len);
        }
        // Choose a random dirty page. Finding the Nth dirty page would take linear time, so take the first one at or
        // after a random position.
        let (Some((first, _)), Some((last, _))) = (file.pages.first_key_value(), file.pages.last_key_value())
        else {
            return Ok(());
        };
        let chosen = first + (chance >> 3) % (last - first + 1);
        let Some((page, content)) = file.pages.range(chosen..).next() else { return Ok(()) };
        let sectors = if chance >> 16 & 1 == 0 { u8::MAX } else { (chance >> 17) as u8 };
        let from = page * PAGE;
        let len = (file.len - from).min(PAGE) as usize;
        for at in (0..len).step_by(SECTOR).filter(|at| sectors >> (at / SECTOR) & 1 == 1) {
            real.write_all_at(&content[at..len.min(at + SECTOR)], from + at as u64)?;
        }
        Ok(())
    }

    /// Records a directory change. Sometimes a random prefix of the pending changes, possibly including this one,
    /// becomes durable without a sync. This imitates a file system's journal.
    fn change_name(&mut self, change: NameChange) -> io::Result<()> {
        self.changes.push(change);
        let Some(chance) = self.chance().filter(|chance| chance % 4 == 0) else { return Ok(()) };
        let arrived = (chance >> 2) as usize % (self.changes.len() + 1);
        for change in self.changes.drain(..arrived).collect::<Vec<_>>() {
            self.make_durable(change)?;
        }
        Ok(())
    }

    fn set_len(&mut self, id: NodeId, len: u64) -> io::Result<()> {
        let cut_page = len / PAGE;
        if !len.is_multiple_of(PAGE)
            && len < self.file(id)?.len
            && !self.file(id)?.pages.contains_key(&cut_page)
        {
            let content = self.durable_page(id, cut_page)?;
            self.file(id)?.pages.insert(cut_page, content);
        }
        let file = self.file(id)?;
        file.pages.split_off(&len.div_ceil(PAGE));
        if let Some(content) = file.pages.get_mut(&cut_page) {
            content[(len % PAGE) as usize..].fill(0);
        }
        file.len = len;
        file.valid = file.valid.min(len);
        self.write_back_some(id)
    }

    fn sync(&mut self, id: NodeId) -> io::Result<()> {
        if self.is_scratch {
            return Ok(());
        }
        self.syncs += 1;
        let real = self.real(id)?;
        if self.faults.fail_sync == Some(self.syncs) {
            // After a failed sync, Linux keeps the pages readable in the page cache but never writes them. This
            // simulation discards them entirely.
            let file = self.file(id)?;
            file.pages.clear();
            return Err(io::Error::other("simulated failure of a sync"));
        }
        let file = self.file(id)?;
        let pages = std::mem::take(&mut file.pages);
        match real {
            Some(real) => {
                if real.metadata()?.len() != file.len || file.valid < file.len {
                    real.set_len(file.valid)?;
                    real.set_len(file.len)?;
                }
                for (page, content) in pages {
                    let len = (file.len - page * PAGE).min(PAGE) as usize;
                    real.write_all_at(&content[..len], page * PAGE)?;
                }
            }
            None => {
                file.unnamed.resize(file.valid as usize, 0);
                file.unnamed.resize(file.len as usize, 0);
                for (page, content) in pages {
                    let from = (page * PAGE) as usize;
                    let len = (file.len as usize - from).min(PAGE as usize);
                    file.unnamed[from..from + len].copy_from_slice(&content[..len]);
                }
            }
        }
        file.valid = file.len;
        Ok(())
    }

    fn sync_dir(&mut self, dir: NodeId) -> io::Result<()> {
        let changes = std::mem::take(&mut self.changes);
        for change in changes {
            let touches = match &change {
                NameChange::Link(at, ..) | NameChange::Unlink(at, ..) => *at == dir,
                NameChange::Rename(from, to, ..) => *from == dir || *to == dir,
            };
            if touches {
                if let NameChange::Rename(from, ..) = change
                    && from != dir
                {
                    // Apply the source directory's earlier changes first, because the old name must exist on disk
                    // before it can be renamed.
                    self.sync_dir(from)?;
                }
                self.make_durable(change)?;
            } else {
                self.changes.push(change);
            }
        }
        Ok(())
    }

    fn make_durable(&mut self, change: NameChange) -> io::Result<()> {
        match change {
            _ if self.is_scratch => {}
            NameChange::Link(dir, ..) | NameChange::Unlink(dir, ..) | NameChange::Rename(_, dir, ..)
                if self.real_path(dir).is_none() =>
            {
                self.unreachable.push(change);
            }
            NameChange::Link(dir, name, node) | NameChange::Rename(_, dir, name, node) => {
                let Some(target) = self.real_path(dir).map(|path| path.join(&name)) else { return Ok(()) };
                let is_dir = matches!(self.nodes[node], Node::Dir(_));
                let before = self.real_path(node);
                let replaced = self
                    .places
                    .iter()
                    .position(|it| it.as_ref().is_some_and(|(at, known)| *at == dir && *known == name));
                if let Some(replaced) =
                    replaced.filter(|it| matches!(&self.nodes[*it], Node::File(file) if file.handles > 0))
                {
                    // The file that is about to be replaced still has open handles. Open its real file first, so that
                    // those handles stay usable.
                    self.real(replaced)?;
                }
                match (&mut self.nodes[node], before) {
                    (_, Some(before)) => fs::rename(before, target)?,
                    (Node::Dir(_), None) => fs::create_dir(target)?,
                    (Node::File(file), None) => {
                        fs::write(target, std::mem::take(&mut file.unnamed))?;
                    }
                }
                if let Some(replaced) = replaced {
                    self.places[replaced] = None;
                }
                self.places[node] = Some((dir, name));
                if is_dir {
                    for change in std::mem::take(&mut self.unreachable) {
                        self.make_durable(change)?;
                    }
                }
            }
            NameChange::Unlink(dir, name, node) => {
                if self.places[node] == Some((dir, name))
                    && let Some(path) = self.real_path(node)
                {
                    match &self.nodes[node] {
                        Node::Dir(_) => fs::remove_dir(path)?,
                        Node::File(_) => {
                            // Open the real file before removing it, so that existing handles stay usable.
                            self.real(node)?;
                            fs::remove_file(path)?;
                        }
                    }
                    self.places[node] = None;
                }
            }
        }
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
        let node = match (state.find(path), access) {
            (Ok(node), _) => node,
            (Err(error), Access::Read | Access::Existing) => return Err(error),
            (Err(error), _) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            (Err(_), _) => {
                let (dir, name) = state.place(path)?;
                let node = state.add(Node::File(FileNode::default()), None);
                state.names(dir)?.insert(name.clone(), node);
                state.change_name(NameChange::Link(dir, name, node))?;
                node
            }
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
        let (from_dir, old) = state.place(from)?;
        let (to_dir, new) = state.place(to)?;
        // The rename may replace a file that exists on the real disk. Load that file first, so that the overlay can
        // track that it was replaced.
        _ = state.child(to_dir, &new)?;
        state.names(from_dir)?.remove(&old);
        state.names(to_dir)?.insert(new.clone(), node);
        state.change_name(NameChange::Rename(from_dir, to_dir, new, node))
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        let mut state = self.state();
        let node = state.find(path)?;
        let (dir, name) = state.place(path)?;
        state.names(dir)?.remove(&name);
        state.change_name(NameChange::Unlink(dir, name, node))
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
        if state.find(path).is_ok() {
            return Ok(());
        }
        let (dir, name) = state.place(path)?;
        let node = state.add(Node::Dir(Names::new()), None);
        state.names(dir)?.insert(name.clone(), node);
        state.change_name(NameChange::Link(dir, name, node))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<DirEntry>> {
        let mut state = self.state();
        let id = state.find(dir)?;
        if let Some(real) = state.real_path(id) {
            for entry in RealDisk.list(&real)? {
                state.child(id, &entry.name)?;
            }
        }
        let names: Vec<_> = state.names(id)?.iter().map(|(name, node)| (name.clone(), *node)).collect();
        Ok(names
            .into_iter()
            .map(|(name, node)| DirEntry { name, is_dir: matches!(state.nodes[node], Node::Dir(_)) })
            .collect())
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
                && (!file.pages.is_empty() || file.valid != file.len)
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
        let mut existing = std::path::absolute(path)?;
        while !existing.exists() && existing.pop() {}
        RealDisk.free_bytes(&existing)
    }

    fn lock(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        // Other processes must see the lock file immediately, so create its parent directories on the real disk.
        let absolute = std::path::absolute(path)?;
        let mut dirs: Vec<_> = absolute.ancestors().skip(1).collect();
        dirs.reverse();
        for dir in dirs {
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
            file.real.take_if(|_| file.handles == 0);
        }
    }
}

impl DiskFile for OverlayFile {
    fn read_at(&self, buffer: &mut [u8], position: u64) -> io::Result<usize> {
        let mut state = self.disk.state();
        let len = state.file(self.node)?.len;
        let wanted = (len.saturating_sub(position)).min(buffer.len() as u64) as usize;
        let mut at = 0;
        while at < wanted {
            let from = position + at as u64;
            let (page, offset) = (from / PAGE, (from % PAGE) as usize);
            let len = (PAGE as usize - offset).min(wanted - at);
            let content = match state.file(self.node)?.pages.get(&page) {
                Some(content) => &content[offset..offset + len],
                None => &state.durable_page(self.node, page)?[offset..offset + len],
            };
            buffer[at..at + len].copy_from_slice(content);
            at += len;
        }
        Ok(wanted)
    }

    fn read_resident_at(&self, buffer: &mut [u8], position: u64) -> io::Result<bool> {
        Ok(self.read_at(buffer, position)? == buffer.len())
    }

    fn write_all_at(&self, slices: &[IoSlice<'_>], position: u64) -> io::Result<()> {
        let mut state = self.disk.state();
        let mut at = position;
        for slice in slices {
            state.write(self.node, slice, at)?;
            at += slice.len() as u64;
        }
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        while self.disk.is_switched_to("hung") {
            thread::sleep(Duration::from_millis(50));
        }
        if self.disk.is_switched_to("slow") {
            thread::sleep(SLOW_SYNC / 3);
        }
        let mut state = self.disk.state();
        state.sync(self.node)?;
        let slow = state.faults.slow_sync == Some(state.syncs);
        // Unlock before sleeping, so that other operations continue during a slow sync, as on a real disk.
        drop(state);
        if slow {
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
        [&from, &to].into_iter().for_each(|dir| fs::create_dir(dir).unwrap());
        let overlay = OverlayDisk::new(OverlayFaults::default());
        overlay.open(&from.join("file"), Access::Write).unwrap();
        overlay.rename(&from.join("file"), &to.join("file")).unwrap();
        [&to, &from].into_iter().for_each(|dir| overlay.sync_dir(dir).unwrap());
        assert!(to.join("file").exists() && !from.join("file").exists());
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
