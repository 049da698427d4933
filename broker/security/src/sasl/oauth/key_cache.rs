//! Keeps the issuer's last public keys in a file, so that a broker that restarts while the issuer is down still accepts its tokens.

use std::{
    fs,
    io::{self, ErrorKind},
    path::{Path, PathBuf},
};

use super::OauthSettings;

#[derive(Clone)]
pub(super) struct KeyCache(PathBuf);

impl KeyCache {
    /// Only single sign-on and groups have one. Other settings for the keys get another file.
    pub(super) fn of(settings: &OauthSettings, directory: &Path) -> Option<Self> {
        let is_wanted = settings.sign_on.is_some() || settings.groups_claim.is_some();
        let source = format!("{} {}", settings.url, settings.issuer.as_deref().unwrap_or_default());
        let name: String =
            crate::sha256(source.as_bytes())[..16].iter().map(|byte| format!("{byte:02x}")).collect();
        (is_wanted && !settings.url.starts_with("file:"))
            .then(|| Self(directory.join(name).with_extension("json")))
    }

    pub(super) fn read(&self) -> Option<Vec<u8>> {
        fs::read(&self.0).ok()
    }

    /// Fails with `NotFound` while the data directory does not exist.
    pub(super) fn write(&self, keys: &[u8]) -> io::Result<()> {
        if self.read().is_some_and(|known| known == keys) {
            return Ok(());
        }
        match fs::create_dir(self.0.parent().unwrap_or(&self.0)) {
            Err(error) if error.kind() != ErrorKind::AlreadyExists => return Err(error),
            _ => {}
        }

        // Several listeners may have the same issuer.
        let temporary = self.0.with_extension(format!("{:x}.tmp", getrandom::u32().unwrap_or_default()));
        let written = fs::write(&temporary, keys).and_then(|()| fs::rename(&temporary, &self.0));
        written.inspect_err(|_| _ = fs::remove_file(&temporary))
    }
}
