//! The watch channel for openraft.
//!
//! A Raft task publishes its state on seven watch channels in each loop iteration, and so twice per batch. These
//! channels rarely have waiters. tokio's channel shards its waiters over eight locked lists, and each send takes all
//! eight locks. Sharding pays off with hundreds of waiters, but here it cost 5% of CPU time when producing to many
//! partitions. `WatchSender` therefore uses a single list.

use std::{
    mem,
    ops::Deref,
    sync::{
        Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
};

use openraft::{
    OptionalSend, OptionalSync,
    async_runtime::watch::{RecvError, SendError, Watch},
};
use tokio::sync::Notify;

/// A watch channel whose send takes one uncontended lock, and a second one only if a receiver is waiting.
#[derive(Debug)]
pub(crate) struct LeanWatch;

struct Shared<T> {
    slot: RwLock<Slot<T>>,
    changed: Notify,
    /// Whether a receiver may be waiting for `changed`.
    is_awaited: AtomicBool,
    senders: AtomicUsize,
    receivers: AtomicUsize,
}

struct Slot<T> {
    value: T,
    /// Rises with each change that receivers should see.
    version: u64,
    /// The last sender was dropped.
    closed: bool,
}

impl<T> Shared<T> {
    /// Wakes the waiting receivers. Call this after changing the slot.
    fn notify(&self) {
        let was_awaited = self.is_awaited.swap(false, Ordering::SeqCst);
        if was_awaited {
            self.changed.notify_waiters();
        }
    }

    /// A closure that panics under the lock cannot leave a half-changed value, so poisoning is ignored.
    fn read(&self) -> RwLockReadGuard<'_, Slot<T>> {
        self.slot.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn write(&self) -> RwLockWriteGuard<'_, Slot<T>> {
        self.slot.write().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A read guard for a watch channel's value. The value cannot change while the guard is held.
pub(crate) struct WatchRef<'a, T>(RwLockReadGuard<'a, Slot<T>>);

impl<T> Deref for WatchRef<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0.value
    }
}

impl Watch for LeanWatch {
    type Receiver<T: OptionalSend + OptionalSync> = WatchReceiver<T>;
    type Ref<'a, T: OptionalSend + 'a> = WatchRef<'a, T>;
    type Sender<T: OptionalSend + OptionalSync> = WatchSender<T>;

    fn channel<T: OptionalSend + OptionalSync>(init: T) -> (WatchSender<T>, WatchReceiver<T>) {
        let shared = Arc::new(Shared {
            slot: RwLock::new(Slot { value: init, version: 0, closed: false }),
            changed: Notify::new(),
            is_awaited: AtomicBool::new(false),
            senders: AtomicUsize::new(1),
            receivers: AtomicUsize::new(1),
        });
        (WatchSender(Arc::clone(&shared)), WatchReceiver { shared, seen: 0 })
    }
}

/// The half of the channel that sets the value.
pub(crate) struct WatchSender<T>(Arc<Shared<T>>);

impl<T> Clone for WatchSender<T> {
    fn clone(&self) -> Self {
        self.0.senders.fetch_add(1, Ordering::Relaxed);
        Self(Arc::clone(&self.0))
    }
}

impl<T> Drop for WatchSender<T> {
    fn drop(&mut self) {
        let was_last = self.0.senders.fetch_sub(1, Ordering::AcqRel) == 1;
        if was_last {
            self.0.write().closed = true;
            self.0.notify();
        }
    }
}

impl<T: OptionalSend + OptionalSync> openraft::async_runtime::watch::WatchSender<LeanWatch, T>
    for WatchSender<T>
{
    fn send(&self, value: T) -> Result<(), SendError<T>> {
        if self.0.receivers.load(Ordering::Acquire) == 0 {
            return Err(SendError(value));
        }

        let mut slot = self.0.write();
        let old = mem::replace(&mut slot.value, value);
        slot.version += 1;
        drop(slot);

        self.0.notify();
        // The old value's destructor runs outside the lock.
        drop(old);
        Ok(())
    }

    fn send_if_modified<F>(&self, modify: F) -> bool
    where
        F: FnOnce(&mut T) -> bool,
    {
        let mut slot = self.0.write();
        let modified = modify(&mut slot.value);
        if modified {
            slot.version += 1;
        }
        drop(slot);

        if modified {
            self.0.notify();
        }
        modified
    }

    fn borrow_watched(&self) -> WatchRef<'_, T> {
        WatchRef(self.0.read())
    }

    fn subscribe(&self) -> WatchReceiver<T> {
        self.0.receivers.fetch_add(1, Ordering::Relaxed);
        let seen = self.0.read().version;
        WatchReceiver { shared: Arc::clone(&self.0), seen }
    }
}

/// The half of the channel that reads the value and waits for changes.
pub(crate) struct WatchReceiver<T> {
    shared: Arc<Shared<T>>,
    /// Version of the value that this receiver has seen.
    seen: u64,
}

impl<T> Clone for WatchReceiver<T> {
    fn clone(&self) -> Self {
        self.shared.receivers.fetch_add(1, Ordering::Relaxed);
        Self { shared: Arc::clone(&self.shared), seen: self.seen }
    }
}

impl<T> Drop for WatchReceiver<T> {
    fn drop(&mut self) {
        self.shared.receivers.fetch_sub(1, Ordering::AcqRel);
    }
}

impl<T: OptionalSend + OptionalSync> openraft::async_runtime::watch::WatchReceiver<LeanWatch, T>
    for WatchReceiver<T>
{
    async fn changed(&mut self) -> Result<(), RecvError> {
        loop {
            // Create the `notified` future before checking the version, so that no later change is missed.
            let notified = self.shared.changed.notified();
            self.shared.is_awaited.store(true, Ordering::SeqCst);

            {
                let slot = self.shared.read();
                if slot.version != self.seen {
                    self.seen = slot.version;
                    return Ok(());
                }
                if slot.closed {
                    return Err(RecvError(()));
                }
            }

            notified.await;
        }
    }

    fn borrow_watched(&self) -> WatchRef<'_, T> {
        WatchRef(self.shared.read())
    }

    fn borrow_and_update(&mut self) -> WatchRef<'_, T> {
        let slot = self.shared.read();
        self.seen = slot.version;
        WatchRef(slot)
    }
}

#[cfg(test)]
mod tests {
    use openraft::async_runtime::watch::{WatchReceiver as _, WatchSender as _};

    use super::*;

    #[tokio::test]
    async fn receivers_see_the_last_value_before_close() {
        let (sender, mut receiver) = LeanWatch::channel(0);
        let other = sender.clone();
        let waiting = tokio::spawn(async move {
            let mut seen = Vec::new();
            while receiver.changed().await.is_ok() {
                seen.push(*receiver.borrow_watched());
            }
            seen
        });
        tokio::task::yield_now().await;
        drop(sender);
        tokio::task::yield_now().await;
        other.send(1).unwrap();
        drop(other);
        assert_eq!(waiting.await.unwrap(), [1]);
    }

    #[test]
    fn a_send_without_receivers_gives_the_value_back() {
        let (sender, receiver) = LeanWatch::channel(0);
        let second = receiver.clone();
        drop(receiver);
        sender.send(1).unwrap();
        drop(second);
        assert_eq!(sender.send(2), Err(SendError(2)));
        assert_eq!(*sender.borrow_watched(), 1);
        let mut late = sender.subscribe();
        sender.send(3).unwrap();
        assert_eq!(*late.borrow_and_update(), 3);
    }

    /// Each value is sent only after the previous one was seen, so a single lost wakeup hangs the test.
    #[tokio::test(flavor = "multi_thread", worker_threads = 4)]
    async fn no_wake_is_lost_between_threads() {
        const ROUNDS: u32 = 20_000;
        let (sender, mut receiver) = LeanWatch::channel(0);
        let (echo, mut echoed) = LeanWatch::channel(0);
        let responding = tokio::spawn(async move {
            loop {
                receiver.changed().await.unwrap();
                let value = *receiver.borrow_watched();
                echo.send(value).unwrap();
                if value == ROUNDS {
                    return;
                }
            }
        });
        for round in 1..=ROUNDS {
            sender.send(round).unwrap();
            while *echoed.borrow_watched() < round {
                echoed.changed().await.unwrap();
            }
        }
        responding.await.unwrap();
    }
}
