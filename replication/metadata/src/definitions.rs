//! Definitions: keys and values whose contents the broker defines. They hold AMQP's exchanges, queues, bindings and
//! consumers. Unlike catalog entries, they belong to no topic, and a change can depend on all of them.

use bytes::Bytes;

pub type Definitions = imbl::OrdMap<Bytes, Bytes>;
/// Keys with their new values. `None` deletes the key.
pub type Edits = Vec<(Bytes, Option<Bytes>)>;
