//! What the modules above `Broker` add to it at startup: their state, their background tasks, and their implementations
//! of the traits that lower modules call.

use std::{
    any::{Any, TypeId, type_name},
    sync::{Arc, Weak},
};

use futures_util::{FutureExt, future::BoxFuture};
use replication::supervise;

use super::Broker;
use crate::{memory::pools::Pool, tasks};

/// Returns the bytes of a pool that are in use.
type Meter = fn(&Broker) -> usize;
type Task = Arc<dyn Fn(Weak<Broker>) -> BoxFuture<'static, ()> + Send + Sync>;

#[derive(Default)]
pub(super) struct Registry {
    /// Sorted by type.
    values: Vec<(TypeId, Box<dyn Any + Send + Sync>)>,
    tasks: Vec<(&'static str, Task)>,
    meters: Vec<(Pool, Meter)>,
}

impl Registry {
    fn position(&self, id: TypeId) -> Result<usize, usize> {
        self.values.binary_search_by_key(&id, |(id, _)| *id)
    }

    fn get<T: Any>(&self) -> Option<&T> {
        let at = self.position(TypeId::of::<T>()).ok()?;
        let (_, value) = &self.values[at];
        value.downcast_ref()
    }
}

impl Broker {
    /// A module's state.
    ///
    /// # Panics
    /// If the module is not registered.
    pub(crate) fn state<T: Any>(&self) -> &T {
        self.registry.get().unwrap_or_else(|| panic!("{} is not registered", type_name::<T>()))
    }

    /// The implementations of a trait, in the order of their registration.
    pub(crate) fn extensions<T: ?Sized + 'static>(&self) -> &[&'static T] {
        self.registry.get::<Vec<&T>>().map_or(&[], Vec::as_slice)
    }

    /// Replaces any earlier state of this type.
    pub(crate) fn set_state<T: Any + Send + Sync>(&mut self, state: T) {
        let id = TypeId::of::<T>();
        match self.registry.position(id) {
            Ok(at) => self.registry.values[at].1 = Box::new(state),
            Err(at) => self.registry.values.insert(at, (id, Box::new(state))),
        }
    }

    pub(crate) fn extend<T: ?Sized + Sync + 'static>(&mut self, extension: &'static T) {
        self.set_state([self.extensions(), &[extension]].concat());
    }

    pub(crate) fn add_meter(&mut self, pool: Pool, meter: Meter) {
        self.registry.meters.push((pool, meter));
    }

    /// The bytes in use of each pool.
    pub(crate) fn memory_usage(&self) -> impl Iterator<Item = (Pool, usize)> {
        self.registry.meters.iter().map(|(pool, meter)| (*pool, meter(self)))
    }

    /// Adds a loop that is restarted if it panics. It must end when the broker is dropped.
    pub(crate) fn add_task<F>(&mut self, name: &'static str, run: fn(Weak<Self>) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        self.registry.tasks.push((name, Arc::new(move |broker| run(broker).boxed())));
    }

    #[cfg(test)]
    pub(crate) fn keep_only_task(&mut self, name: &str) {
        self.registry.tasks.retain(|(task_name, _)| *task_name == name);
    }

    pub(crate) fn spawn_tasks(self: &Arc<Self>) {
        for (name, run) in self.registry.tasks.iter().cloned() {
            let broker = Arc::downgrade(self);
            tasks::spawn(supervise(name, move || run(Weak::clone(&broker))));
        }
    }
}
