//! Coverage marks: they name the rare paths, so that a randomized test can show that it has entered them.
//!
//! Marks are counted only while [thresholds](crate::threshold) are drawn. A test learns which marks exist from the
//! source files, so a mark's name must be a string literal.

use std::{
    collections::BTreeMap,
    fs, io,
    path::Path,
    sync::{Mutex, PoisonError},
};

use crate::threshold;

/// A process logs this text and the name when it first reaches a mark.
pub const LOG_PREFIX: &str = "coverage mark: ";

static COUNTS: Mutex<BTreeMap<&'static str, u64>> = Mutex::new(BTreeMap::new());

#[inline]
pub fn mark(name: &'static str) {
    mark_if(name, || true);
}

/// Like [`mark`], with a condition that is not evaluated in production.
#[inline]
pub fn mark_if(name: &'static str, is_reached: impl FnOnce() -> bool) {
    if threshold::seed().is_some() && is_reached() {
        add(name);
    }
}

fn add(name: &'static str) {
    let mut counts = COUNTS.lock().unwrap_or_else(PoisonError::into_inner);
    let count = counts.entry(name).or_default();
    *count += 1;
    if *count == 1 {
        tracing::info!("{LOG_PREFIX}{name}");
    }
}

/// How often this process has reached a mark.
pub fn count(name: &str) -> u64 {
    COUNTS.lock().unwrap_or_else(PoisonError::into_inner).get(name).copied().unwrap_or(0)
}

/// The names of the marks in the Rust files below `path`.
///
/// # Errors
/// A file cannot be read.
pub fn marks_in(path: &Path) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    if path.is_dir() {
        for entry in fs::read_dir(path)? {
            names.extend(marks_in(&entry?.path())?);
        }
    } else if path.extension().is_some_and(|extension| extension == "rs") {
        names = marks_in_source(&fs::read_to_string(path)?);
    }

    names.sort();
    Ok(names)
}

/// The first string literal after each call of [`mark`] or [`mark_if`].
fn marks_in_source(source: &str) -> Vec<String> {
    // In two parts, so that this line does not count as a mark.
    const CALL_PREFIX: &str = concat!("coverage::", "mark");

    let mut names = Vec::new();
    for after_prefix in source.split(CALL_PREFIX).skip(1) {
        let is_call = after_prefix.starts_with(['(', '_']);
        if is_call && let Some(name) = after_prefix.split('"').nth(1) {
            names.push(name.to_owned());
        }
    }
    names
}
