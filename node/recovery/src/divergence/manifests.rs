//! Reconstructs the manifests of pushed images from the operations in a log.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use flotilla_base::ByteLen;
use flotilla_oci::{Digest, Manifest, Walk};
use flotilla_state::Op;

/// A manifest found in the log, as raw bytes and parsed.
#[derive(Debug)]
pub(super) struct LoggedManifest {
    pub(super) digest: Digest,
    pub(super) bytes: Bytes,
    pub(super) content: Manifest,
}

/// Reassembles large manifests, which are written to the log in several parts. It keeps a manifest's parts until the
/// operation that pushes the image appears.
#[derive(Debug, Default)]
pub(super) struct ManifestParts(BTreeMap<Digest, BTreeMap<u16, Bytes>>);

/// All manifests found in a log. They take two to three times as much memory as they do in the log.
#[derive(Debug, Default)]
pub(super) struct Manifests {
    by_digest: BTreeMap<Digest, LoggedManifest>,
    parts: ManifestParts,
}

impl ManifestParts {
    /// Processes the next operation from the log. If `op` carries a part of a manifest, keeps that part. If `op` pushes
    /// an image, returns the image's manifest, provided that it is complete and valid.
    pub(super) fn process(&mut self, op: &Op) -> Option<LoggedManifest> {
        let push = match op {
            Op::PushImage(push)
            | Op::ReceiveImage { push, .. }
            | Op::ReceiveImageWithHistory { push, .. }
            | Op::ReceiveImageWithSource { push, .. }
            | Op::PushImageToSign { push, .. } => push,
            Op::PutManifestPart { digest, index, bytes } => {
                self.0.entry(*digest).or_default().insert(*index, bytes.clone());
                return None;
            }
            _ => return None,
        };
        let bytes = push.bytes.clone().or_else(|| self.assemble(&push.digest, push.len))?;
        // Skip a manifest that cannot be parsed. The cluster refused that push, so no image was lost.
        let content = Manifest::parse(Some(&push.media_type.0), &bytes).ok()?;
        Some(LoggedManifest { digest: push.digest, bytes, content })
    }

    fn assemble(&mut self, digest: &Digest, len: ByteLen) -> Option<Bytes> {
        let joined: Vec<u8> = self.0.remove(digest)?.into_values().flatten().collect();
        (joined.len() as u64 == len.0).then(|| joined.into())
    }
}

impl Manifests {
    pub(super) fn note(&mut self, op: &Op) {
        if let Some(manifest) = self.parts.process(op) {
            self.by_digest.insert(manifest.digest, manifest);
        }
    }

    /// Returns the manifests of `image` in the order in which they must be pushed: each child before the index that
    /// lists it. The image's own manifest is therefore last.
    ///
    /// Only manifests found in the old Raft log are returned. A missing child is skipped, because the cluster may have
    /// it from an earlier push. If the image's own manifest is missing, the result is empty.
    pub(super) fn in_push_order(&self, image: &Digest) -> Vec<&LoggedManifest> {
        let mut walk = Walk::new([*image]);
        while let Some(digest) = walk.next() {
            if let Some(manifest) = self.by_digest.get(&digest) {
                walk.descend(digest, &manifest.content);
            }
        }
        walk.children_first().iter().flatten().map(|digest| &self.by_digest[digest]).collect()
    }

    /// Returns the config and layer digests of the image and its child images, or `None` if its manifest is not in the
    /// log.
    pub(super) fn layers_of(&self, image: &Digest) -> Option<BTreeSet<Digest>> {
        let manifests = self.in_push_order(image);
        let layers = manifests.iter().flat_map(|manifest| &manifest.content.blobs).map(|blob| blob.digest);
        (!manifests.is_empty()).then(|| layers.collect())
    }
}

#[cfg(test)]
mod tests {
    use flotilla_oci::MediaType;
    use flotilla_state::PushImage;

    use super::*;

    fn digest(n: u8) -> Digest {
        Digest::Sha256([n; 32])
    }

    fn push(n: u8, media_type: &str, text: &str, is_staged: bool) -> Op {
        let bytes = (!is_staged).then(|| Bytes::copy_from_slice(text.as_bytes()));
        Op::PushImage(Box::new(PushImage {
            repository: "own/app".parse().unwrap(),
            incarnation: 1,
            tag: None,
            digest: digest(n),
            media_type: MediaType(media_type.to_owned()),
            len: ByteLen(text.len() as u64),
            bytes,
        }))
    }

    fn image(config: u8, layer: u8) -> String {
        let [config, layer] = [config, layer].map(digest);
        format!(r#"{{"config": {{"digest": "{config}", "size": 1}}, "layers": [{{"digest": "{layer}", "size": 1}}]}}"#)
    }

    fn index(children: &[u8]) -> String {
        let children: Vec<String> =
            children.iter().map(|child| format!(r#"{{"digest": "{}", "size": 1}}"#, digest(*child))).collect();
        format!(r#"{{"manifests": [{}]}}"#, children.join(","))
    }

    #[test]
    fn referenced_manifests_are_listed_once_and_before_their_index() {
        let mut manifests = Manifests::default();
        let long = image(3, 4);
        // A manifest that is too long for one log entry arrives in parts. Its first push is missing a part.
        let (first, last) = long.split_at(20);
        manifests.note(&Op::PutManifestPart { digest: digest(12), index: 1, bytes: last.to_owned().into() });
        manifests.note(&push(12, MediaType::OCI_MANIFEST, &long, true));
        assert!(manifests.in_push_order(&digest(12)).is_empty());
        for (index, part) in [(1, last), (0, first)] {
            manifests.note(&Op::PutManifestPart { digest: digest(12), index, bytes: part.to_owned().into() });
        }
        for op in [
            push(12, MediaType::OCI_MANIFEST, &long, true),
            push(11, MediaType::OCI_MANIFEST, &image(1, 2), false),
            // Manifest 13 was pushed before this log begins.
            push(21, MediaType::OCI_INDEX, &index(&[11, 12, 13]), false),
            push(31, MediaType::OCI_INDEX, &index(&[11, 21]), false),
            // Manifest 12 is pushed again, as for a second tag.
            push(12, MediaType::OCI_MANIFEST, &long, true),
            push(41, MediaType::OCI_MANIFEST, "{}", false),
        ] {
            manifests.note(&op);
        }
        let order: Vec<Digest> = manifests.in_push_order(&digest(31)).iter().map(|manifest| manifest.digest).collect();
        let place = |n: u8| order.iter().position(|found| *found == digest(n)).unwrap();
        assert_eq!((order.len(), place(21), place(31)), (4, 2, 3), "{order:?}");
        assert_eq!(manifests.in_push_order(&digest(12))[0].bytes, long);
        assert_eq!(manifests.layers_of(&digest(31)), Some([1, 2, 3, 4].map(digest).into()));
        assert_eq!((manifests.layers_of(&digest(41)), manifests.layers_of(&digest(13))), (None, None));
    }
}
