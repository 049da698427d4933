//! Stores profiles in `profiles.toml`, beside the user's `alluvium.toml`. A *profile* is a named set of client settings,
//! such as a cluster's addresses and credentials.

use std::{
    collections::BTreeMap,
    fs::{self, File, OpenOptions, Permissions},
    io::{self, ErrorKind, Write},
    os::unix::fs::{OpenOptionsExt, PermissionsExt},
    path::{Path, PathBuf},
};

use alluvium_client::failure::{Exit, Failure};
use alluvium_config::config_files;
use alluvium_formats::text_input::decode_text;
use serde::{Deserialize, Serialize};

use crate::settings::{exposure, is_secret};

const FILE_MODE: u32 = 0o600;
const DIRECTORY_MODE: u32 = 0o700;

/// A profile's client settings, by name.
pub type Values = BTreeMap<String, String>;

#[derive(Default, Deserialize, Serialize)]
pub struct Store {
    #[serde(skip)]
    path: PathBuf,
    /// The profile that applies when a command names none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub selected: Option<String>,
    #[serde(default)]
    pub profiles: BTreeMap<String, Values>,
}

impl Store {
    /// The name of the failure for a file that this user may not read.
    pub const FORBIDDEN: &str = "PERMISSION_DENIED";

    /// Reads the file. Without one, the store is empty.
    pub fn read(env: &dyn Fn(&str) -> Option<String>) -> Result<Self, Failure> {
        let Some(path) = location(env) else { return Ok(Self::default()) };
        let file = path.display().to_string();
        let invalid = |reason: String| {
            Failure::usage(&file, format!("{file}: {reason}"))
                .hint("correct the file, or pass --profile none")
        };

        let bytes = match fs::read(&path) {
            Ok(bytes) => bytes,
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
                Vec::new()
            }
            Err(error) if error.kind() == ErrorKind::PermissionDenied => {
                return Err(Failure::local(Exit::Usage, Self::FORBIDDEN, &file, format!("{file}: {error}")));
            }
            Err(error) => return Err(invalid(error.to_string())),
        };
        let text = decode_text(&bytes).map_err(invalid)?;

        // The parser's own message may quote a secret.
        let store: Self = toml::from_str(&text).map_err(|error| {
            let start = error.span().map_or(0, |span| span.start);
            let line = 1 + text.bytes().take(start).filter(|byte| *byte == b'\n').count();
            invalid(format!("line {line} is invalid: expected [profiles.NAME] or KEY = \"VALUE\""))
        })?;
        Ok(Self { path, ..store })
    }

    /// Reads the file, applies `change` and replaces the file. A lock keeps concurrent commands from losing a change.
    pub fn update(
        env: &dyn Fn(&str) -> Option<String>,
        change: impl FnOnce(&mut Self) -> Result<(), Failure>,
    ) -> Result<Self, Failure> {
        let path = location(env)
            .ok_or_else(|| Failure::usage("HOME", "profiles need HOME or XDG_CONFIG_HOME to be set"))?;
        let file = path.display().to_string();
        let failed = |error: io::Error| {
            Failure::local(Exit::Failed, "FILE", &file, format!("cannot write {file}: {error}"))
        };

        let directory = lock_directory(path.parent().unwrap_or(&path)).map_err(failed)?;
        let mut store = Self::read(env)?;
        change(&mut store)?;

        store.write().and_then(|()| directory.sync_all()).map_err(failed)?;
        Ok(store)
    }

    fn write(&self) -> io::Result<()> {
        write_privately(&self.path, &toml::to_string(self).map_err(io::Error::other)?)
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn get(&self, name: &str) -> Result<&Values, Failure> {
        self.profiles.get(name).ok_or_else(|| {
            // Not `Exit::NotFound`, which a script would take for a missing topic.
            Failure::usage(name, format!("there is no profile '{name}'")).hint("alluvium profile list")
        })
    }

    /// The warning, if other users can read a secret in the file.
    pub fn exposure(&self) -> Option<String> {
        let has_secret = self.profiles.values().flatten().any(|(name, value)| is_secret(name, value));
        if has_secret { exposure(&self.path) } else { None }
    }
}

/// Replaces a file by one that only its owner can read. The directory must be locked.
pub fn write_privately(path: &Path, text: &str) -> io::Result<()> {
    let temporary = path.with_extension("toml.new");

    // An interrupted command may have left one.
    let _ = fs::remove_file(&temporary);
    let mut file = OpenOptions::new().write(true).create_new(true).mode(FILE_MODE).open(&temporary)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;

    fs::rename(&temporary, path)
}

/// The path of the file; `None` for a user without a home directory.
pub fn location(env: &dyn Fn(&str) -> Option<String>) -> Option<PathBuf> {
    // The user's configuration file is the one that is listed only if the environment has a home directory.
    let for_everybody = config_files(&|_| None);
    let of_user = config_files(env).into_iter().find(|file| !for_everybody.contains(file))?;
    Some(of_user.with_file_name("profiles.toml"))
}

/// Creates the directory, makes it private, and locks it until the result is dropped.
pub fn lock_directory(path: &Path) -> io::Result<File> {
    fs::create_dir_all(path)?;
    fs::set_permissions(path, Permissions::from_mode(DIRECTORY_MODE))?;

    let directory = File::open(path)?;
    directory.lock()?;
    Ok(directory)
}
