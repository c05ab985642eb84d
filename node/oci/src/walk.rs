//! Visits the manifests of an image.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_base::ByteLen;

use crate::{Digest, Manifest};

/// Maximum number of manifests in one image: its own, and those of its children at any depth.
pub const MAX_IMAGE_MANIFESTS: usize = 10_000;
/// Maximum bytes of those manifests together.
const MAX_IMAGE_MANIFEST_BYTES: ByteLen = ByteLen::mib(32);

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the image has more than {MAX_IMAGE_MANIFESTS} manifests, or more than {MAX_IMAGE_MANIFEST_BYTES} of them")]
pub struct ImageTooLarge;

/// A walk names the next manifest. Its driver reads that manifest, and tells the walk which edges to follow.
///
/// A walk names each digest once, and never leaves one out. A limit is therefore an error of [`Walk::check_limits`],
/// and no early end that could pass for a whole image.
#[derive(Debug, Default)]
pub struct Walk {
    waiting: BTreeSet<Digest>,
    seen: BTreeSet<Digest>,
    /// The children of each manifest that was given to [`Walk::descend`].
    children: BTreeMap<Digest, BTreeSet<Digest>>,
    bytes: u64,
}

impl Walk {
    pub fn new(roots: impl IntoIterator<Item = Digest>) -> Self {
        let mut walk = Self::default();
        walk.follow(roots);
        walk
    }

    /// Returns `roots`, and all digests to which repeated calls of `edges` lead.
    pub fn reach<E>(
        roots: impl IntoIterator<Item = Digest>,
        edges: impl Fn(&Digest) -> Result<Vec<Digest>, E>,
    ) -> Result<BTreeSet<Digest>, E> {
        let mut walk = Self::new(roots);
        while let Some(digest) = walk.next() {
            walk.follow(edges(&digest)?);
        }
        Ok(walk.seen)
    }

    /// Adds manifests to visit, such as attachments, parents or some of the children.
    pub fn follow(&mut self, digests: impl IntoIterator<Item = Digest>) {
        self.waiting.extend(digests.into_iter().filter(|digest| self.seen.insert(*digest)));
    }

    /// Follows all children of a manifest, and notes it for [`Walk::children_first`].
    pub fn descend(&mut self, digest: Digest, manifest: &Manifest) {
        self.follow(manifest.child_digests());
        self.children.insert(digest, manifest.child_digests().collect());
    }

    /// Adds the bytes of a manifest, and checks the limits that all ways into the registry share.
    pub fn check_limits(&mut self, manifest_bytes: usize) -> Result<(), ImageTooLarge> {
        self.bytes += manifest_bytes as u64;
        let fits = self.seen.len() <= MAX_IMAGE_MANIFESTS && self.bytes <= MAX_IMAGE_MANIFEST_BYTES.0;
        if fits { Ok(()) } else { Err(ImageTooLarge) }
    }

    /// Sorts the noted manifests into rounds, so that each comes in a later round than its children.
    pub fn children_first(&self) -> Vec<Vec<Digest>> {
        let (mut parents, mut awaited) = (BTreeMap::<_, Vec<_>>::new(), BTreeMap::<_, usize>::new());
        for (index, children) in &self.children {
            for child in children.iter().filter(|child| self.children.contains_key(child)) {
                parents.entry(*child).or_default().push(*index);
                *awaited.entry(*index).or_default() += 1;
            }
        }
        let leaves = self.children.keys().filter(|digest| !awaited.contains_key(digest)).copied().collect();
        let next_round = |round: &Vec<Digest>| {
            let indexes = round.iter().filter_map(|child| parents.remove(child)).flatten();
            Some(
                indexes
                    .filter(|index| *awaited.entry(*index).and_modify(|left| *left -= 1).or_default() == 0)
                    .collect(),
            )
        };
        std::iter::successors(Some(leaves), next_round).take_while(|round| !round.is_empty()).collect()
    }
}

impl Iterator for Walk {
    type Item = Digest;

    /// Returns the lowest waiting digest. The state hash depends on this order.
    fn next(&mut self) -> Option<Digest> {
        self.waiting.pop_first()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn digest(number: usize) -> Digest {
        format!("sha256:{number:064x}").parse().unwrap()
    }

    /// Walks from manifest 0. Each entry of `graph` has the children of one manifest.
    fn walk(graph: &[Vec<usize>]) -> (Vec<Digest>, Walk) {
        let stored: BTreeMap<_, _> = (0..).map(digest).zip(graph).collect();
        let (mut walk, mut order) = (Walk::new([digest(0)]), Vec::new());
        while let Some(next) = walk.next() {
            order.push(next);
            let Some(children) = stored.get(&next) else { continue };
            let children =
                Vec::from_iter(children.iter().map(|it| json!({"digest": digest(*it).to_string(), "size": 1})));
            walk.descend(next, &Manifest::parse(None, json!({"manifests": children}).to_string().as_bytes()).unwrap());
        }
        (order, walk)
    }

    #[test]
    fn shared_and_missing_children_are_named_once_and_children_come_before_their_indexes() {
        let (order, walk) = walk(&[vec![3, 2, 2, 9], vec![3], vec![1, 4], vec![], vec![9]]);
        assert_eq!(order, [0, 2, 1, 3, 4, 9].map(digest));
        let rounds = [&[3, 4][..], &[1], &[2], &[0]].map(|round| Vec::from_iter(round.iter().copied().map(digest)));
        assert_eq!(walk.children_first(), rounds);
    }

    #[test]
    fn depth_has_no_limit_of_its_own_and_a_limit_leaves_nothing_out() {
        for (manifests, expected) in [(MAX_IMAGE_MANIFESTS, Ok(())), (MAX_IMAGE_MANIFESTS + 1, Err(ImageTooLarge))] {
            let (order, mut walk) = walk(&Vec::from_iter((1..manifests).map(|child| vec![child])));
            assert_eq!(
                (order.len(), walk.children_first().len(), walk.check_limits(0)),
                (manifests, manifests - 1, expected)
            );
        }
        let mut walk = Walk::default();
        assert_eq!([32 << 20, 1].map(|bytes| walk.check_limits(bytes)), [Ok(()), Err(ImageTooLarge)]);
    }
}
