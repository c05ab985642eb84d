//! Pushes images that a replication rule copies to every region. As in a real push, each of the two blobs is stored on
//! two nodes, in any region, and recorded. The manifest is recorded last.

use bytes::Bytes;
use flotilla_base::{ByteLen, NodeId};
use flotilla_oci::{Digest, MediaType};
use flotilla_registry::document::{Destination, Replication, ReplicationRule};
use flotilla_state::{Op, PushBlob, PushImage, ReplicationOutcome, ReplicationReport, WaitingImage};
use tokio::task::JoinHandle;

use crate::{
    flaw::Flaw,
    node::Process,
    push::{Push, repository},
    regions::Layout,
    world::{World, digest_of},
};

/// An image whose push has started, and may have finished.
pub struct Image {
    pub digest: Digest,
    pub blobs: [Digest; 2],
}

/// Returns the operation that creates a rule to replicate pushed images to all regions.
pub fn rule(layout: Layout) -> Op {
    let to = |region: &&str| Destination { region: (*region).to_owned(), account_id: "000000000000".into() };
    let destinations = layout.regions.iter().map(to).collect();
    let rule = ReplicationRule { destinations, prefixes: vec![repository().to_string()], delete_replication: None };
    Op::PutDocument { expect_revision: 0, document: Box::new(Replication { rules: vec![rule] }.into()) }
}

impl World {
    pub fn push_image(&mut self, node: NodeId, second_node: NodeId) -> Option<JoinHandle<()>> {
        let (one, other) = (self.serving(node)?.clone(), self.serving(second_node)?.clone());
        let blobs = [(); 2].map(|()| {
            let (digest, bytes) = self.random_blob(1_000 + self.rng.below(200_000));
            Push::new(digest, bytes)
        });
        let manifest = manifest(&blobs);
        let digest = digest_of(&manifest);
        self.images.push(Image { digest, blobs: [blobs[0].digest, blobs[1].digest] });
        self.pushes.extend(blobs.iter().cloned());
        self.trace.note(format_args!("image {digest:.14} is pushed to {node} and {second_node}"));
        let (layout, flaw) = (self.env.layout, self.flaw);
        let home = layout.region_of(node);
        Some(tokio::spawn(async move {
            let existing = one.replica.view.load().tables().repository(&repository()).expect("a store in memory");
            let Some(incarnation) = existing.map(|repository| repository.incarnation) else { return };
            for blob in &blobs {
                if !(blob.store_on(&one).await && blob.store_on(&other).await) {
                    return;
                }
                let push = PushBlob {
                    repository: repository(),
                    incarnation,
                    digest: blob.digest,
                    size: ByteLen(blob.bytes.len() as u64),
                    home: home.to_owned(),
                    copies: vec![node, second_node],
                    from: None,
                };
                blob.record_reply(&one.consensus.propose(Op::PushBlob(Box::new(push))).await);
                if !blob.is_acknowledged() {
                    return;
                }
            }
            let push = PushImage {
                repository: repository(),
                incarnation,
                tag: None,
                digest,
                media_type: MediaType(MediaType::OCI_MANIFEST.into()),
                len: ByteLen(manifest.len() as u64),
                bytes: Some(manifest),
            };
            let pushed = one.consensus.propose(Op::PushImage(Box::new(push))).await;
            if flaw == Some(Flaw::CompletesEarly) && pushed.is_ok() {
                let reports = premature_reports(&one, layout, incarnation, digest);
                let _ = one.consensus.propose(Op::RecordReplication(reports)).await;
            }
        }))
    }
}

fn manifest(blobs: &[Push; 2]) -> Bytes {
    let of = |blob: &Push| format!(r#"{{"mediaType":"a/b","digest":"{}","size":{}}}"#, blob.digest, blob.bytes.len());
    let [config, layer] = blobs.each_ref().map(of);
    let media_type = MediaType::OCI_MANIFEST;
    format!(r#"{{"schemaVersion":2,"mediaType":"{media_type}","config":{config},"layers":[{layer}]}}"#).into()
}

/// Returns false reports that the image has been replicated to every region, for `Flaw::CompletesEarly`.
fn premature_reports(process: &Process, layout: Layout, incarnation: u64, digest: Digest) -> Vec<ReplicationReport> {
    let view = process.replica.view.load();
    let reports = layout.regions.iter().filter_map(|region| {
        let record = view.tables().replication(&repository(), &digest, region).expect("a store in memory")?;
        let image = WaitingImage { wanted_at: record.wanted_at, repository: repository(), digest };
        let outcome = ReplicationOutcome::Complete;
        Some(ReplicationReport { region: (*region).to_owned(), image, incarnation, outcome })
    });
    reports.collect()
}
