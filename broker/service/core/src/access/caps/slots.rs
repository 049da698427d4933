//! Counts what each user holds on this node.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex},
};

use crate::lock;

#[derive(Clone, Default)]
pub struct Slots(Arc<Mutex<HashMap<String, usize>>>);

/// Counts until it is dropped.
pub struct Slot {
    slots: Slots,
    user: String,
    /// How many the user held before this one.
    pub earlier: usize,
}

impl Slots {
    pub fn take(&self, user: &str) -> Slot {
        let mut counts = lock(&self.0);
        let count = counts.entry(user.to_owned()).or_default();
        *count += 1;
        Slot { slots: self.clone(), user: user.to_owned(), earlier: *count - 1 }
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut counts = lock(&self.slots.0);
        match counts.get_mut(&self.user) {
            Some(count) if *count > 1 => *count -= 1,
            _ => {
                counts.remove(&self.user);
            }
        }
    }
}
