//! Tests the segmented LRU, and compares it with a slow but obviously correct model.

use proptest::prelude::*;

use super::*;

const WINDOW_S: u32 = 60;

fn digest(n: u16) -> Digest {
    if n.is_multiple_of(5) {
        let mut hash = [7; 64];
        hash[..2].copy_from_slice(&n.to_le_bytes());
        return Digest::from_hash(Algorithm::Sha512, &hash).unwrap();
    }
    let mut hash = [9; 32];
    hash[..2].copy_from_slice(&n.to_le_bytes());
    Digest::Sha256(hash)
}

fn len_of(n: u16) -> u64 {
    u64::from(n % 7 + 1) * 10
}

fn digests_of(victims: &[Victim]) -> Vec<Digest> {
    victims.iter().map(|victim| victim.digest).collect()
}

fn bytes(bytes: u64) -> Shortfall {
    Shortfall { bytes, blobs: 0 }
}

#[test]
fn the_index_takes_at_most_57_bytes_for_each_blob() {
    let mut uses = SegmentedLru::new(WINDOW_S);
    for n in 0..20_000u32 {
        uses.insert_completed(&Digest::Sha256(blake3::hash(&n.to_le_bytes()).into()), 100 << 40, false, 1000);
    }
    let places: usize = uses.index.iter().map(Vec::capacity).sum();
    assert!(size_of_val(&uses.slots[..]) + places * size_of::<u32>() <= 57 * 20_000);
    assert_eq!(uses.page(0, 1).0[0].len, 100 << 40);
}

#[test]
fn blobs_used_once_are_evicted_first_and_never_displace_blobs_used_twice() {
    let mut uses = SegmentedLru::new(WINDOW_S);
    for n in 1..=4 {
        uses.insert_completed(&digest(n), 100, false, 1000 + u32::from(n));
    }
    assert_eq!(uses.record_use(&digest(1), 1030), None, "a use in the same burst must not count");
    assert_eq!(uses.record_use(&digest(1), 1061), Some(true), "a later use must count");
    assert_eq!(uses.record_use(&digest(1), 1062), None);
    let none = HashSet::new();
    let (victims, enough) = uses.victims(bytes(150), false, 400, &none, 2000, 100);
    assert_eq!(
        (digests_of(&victims), enough),
        (vec![digest(2), digest(3)], true),
        "the oldest blobs must be chosen, and no more than needed"
    );
    let (victims, enough) = uses.victims(bytes(301), false, 400, &none, 2000, 100);
    assert_eq!((digests_of(&victims), enough), (vec![digest(2), digest(3), digest(4)], false));
    let (victims, enough) = uses.victims(bytes(301), true, 400, &none, 2000, 100);
    assert_eq!(
        (victims.last().unwrap().digest, enough),
        (digest(1), true),
        "a repeated request may displace a protected blob"
    );
    let pinned = HashSet::from([digest(2)]);
    assert_eq!(digests_of(&uses.victims(bytes(100), false, 400, &pinned, 2000, 100).0), [digest(3)]);
    assert_eq!(
        digests_of(&uses.victims(bytes(300), false, 400, &none, 1007, 100).0),
        [digest(2)],
        "recently used blobs must not be chosen"
    );
    let blobs = Shortfall { bytes: 0, blobs: 2 };
    assert_eq!(uses.victims(blobs, false, 400, &none, 2000, 100).0.len(), 2);
}

#[test]
fn a_later_request_counts_as_a_repeat_but_a_burst_does_not() {
    let mut uses = SegmentedLru::new(WINDOW_S);
    assert!(!uses.is_repeat_request(&digest(1), 1000));
    for now_s in 1000..1060 {
        uses.record_rejected(&digest(1), now_s);
        assert!(!uses.is_repeat_request(&digest(1), now_s));
    }
    assert!(uses.is_repeat_request(&digest(1), 1060));
    uses.insert_completed(&digest(2), 100, false, 1000);
    uses.record_evicted(&digest(2));
    assert!(!uses.is_repeat_request(&digest(2), 1059));
    assert!(uses.is_repeat_request(&digest(2), 1060), "an evicted blob's use must be remembered");
    uses.insert_completed(&digest(2), 100, true, 1060);
    assert_eq!(uses.class(&digest(2)), Some(LruClass::Protected));
    assert!(!uses.is_repeat_request(&digest(2), 9999), "a request for a stored blob must not count as a repeat");
}

#[test]
fn unevictable_blobs_are_skipped_until_they_are_reconsidered() {
    let mut uses = SegmentedLru::new(WINDOW_S);
    for n in 1..=3 {
        uses.insert_completed(&digest(n), 100, n == 1, 1000);
    }
    uses.mark_unevictable(&digest(1));
    uses.mark_unevictable(&digest(2));
    let none = HashSet::new();
    assert_eq!(digests_of(&uses.victims(bytes(999), true, 999, &none, 2000, 100).0), [digest(3)]);
    assert_eq!(uses.record_use(&digest(2), 2000), Some(true));
    assert_eq!(uses.class(&digest(2)), Some(LruClass::Unevictable));
    assert!(uses.reconsider_unevictable(1));
    assert_eq!(uses.class(&digest(1)), Some(LruClass::Unevictable));
    assert!(!uses.reconsider_unevictable(2));
    let all = digests_of(&uses.victims(bytes(999), true, 999, &none, 3000, 100).0);
    assert_eq!(all, [digest(3), digest(1), digest(2)]);
}

#[test]
fn scanned_blobs_are_evicted_before_new_ones_and_removed_ones_are_not_loaded() {
    let mut uses = SegmentedLru::new(WINDOW_S);
    uses.insert_completed(&digest(1), 100, false, 2000);
    let on_disk = [(5, 1003), (1, 1004), (2, 1005), (3, 1001), (6, 1000), (4, 1002)];
    let mut found =
        Vec::from_iter(on_disk.iter().filter_map(|(n, used_s)| uses.insert(&digest(*n), 100, false, *used_s)));
    uses.remove(&digest(2));
    uses.remove(&digest(6));
    // This blob takes over the slot of the oldest one.
    uses.insert_completed(&digest(7), 100, false, 2001);
    found.sort_unstable();
    found.rchunks(2).for_each(|last| uses.put_first(last));
    let (victims, _) = uses.victims(bytes(999), false, 400, &HashSet::new(), 3000, 100);
    assert_eq!(digests_of(&victims), [digest(3), digest(4), digest(5), digest(1), digest(7)]);
}

#[test]
fn a_use_is_persisted_at_most_once_a_minute_however_short_the_window() {
    let mut uses = SegmentedLru::new(0);
    uses.insert_completed(&digest(1), 100, false, 1000);
    assert_eq!(uses.record_use(&digest(1), 1000), Some(true));
    assert_eq!(uses.record_use(&digest(1), 1000), Some(false));
    assert_eq!(uses.record_use(&digest(1), 1060), Some(true));
}

/// The reference model. Each list is ordered oldest first.
#[derive(Default)]
struct Model {
    probation: Vec<(u16, u32)>,
    protected: Vec<(u16, u32)>,
}

impl Model {
    fn take(&mut self, n: u16) -> Option<(u32, bool)> {
        for (used_twice, list) in [(false, &mut self.probation), (true, &mut self.protected)] {
            if let Some(at) = list.iter().position(|(known, _)| *known == n) {
                return Some((list.remove(at).1, used_twice));
            }
        }
        None
    }

    fn pull(&mut self, n: u16, now_s: u32) {
        match self.take(n) {
            Some((used_s, _)) if now_s - used_s >= WINDOW_S => self.protected.push((n, now_s)),
            Some(_) => unreachable!("the caller must skip uses within the window"),
            None => self.probation.push((n, now_s)),
        }
    }

    fn is_same_use(&self, n: u16, now_s: u32) -> bool {
        let both = self.probation.iter().chain(&self.protected);
        both.into_iter().any(|(known, used_s)| *known == n && now_s - used_s < WINDOW_S)
    }

    fn bytes(list: &[(u16, u32)]) -> u64 {
        list.iter().map(|(n, _)| len_of(*n)).sum()
    }

    fn victims(&mut self, need: u64, comes_back: bool, now_s: u32) -> (Vec<Digest>, bool) {
        let held = Self::bytes(&self.probation) + Self::bytes(&self.protected);
        while Self::bytes(&self.protected) > held / 100 * 80 {
            self.probation.push(self.protected.remove(0));
        }
        let (mut victims, mut sum) = (Vec::new(), 0);
        let protected: &[_] = if comes_back { &self.protected } else { &[] };
        for (n, used_s) in self.probation.iter().chain(protected) {
            if sum < need && now_s - used_s >= MIN_EVICTION_AGE_S {
                victims.push(digest(*n));
                sum += len_of(*n);
            }
        }
        (victims, sum >= need)
    }
}

proptest! {
    #[test]
    fn random_operations_match_the_model(
        steps in prop::collection::vec((0u16..40, 0u32..50, 0u8..6, 0u64..400), 1..300),
    ) {
        let (mut uses, mut model, mut now_s) = (SegmentedLru::new(WINDOW_S), Model::default(), 1000);
        for (n, wait_s, what, need) in steps {
            now_s += wait_s;
            match what {
                0 => {
                    uses.remove(&digest(n));
                    model.take(n);
                }
                1 => {
                    let comes_back = need % 2 == 0;
                    let held = uses.lists.iter().map(|list| list.bytes).sum();
                    let (victims, enough) = uses.victims(bytes(need), comes_back, held, &HashSet::new(), now_s, 1000);
                    let protected = victims.iter().any(|victim| victim.class == LruClass::Protected);
                    prop_assert!(comes_back || !protected, "a blob pulled once must not displace a protected blob");
                    prop_assert!(uses.protected_bytes() <= held / 100 * 80);
                    prop_assert_eq!((digests_of(&victims), enough), model.victims(need, comes_back, now_s));
                    for victim in victims {
                        uses.record_evicted(&victim.digest);
                        let gone = (0..40).find(|n| digest(*n) == victim.digest).unwrap();
                        model.take(gone);
                    }
                }
                _ => {
                    if !model.is_same_use(n, now_s) {
                        model.pull(n, now_s);
                    }
                    match uses.used_s(&digest(n)) {
                        Some(_) => drop(uses.record_use(&digest(n), now_s)),
                        None => uses.insert_completed(&digest(n), len_of(n), false, now_s),
                    }
                }
            }
            let sums = (Model::bytes(&model.probation), Model::bytes(&model.protected));
            prop_assert_eq!((uses.lists[0].bytes, uses.lists[1].bytes), sums);
        }
        prop_assert_eq!(uses.index.concat().len(), model.probation.len() + model.protected.len());
        prop_assert_eq!(uses.slots.len() - uses.free.len(), uses.index.concat().len());
    }
}

#[test]
fn paging_returns_each_remaining_blob_once() {
    let mut uses = SegmentedLru::new(WINDOW_S);
    for n in 1..=20 {
        uses.insert_completed(&digest(n), 100, false, 1000);
    }
    let gone = [3, 4, 5, 20];
    gone.iter().for_each(|n| uses.remove(&digest(*n)));
    let (mut seen, mut from) = (Vec::new(), Some(0));
    while let Some(at) = from {
        let (page, next) = uses.page(at, 3);
        assert!(page.len() <= 3);
        seen.extend(page.iter().map(|held| held.digest));
        page.iter().for_each(|held| uses.remove(&held.digest));
        from = next;
    }
    let stays: Vec<Digest> = (1..=20).filter(|n| !gone.contains(n)).map(digest).collect();
    assert_eq!(seen, stays);
    assert_eq!(uses.page(u64::MAX, 3), (vec![], None), "a page beyond the end must be empty");
}
