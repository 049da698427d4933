//! The runtime for openraft: tokio, with channels of our own that suit thousands of groups on one thread.

mod queue;
mod watch;

use std::time::Duration;

use openraft::{OptionalSend, async_runtime::AsyncRuntime};
use openraft_rt_tokio::TokioRuntime;

pub(crate) use self::queue::STATE_MACHINE_SLOTS;
use self::{queue::LeanQueue, watch::LeanWatch};
use crate::tasks;

/// tokio with [`LeanQueue`] and [`LeanWatch`].
#[derive(Debug)]
pub(crate) struct Runtime(TokioRuntime);

impl AsyncRuntime for Runtime {
    type Instant = <TokioRuntime as AsyncRuntime>::Instant;
    type JoinError = <TokioRuntime as AsyncRuntime>::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::JoinHandle<T>;
    type Mpsc = LeanQueue;
    type Mutex<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::Mutex<T>;
    type Oneshot = <TokioRuntime as AsyncRuntime>::Oneshot;
    type Sleep = <TokioRuntime as AsyncRuntime>::Sleep;
    #[cfg(not(test))]
    type ThreadLocalRng = <TokioRuntime as AsyncRuntime>::ThreadLocalRng;
    #[cfg(test)]
    type ThreadLocalRng = rand::rngs::SmallRng;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = <TokioRuntime as AsyncRuntime>::Timeout<R, T>;
    type TimeoutError = <TokioRuntime as AsyncRuntime>::TimeoutError;
    type Watch = LeanWatch;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        tasks::spawn(future)
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        TokioRuntime::sleep(duration)
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        TokioRuntime::sleep_until(deadline)
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(
        duration: Duration,
        future: F,
    ) -> Self::Timeout<R, F> {
        TokioRuntime::timeout(duration, future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(
        deadline: Self::Instant,
        future: F,
    ) -> Self::Timeout<R, F> {
        TokioRuntime::timeout_at(deadline, future)
    }

    fn is_panic(join_error: &Self::JoinError) -> bool {
        TokioRuntime::is_panic(join_error)
    }

    #[cfg(not(test))]
    fn thread_rng() -> Self::ThreadLocalRng {
        TokioRuntime::thread_rng()
    }

    #[cfg(test)]
    fn thread_rng() -> Self::ThreadLocalRng {
        rand::SeedableRng::seed_from_u64(chance::next())
    }

    fn new(threads: usize) -> Self {
        Self(TokioRuntime::new(threads))
    }

    fn block_on<F, T>(&mut self, future: F) -> T
    where
        F: Future<Output = T>,
    {
        self.0.block_on(future)
    }
}

/// Seeded randomness for openraft in tests, so that simulations are reproducible.
#[cfg(test)]
pub(crate) mod chance {
    use std::cell::Cell;

    thread_local!(static SEED: Cell<u64> = const { Cell::new(1) });

    /// Seeds this thread's random number generator.
    pub(crate) fn seed(seed: u64) {
        SEED.set(seed);
    }

    pub(super) fn next() -> u64 {
        SEED.set(SEED.get().wrapping_add(0x9e37_79b9_7f4a_7c15));
        let seed = SEED.get();
        (seed ^ (seed >> 31)).wrapping_mul(0xbf58_476d_1ce4_e5b9)
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn openrafts_own_suite_passes() {
        openraft::testing::runtime::Suite::<super::Runtime>::test_all();
    }
}
