//! A low-memory MPSC channel for openraft.
//!
//! Each Raft group has four channels. tokio's channel allocates and cycles through blocks of 32 slots, which cost 36 KB
//! per idle group. This channel grows only to the peak number of queued messages.

use std::{
    collections::VecDeque,
    future::poll_fn,
    mem,
    sync::{Arc, Mutex, MutexGuard},
    task::{Poll, Waker},
};

use openraft::{
    OptionalSend,
    async_runtime::{Mpsc, MpscReceiver, MpscSender, MpscWeakSender, SendError, TryRecvError},
};
use tokio::{sync::Notify, task::coop::cooperative};

use crate::lock;

/// The queue shrinks to this capacity when the receiver goes idle.
const KEPT_SLOTS: usize = 16;

/// The capacity of a Raft task's queue to its state machine. openraft's other queues have other capacities.
///
/// The Raft task yields after it sends on this queue. The state machine then applies the entries at once, and its result
/// is ready within the Raft task's current turn. A turn of its own would publish all metrics once more.
pub(crate) const STATE_MACHINE_SLOTS: usize = 1000;

/// An MPSC channel that allocates slots on demand.
pub(crate) struct LeanQueue;

struct Shared<T> {
    state: Mutex<State<T>>,
    capacity: usize,
    /// Notified when a full channel gets a free slot, or is closed.
    has_room: Notify,
}

struct State<T> {
    messages: VecDeque<T>,
    senders: usize,
    /// The receiver was dropped.
    is_closed: bool,
    /// Set while the receiver waits for a message.
    receiver_waker: Option<Waker>,
}

/// Sends messages, and keeps the channel open.
pub(crate) struct Sender<T>(Arc<Shared<T>>);
/// Can be upgraded to a `Sender` while any `Sender` exists.
pub(crate) struct WeakSender<T>(Arc<Shared<T>>);
pub(crate) struct Receiver<T>(Arc<Shared<T>>);

impl Mpsc for LeanQueue {
    type Receiver<T: OptionalSend> = Receiver<T>;
    type Sender<T: OptionalSend> = Sender<T>;
    type WeakSender<T: OptionalSend> = WeakSender<T>;

    fn channel<T: OptionalSend>(buffer: usize) -> (Sender<T>, Receiver<T>) {
        let state = Mutex::new(State {
            messages: VecDeque::new(),
            senders: 1,
            is_closed: false,
            receiver_waker: None,
        });
        let shared = Arc::new(Shared { state, capacity: buffer, has_room: Notify::new() });
        (Sender(Arc::clone(&shared)), Receiver(shared))
    }
}

impl<T: OptionalSend> MpscSender<LeanQueue, T> for Sender<T> {
    async fn send(&self, message: T) -> Result<(), SendError<T>> {
        loop {
            let has_room = {
                let mut state = lock(&self.0.state);
                if state.is_closed {
                    return Err(SendError(message));
                }

                if state.messages.len() < self.0.capacity {
                    // `push_back` alone would allocate several slots.
                    if state.messages.capacity() == 0 {
                        state.messages.reserve_exact(1);
                    }
                    state.messages.push_back(message);
                    unlock_and_wake_receiver(state);
                    break;
                }

                // Create the future under the lock, so that no notification is missed.
                self.0.has_room.notified()
            };
            has_room.await;
        }

        if self.0.capacity == STATE_MACHINE_SLOTS {
            let_woken_tasks_run().await;
        }
        Ok(())
    }

    fn downgrade(&self) -> WeakSender<T> {
        WeakSender(Arc::clone(&self.0))
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        lock(&self.0.state).senders += 1;
        Self(Arc::clone(&self.0))
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        let mut state = lock(&self.0.state);
        state.senders -= 1;
        if state.senders == 0 {
            unlock_and_wake_receiver(state);
        }
    }
}

/// Continues after the tasks that are already woken. `tokio::task::yield_now` would also wait for a poll of the sockets.
fn let_woken_tasks_run() -> impl Future<Output = ()> {
    let mut has_yielded = false;
    poll_fn(move |context| {
        if mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
}

/// Releases the lock first, so that the woken receiver does not block on it.
fn unlock_and_wake_receiver<T>(mut state: MutexGuard<'_, State<T>>) {
    let waker = state.receiver_waker.take();
    drop(state);

    if let Some(waker) = waker {
        waker.wake();
    }
}

impl<T: OptionalSend> MpscWeakSender<LeanQueue, T> for WeakSender<T> {
    fn upgrade(&self) -> Option<Sender<T>> {
        let mut state = lock(&self.0.state);
        if state.senders == 0 {
            return None;
        }

        state.senders += 1;
        Some(Sender(Arc::clone(&self.0)))
    }
}

impl<T> Clone for WeakSender<T> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<T> Receiver<T> {
    /// Pops the next message, or registers `waker` if there is none.
    fn next(&self, waker: Option<&Waker>) -> Result<T, TryRecvError> {
        let mut state = lock(&self.0.state);
        if let Some(message) = state.messages.pop_front() {
            let was_full = state.messages.len() + 1 == self.0.capacity;
            if was_full {
                drop(state);
                self.0.has_room.notify_waiters();
            }
            return Ok(message);
        }

        if state.senders == 0 {
            return Err(TryRecvError::Disconnected);
        }

        if let Some(waker) = waker {
            match &mut state.receiver_waker {
                Some(registered) => registered.clone_from(waker),
                None => state.receiver_waker = Some(waker.clone()),
            }
            state.messages.shrink_to(KEPT_SLOTS);
        }
        Err(TryRecvError::Empty)
    }
}

impl<T: OptionalSend> MpscReceiver<T> for Receiver<T> {
    fn recv(&mut self) -> impl Future<Output = Option<T>> + OptionalSend {
        cooperative(poll_fn(|context| match self.next(Some(context.waker())) {
            Err(TryRecvError::Empty) => Poll::Pending,
            next => Poll::Ready(next.ok()),
        }))
    }

    fn try_recv(&mut self) -> Result<T, TryRecvError> {
        self.next(None)
    }
}

impl<T> Drop for Receiver<T> {
    fn drop(&mut self) {
        let mut state = lock(&self.0.state);
        state.is_closed = true;
        let messages = mem::take(&mut state.messages);
        let waker = state.receiver_waker.take();
        drop(state);

        self.0.has_room.notify_waiters();
        // Dropping a message runs its completion, so drop the messages only after releasing the lock.
        drop(messages);
        drop(waker);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    /// When a Raft task exits, its queued messages must be dropped, because dropping them is what fails the pending
    /// appends.
    #[tokio::test]
    async fn dropping_the_receiver_drops_messages_and_wakes_senders() {
        let (sender, receiver) = LeanQueue::channel(1);
        let message = Arc::new(());
        assert!(sender.send(Arc::clone(&message)).await.is_ok());
        let mut second = Box::pin(sender.send(Arc::new(())));
        assert!(second.as_mut().now_or_never().is_none(), "the channel is full");
        drop(receiver);
        assert_eq!(Arc::strong_count(&message), 1);
        assert!(second.await.is_err());
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 4)]
    async fn messages_of_several_threads_arrive_in_order() {
        let (sender, mut receiver) = LeanQueue::channel(2);
        for (from, sender) in vec![sender; 3].into_iter().enumerate() {
            tokio::spawn(async move {
                for number in 0..5000 {
                    assert!(sender.send((from, number)).await.is_ok());
                }
            });
        }
        let mut next = [0; 3];
        while let Some((from, number)) = receiver.recv().await {
            assert_eq!(number, next[from]);
            next[from] += 1;
        }
        assert_eq!(next, [5000; 3]);
    }
}
