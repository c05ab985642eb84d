#[cfg(any(test, feature = "test-support"))]
use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

/// The source of random numbers. `Seeded` is deterministic, and only for tests.
#[derive(Clone, Debug)]
pub enum Entropy {
    System,
    #[cfg(any(test, feature = "test-support"))]
    Seeded(Arc<AtomicU64>),
}

impl Entropy {
    /// Fills `out` with random bytes.
    ///
    /// # Panics
    /// Panics if the operating system provides no randomness, because the node cannot run securely without it.
    pub fn fill(&self, out: &mut [u8]) {
        match self {
            Self::System => aws_lc_rs::rand::fill(out).expect("the operating system provides randomness"),
            #[cfg(any(test, feature = "test-support"))]
            Self::Seeded(state) => {
                for chunk in out.chunks_mut(8) {
                    chunk.copy_from_slice(&splitmix(state).to_le_bytes()[..chunk.len()]);
                }
            }
        }
    }

    pub fn bytes<const N: usize>(&self) -> [u8; N] {
        let mut out = [0; N];
        self.fill(&mut out);
        out
    }

    pub fn u64(&self) -> u64 {
        u64::from_le_bytes(self.bytes())
    }

    pub fn u128(&self) -> u128 {
        u128::from_le_bytes(self.bytes())
    }

    /// Returns a number uniformly distributed in `0.0..1.0`, for use as jitter.
    pub fn unit(&self) -> f64 {
        (self.u64() >> 11) as f64 / (1u64 << 53) as f64
    }
}

/// Returns the next value of the SplitMix64 generator, which is small and good enough for tests.
#[cfg(any(test, feature = "test-support"))]
fn splitmix(state: &AtomicU64) -> u64 {
    let mut z = state.fetch_add(0x9e37_79b9_7f4a_7c15, Ordering::Relaxed).wrapping_add(0x9e37_79b9_7f4a_7c15);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}
