//! Limits the length of the lists in a request while they are parsed.

use std::fmt;

use serde::de::{DeserializeOwned, Deserializer, Error, SeqAccess, Visitor};

/// Maximum number of records, or of receipts (the tokens that acknowledge queue messages), in a request.
pub const MAX_ITEMS: usize = 250_000;

/// Deserializes a list.
///
/// # Errors
/// As soon as the list exceeds [`MAX_ITEMS`].
pub fn bounded<'a, D: Deserializer<'a>, T: DeserializeOwned>(list: D) -> Result<Vec<T>, D::Error> {
    list.deserialize_seq(Items(Vec::new()))
}

struct Items<T>(Vec<T>);

impl<'a, T: DeserializeOwned> Visitor<'a> for Items<T> {
    type Value = Vec<T>;

    fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "a list of at most {MAX_ITEMS} items")
    }

    fn visit_seq<A: SeqAccess<'a>>(mut self, mut items: A) -> Result<Vec<T>, A::Error> {
        while let Some(item) = items.next_element()? {
            if self.0.len() == MAX_ITEMS {
                return Err(Error::invalid_length(MAX_ITEMS + 1, &self));
            }
            self.0.push(item);
        }
        Ok(self.0)
    }
}
