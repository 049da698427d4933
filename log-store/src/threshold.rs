//! Thresholds that tests draw at random, so that a short run crosses them.
//!
//! A release build always uses the production values. In a dev build, a seed lowers most of them, often to their
//! minimum. The product must be correct with any combination.

use std::{cell::Cell, ops::RangeInclusive, sync::OnceLock, time::Duration};

/// Whether this build can draw thresholds.
const CAN_DRAW: bool = cfg!(any(debug_assertions, feature = "mutants"));

static PROCESS_SEED: OnceLock<u64> = OnceLock::new();

thread_local!(static THREAD_SEED: Cell<Option<u64>> = const { Cell::new(None) });

/// Draws the thresholds of the whole process. Only the first call has an effect.
pub fn draw_for_process(seed: u64) {
    PROCESS_SEED.get_or_init(|| seed);
}

/// Draws the thresholds of the calling thread, for simulations that share a process.
pub fn draw_for_thread(seed: Option<u64>) {
    THREAD_SEED.set(seed);
}

/// The seed of the calling thread's thresholds; `None` if it uses the production values.
#[inline]
pub fn seed() -> Option<u64> {
    if CAN_DRAW { THREAD_SEED.get().or_else(|| PROCESS_SEED.get().copied()) } else { None }
}

/// A size, count or time at which the code takes another path.
#[derive(Debug)]
pub struct Threshold<T> {
    name: &'static str,
    range: RangeInclusive<T>,
}

impl<T: Quantity> Threshold<T> {
    /// The end of `range` is the production value. Thresholds that share a name are low or high together.
    pub const fn new(name: &'static str, range: RangeInclusive<T>) -> Self {
        Self { name, range }
    }

    #[inline]
    pub fn get(&self) -> T {
        let Some(seed) = seed() else { return *self.range.end() };

        let min = self.range.start().units();
        let max = self.range.end().units();
        T::from_units(draw(seed, self.name, min, max))
    }
}

/// A quarter of the seeds get `min`, a quarter `max`, and the others a value whose logarithm tends to the low end.
fn draw(seed: u64, name: &str, min: u64, max: u64) -> u64 {
    let random = hash(seed, name);

    match random % 4 {
        0 => min,
        1 => max,
        _ => {
            // Interpolate on a logarithmic scale. Squaring the fraction, which is in 0..=1, favours low values.
            let fraction = (random >> 32) as f64 / f64::from(u32::MAX);
            let low = min.max(1) as f64;
            let value = low * (max as f64 / low).powf(fraction * fraction);
            (value as u64).clamp(min, max)
        }
    }
}

fn hash(seed: u64, name: &str) -> u64 {
    /// 2^64 divided by the golden ratio.
    const MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;

    let mut state = seed;
    for byte in name.bytes() {
        let product = (state ^ u64::from(byte)).wrapping_mul(MULTIPLIER);
        state = product ^ (product >> 29);
    }
    state
}

/// The type of a [`Threshold`].
pub trait Quantity: Copy {
    fn units(self) -> u64;
    fn from_units(units: u64) -> Self;
}

macro_rules! integer_quantities {
    ($($integer:ty),*) => {$(
        impl Quantity for $integer {
            fn units(self) -> u64 {
                self as u64
            }

            fn from_units(units: u64) -> Self {
                units as Self
            }
        }
    )*};
}

integer_quantities!(usize, u32, u64, i64);

impl Quantity for Duration {
    fn units(self) -> u64 {
        self.as_millis() as u64
    }

    fn from_units(units: u64) -> Self {
        Self::from_millis(units)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn seeds_draw_every_combination_of_extremes_and_no_seed_draws_nothing() {
        let both = || ["batch", "interval"].map(|name| Threshold::new(name, 2..=500_u64).get());
        assert_eq!(both(), [500, 500]);
        let drawn: BTreeSet<_> = (0..200)
            .map(|seed| {
                draw_for_thread(Some(seed));
                assert_eq!(both(), both());
                both()
            })
            .collect();
        assert!([[2, 2], [2, 500], [500, 2], [500, 500]].iter().all(|it| drawn.contains(it)));
        assert!(drawn.len() > 50 && drawn.iter().flatten().all(|it| (2..=500).contains(it)));
    }
}
