//! The state of a schema registry, which is a function of the records in the schemas topic.
//!
//! ```text
//! record -> Image::apply                     on every node
//! Change -> Image::decide -> records         on the leader of the topic's partition, one at a time
//! ```
//!
//! Two invariants hold:
//!
//! 1. An ID never means two schemas, and a new ID is above all that were ever stored. Both survive compaction, because
//!    a permanent deletion leaves a record with the ID.
//! 2. A version stays as long as another version references it.
//!
//! Read `record` and `image` first, and then `change`, which leads to `registration` and `deletion`.

mod attachment;
mod cache;
mod capacity;
mod change;
mod deletion;
mod error;
mod image;
mod record;
mod registration;
mod settings;
mod version;

pub use self::{
    attachment::Attachment,
    capacity::{MemoryLimits, topic_of},
    change::{Change, Decision, NewSchema, Outcome, subject_name},
    error::{Code, RegistryError},
    image::{Image, is_in_context},
    record::{Record, SchemaValue},
    registration::Spelling,
    settings::{Config, Mode},
    version::{Entry, Version, Wanted},
};
