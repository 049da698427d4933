//! Keeps a port's certificates in step with their files.
//!
//! New files are used only if clients would accept them at least as well as the old ones. The comparison lets a port go on
//! with what its clients are known to tolerate, such as a CA that this node does not have.

use std::{
    fs,
    os::unix::fs::MetadataExt,
    sync::{Arc, Weak},
    time::Duration,
};

use tokio::time::Instant;

use super::{
    Flaw, Tls, TlsSettings,
    pem::{files, names},
    read,
};

const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// A rejected certificate may become valid with time.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// What shows a change of the files' contents or permissions.
pub(super) type Stamps = Vec<Option<(i64, i64, u64, u64)>>;

pub(super) fn stamps(settings: &TlsSettings) -> Stamps {
    let stamp = |file: fs::Metadata| (file.ctime(), file.ctime_nsec(), file.ino(), file.len());
    settings
        .keystore
        .iter()
        .chain(&settings.truststore)
        .map(|path| fs::metadata(path).map(stamp).ok())
        .collect()
}

pub(super) async fn watch(tls: Weak<Tls>, mut seen: Stamps) {
    let mut tried = Instant::now();
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let Some(tls) = tls.upgrade() else { return };
        let settings = tls.loaded.load().settings.clone();
        let before = std::mem::replace(&mut seen, stamps(&settings));
        let earlier_rejection = tls.rejection();
        if before == seen && (earlier_rejection.is_none() || tried.elapsed() < RETRY_INTERVAL) {
            continue;
        }

        tried = Instant::now();
        let rejection = tls.reload(&settings).err();
        match &rejection {
            None => tracing::info!("reloaded certificates: {}", names(&files(&settings.keystore))),
            Some(reason) if before != seen => {
                tracing::error!("reload failed; the old certificates stay in use: {reason}");
            }
            Some(_) => {}
        }
        tls.rejection.store(rejection.map(Arc::new));
    }
}

impl Tls {
    /// Applies other settings, unless they are in use.
    ///
    /// # Errors
    /// As [`Tls::start`], or the files have a certificate that clients would reject.
    pub fn configure(&self, settings: &TlsSettings) -> Result<(), String> {
        if self.loaded.load().settings == *settings { Ok(()) } else { self.reload(settings) }
    }

    /// Why the files are not in use. A restart would use them, or fail.
    pub fn rejection(&self) -> Option<String> {
        self.rejection.load().as_deref().cloned()
    }

    fn reload(&self, settings: &TlsSettings) -> Result<(), String> {
        let old = self.loaded.load();
        let new = read(settings, &self.audience)?;

        // The truststore of a listener is about its clients, and may change by itself.
        if self.audience.is_peers || new.own.chain != old.own.chain {
            let mut known = old.own.flaws();
            // Clients may have a CA that this node lacks, but nothing says that they have a second one.
            if new.own.has_other_ca_than(&old.own) {
                known.retain(|flaw| *flaw != Flaw::Issuer);
            }
            if let Some(flaw) = new.own.flaws().into_iter().find(|flaw| !known.contains(flaw)) {
                return Err(format!("{}: {flaw}", names(&files(&settings.keystore))));
            }
        }
        self.loaded.store(Arc::new(new));
        self.publish_expiry();
        Ok(())
    }

    pub(super) fn publish_expiry(&self) {
        if let Some(seconds) = self.loaded.load().own.expiry {
            self.expiry.set(seconds);
        }
    }
}
