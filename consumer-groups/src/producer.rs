//! The identity of a transactional producer, which both coordinators track.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A producer ID. A type of its own, because it is often passed beside a time or an offset.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ProducerId(pub i64);

impl ProducerId {
    /// Kafka's value for "no producer ID".
    pub const NONE: Self = Self(-1);

    /// The number that requests and record batches carry.
    pub const fn get(self) -> i64 {
        self.0
    }
}

impl fmt::Display for ProducerId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(formatter)
    }
}

/// A producer's ID and epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Producer {
    pub id: ProducerId,
    pub epoch: i16,
}

impl Producer {
    /// The producer that a request or a record batch names.
    pub const fn from_wire(id: i64, epoch: i16) -> Self {
        Self { id: ProducerId(id), epoch }
    }
}
