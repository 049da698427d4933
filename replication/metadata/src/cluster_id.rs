//! The ID under which a cluster continues after a restored one has taken its archive over.
//!
//! Its nodes learn that ID one by one, and some may be down meanwhile. So the ID shows which one it follows: it begins with
//! random characters, and ends with a checksum of those and the former ID.

use log_store::{batch::Crc32c, data_directory::kafka_uuid};
use uuid::Uuid;

/// These encode 12 of an ID's 16 bytes.
const RANDOM_CHARACTERS: usize = 16;

/// A new ID that [`follows`] `former`.
pub fn following(former: &str, random: u128) -> String {
    with_checksum(former, &kafka_uuid(Uuid::from_u128(random))[..RANDOM_CHARACTERS])
}

pub fn follows(id: &str, former: &str) -> bool {
    id.get(..RANDOM_CHARACTERS).is_some_and(|random| with_checksum(former, random) == id)
}

/// Whether these are one cluster's IDs before and after the change, in either order.
pub fn are_consecutive(one: &str, other: &str) -> bool {
    follows(one, other) || follows(other, one)
}

fn with_checksum(former: &str, random: &str) -> String {
    let mut crc = Crc32c::default();
    crc.update(former.as_bytes());
    crc.update(random.as_bytes());

    let checksum = kafka_uuid(Uuid::from_u128(crc.finish().into()));
    format!("{random}{}", &checksum[RANDOM_CHARACTERS..])
}
