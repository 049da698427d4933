//! Caches parsed schemas by ID. All images (states of the registry) of one schemas topic share a cache, because an ID
//! keeps its meaning.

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
    /// The oldest is first, and is evicted first.
    insertions: VecDeque<Insertion>,
    memory: usize,
}

struct Insertion {
    id: i32,
    memory: usize,
}

impl Cache {
    pub(super) fn get(&self, id: i32) -> Option<Arc<Schema>> {
        self.lock().schemas.get(&id).cloned()
    }

    pub(super) fn memory(&self) -> usize {
        self.lock().memory
    }

    /// Adds a schema, and evicts others to stay within `max_bytes`. A schema that exceeds it alone is still added.
    pub(super) fn insert(&self, id: i32, schema: &Arc<Schema>, max_bytes: usize) {
        let memory = schema.memory();
        let mut contents = self.lock();
        if contents.schemas.contains_key(&id) {
            return;
        }

        let mut evicted = Vec::new();
        while contents.memory + memory > max_bytes
            && let Some(oldest) = contents.insertions.pop_front()
        {
            contents.memory -= oldest.memory;
            evicted.push(contents.schemas.remove(&oldest.id));
        }

        contents.schemas.insert(id, Arc::clone(schema));
        contents.insertions.push_back(Insertion { id, memory });
        contents.memory += memory;

        // Free the evicted schemas outside the lock.
        drop(contents);
        drop(evicted);
    }

    fn lock(&self) -> MutexGuard<'_, Contents> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
