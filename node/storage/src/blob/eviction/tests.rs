//! Compares the selection of eviction candidates with a model that sorts all of them.

use proptest::prelude::*;

use super::*;

fn rank(n: u8) -> Rank {
    Rank {
        is_in_use: n & 32 > 0,
        is_replica: n & 1 > 0,
        class: if n & 2 > 0 { LruClass::Protected } else { LruClass::Probation },
        used_s: u32::from(n >> 2 & 7),
        digest: Digest::Sha256([n; 32]),
    }
}

proptest! {
    /// The result must not depend on the order of the offers, or on duplicates among them.
    #[test]
    fn the_lowest_ranked_blobs_are_selected_and_no_more_than_needed(
        offers in prop::collection::vec(any::<u8>(), 0..200),
        need_bytes in 1u64..5_000,
        limit in 1usize..60,
    ) {
        let len_of = |n: u8| u64::from(n % 60);
        let mut candidates = Candidates::new(need_bytes, limit);
        for n in &offers {
            candidates.offer(rank(*n), len_of(*n));
        }
        let mut sorted: Vec<(Rank, u64)> = offers.iter().map(|n| (rank(*n), len_of(*n))).collect();
        sorted.sort_unstable();
        sorted.dedup();
        let mut sum = 0;
        let needed = sorted.into_iter().take(limit).take_while(|(_, len)| {
            let is_needed = sum < need_bytes;
            sum += len;
            is_needed
        });
        prop_assert_eq!(candidates.ranked.into_iter().collect::<Vec<_>>(), needed.collect::<Vec<_>>());
    }
}
