//! The version and the commit of this program.

use std::sync::OnceLock;

/// Set at startup. If it were a constant of this crate, every commit would rebuild all crates that depend on it.
static COMMIT: OnceLock<&str> = OnceLock::new();

pub fn set_commit(commit: &'static str) {
    COMMIT.get_or_init(|| commit);
}

pub fn commit() -> &'static str {
    COMMIT.get().copied().unwrap_or("unknown")
}

/// For example, `0.3.0 (1a2b3c4d)`.
pub fn with_commit() -> String {
    format!("{} ({})", env!("CARGO_PKG_VERSION"), commit())
}
