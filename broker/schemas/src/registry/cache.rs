//! Parsed schemas by ID. All images of one topic share a cache, because an ID keeps its meaning.

use std::{
    collections::{HashMap, VecDeque},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use crate::Schema;

#[derive(Clone, Default)]
pub(super) struct Cache(Arc<Mutex<Contents>>);

#[derive(Default)]
struct Contents {
    schemas: HashMap<i32, Arc<Schema>>,
    /// The oldest first, each with its memory.
    order: VecDeque<(i32, usize)>,
    memory: usize,
}

impl Cache {
    fn lock(&self) -> MutexGuard<'_, Contents> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn get(&self, id: i32) -> Option<Arc<Schema>> {
        self.lock().schemas.get(&id).cloned()
    }

    pub(super) fn memory(&self) -> usize {
        self.lock().memory
    }

    pub(super) fn insert(&self, id: i32, schema: &Arc<Schema>, max_bytes: usize) {
        let (memory, mut contents, mut evicted) = (schema.memory(), self.lock(), Vec::new());
        if contents.schemas.contains_key(&id) {
            return;
        }
        while contents.memory + memory > max_bytes
            && let Some((oldest, freed)) = contents.order.pop_front()
        {
            contents.memory -= freed;
            evicted.push(contents.schemas.remove(&oldest));
        }
        contents.schemas.insert(id, Arc::clone(schema));
        contents.order.push_back((id, memory));
        contents.memory += memory;
        // Free the evicted schemas outside the lock.
        drop(contents);
    }
}
