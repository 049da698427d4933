//! Writes keys and certificates into a directory.

use std::{
    fmt::Display,
    fs::{self, File},
    io::{self, Write},
    os::unix::fs::{MetadataExt, OpenOptionsExt, fchown},
    path::{Path, PathBuf},
};

use alluvium_client::failure::{Exit, Failure};

const SECRET_MODE: u32 = 0o600;
const PUBLIC_MODE: u32 = 0o644;

pub(super) struct PemFile {
    pub(super) name: &'static str,
    pub(super) contents: String,
    pub(super) description: &'static str,
    /// Whether it holds a private key.
    pub(super) is_secret: bool,
}

/// Writes new files. Writes nothing if any of them already exists, since it may be in use.
pub(super) fn create(folder: &Path, files: &[PemFile]) -> Result<(), Failure> {
    if let Some(taken) = files.iter().map(|file| folder.join(file.name)).find(|path| path.exists()) {
        return Err(failed(&taken, "already exists; nothing was written"));
    }

    fs::create_dir_all(folder).map_err(|error| failed(folder, error))?;
    for file in files {
        let path = folder.join(file.name);
        let mode = if file.is_secret { SECRET_MODE } else { PUBLIC_MODE };
        write_new(&path, &file.contents, mode).map_err(|error| failed(&path, error))?;
    }
    Ok(())
}

/// Replaces each file atomically, with the same mode and owner. All are written before the first is replaced.
pub(super) fn replace(folder: &Path, files: &[PemFile]) -> Result<(), Failure> {
    let mut replacements = Vec::new();
    for file in files {
        let path = folder.join(file.name);
        replacements.push(Replacement::write(&path, &file.contents).map_err(|error| failed(&path, error))?);
    }

    for replacement in &replacements {
        let Replacement { temporary, target } = replacement;
        fs::rename(temporary, target).map_err(|error| failed(target, error))?;
    }
    Ok(())
}

/// A file's next contents, in a temporary file beside it.
struct Replacement {
    temporary: PathBuf,
    target: PathBuf,
}

impl Replacement {
    fn write(path: &Path, contents: &str) -> io::Result<Self> {
        // Replace the file that a symbolic link points to, and keep the link.
        let target = fs::canonicalize(path)?;
        let present = fs::metadata(&target)?;
        let temporary = target.with_extension(format!("{}.tmp", uuid::Uuid::new_v4()));
        let replacement = Self { temporary, target };

        let file = write_new(&replacement.temporary, contents, SECRET_MODE)?;
        fchown(&file, Some(present.uid()), Some(present.gid()))?;
        file.set_permissions(present.permissions())?;
        file.sync_all()?;
        Ok(replacement)
    }
}

impl Drop for Replacement {
    fn drop(&mut self) {
        // After the rename, there is nothing to remove.
        let _ = fs::remove_file(&self.temporary);
    }
}

fn write_new(path: &Path, contents: &str, mode: u32) -> io::Result<File> {
    let mut file = File::options().write(true).create_new(true).mode(mode).open(path)?;
    file.write_all(contents.as_bytes())?;
    Ok(file)
}

pub(super) fn failed(path: &Path, reason: impl Display) -> Failure {
    let name = path.display().to_string();
    Failure::local(Exit::Failed, "SYSTEM", &name, format!("{name}: {reason}"))
}
