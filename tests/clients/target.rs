//! The broker under test, and names for topics and groups that no other test uses.

use std::sync::atomic::{AtomicU32, Ordering};

use crate::support::broker::Broker;

/// The broker under test.
pub(crate) struct Target {
    /// `host:port`.
    pub(crate) bootstrap: String,
    /// True if the test started this broker, false if it is external.
    pub(crate) ours: bool,
    _broker: Option<Broker>,
}

impl Target {
    /// Starts a broker, unless `ALLUVIUM_TEST_BOOTSTRAP` gives an external one.
    pub(crate) fn start() -> Self {
        if let Ok(bootstrap) = std::env::var("ALLUVIUM_TEST_BOOTSTRAP") {
            return Self { bootstrap, ours: false, _broker: None };
        }
        let broker = Broker::ephemeral();
        Self { bootstrap: broker.bootstrap.clone(), ours: true, _broker: Some(broker) }
    }
}

impl Target {
    /// Chooses the expected output of a tool that prints a partition's leader and replicas. If the test started its own
    /// single broker, returns the full text, `alone`. An external cluster's replica assignment is unknown, so in that
    /// case returns only the prefix `beginning`.
    pub(crate) fn placed<'a>(&self, alone: &'a str, beginning: &'a str) -> &'a str {
        if self.ours { alone } else { beginning }
    }
}

/// A unique name with the prefix `what`.
pub(crate) fn fresh(what: &str) -> String {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    format!("{what}-{}-{}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed))
}
