use std::{
    sync::{Arc, atomic::AtomicU64},
    time::Duration,
};

use flotilla_runtime::Entropy;

/// A seeded random number generator. Clones draw from the same sequence.
#[derive(Clone)]
pub struct SeededRng(Entropy);

impl SeededRng {
    pub fn new(seed: u64) -> Self {
        Self(entropy(seed))
    }

    /// Returns an independent entropy source, seeded from this generator.
    pub fn entropy(&self) -> Entropy {
        entropy(self.0.u64())
    }

    /// Returns a number in `0..end`. `end` must not be 0.
    pub fn below(&self, end: usize) -> usize {
        usize::try_from(self.0.u64() % end as u64).unwrap_or_default()
    }

    pub fn chance(&self, probability: f64) -> bool {
        self.0.unit() < probability
    }

    pub fn millis(&self, from: u64, to: u64) -> Duration {
        Duration::from_millis(from + self.0.u64() % (to - from).max(1))
    }

    /// Returns a random element.
    ///
    /// # Panics
    /// If `from` is empty.
    pub fn pick<'a, T>(&self, from: &'a [T]) -> &'a T {
        &from[self.below(from.len())]
    }
}

fn entropy(seed: u64) -> Entropy {
    Entropy::Seeded(Arc::new(AtomicU64::new(seed)))
}
