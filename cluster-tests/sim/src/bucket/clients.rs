//! The users of a world with a bucket. They push, pull and delete a fixed set of images, so the same blob often
//! returns after its deletion. Each image has one blob, and a repository of its own.

use std::{error::Error, sync::Arc, time::Duration};

use bytes::Bytes;
use flotilla_base::{ByteLen, NodeId};
use flotilla_oci::{Digest, MediaType, Name};
use flotilla_state::{Op, PushBlob, PushImage};
use flotilla_storage::{BlobSelection, EvictionGoal, EvictionRequest};

use crate::{
    World,
    fake_raft::FakeRaft,
    node::Process,
    push::{self, Push},
    world::digest_of,
};

fn repository(blob: &Push) -> Name {
    format!("{}/{:.19}", push::repository(), blob.digest).replace(':', "-").parse().expect("a name")
}

fn manifest(blob: &Push) -> Bytes {
    let config = format!(r#"{{"mediaType":"a/b","digest":"{}","size":{}}}"#, blob.digest, blob.bytes.len());
    format!(r#"{{"schemaVersion":2,"mediaType":"{}","config":{config},"layers":[]}}"#, MediaType::OCI_MANIFEST).into()
}

/// Returns whether the committed state has the blob's image.
pub fn is_pushed(raft: &FakeRaft, blob: &Push) -> bool {
    raft.read_committed(|tables| tables.pushed_images(&repository(blob))) > 0
}

/// Pushes the blob and its manifest, with the steps that `service` takes.
async fn push_image(process: &Process, home: &str, blob: &Push) -> Result<(), Box<dyn Error + Send + Sync>> {
    let Process { consensus, blobs, transfer, replica, .. } = process;
    let (repository, digest, size) = (repository(blob), blob.digest, ByteLen(blob.bytes.len() as u64));
    // The repository may exist already.
    let _ = consensus.propose(Op::CreateRepository { name: repository.clone(), settings: Box::default() }).await?;
    let incarnation = replica.view.load().tables().repository(&repository)?.ok_or("it was deleted")?.incarnation;
    let mut upload = blobs.upload(blobs.start_upload(Vec::new()).await?).await?;
    upload.write(blob.bytes.clone()).await?;
    upload.publish(&digest).await?;
    let copies = transfer.reach_write_quorum(&digest, size).await?.ok_or("no second node stores it")?;
    let home = home.to_owned();
    let push = PushBlob { repository: repository.clone(), incarnation, digest, size, home, copies, from: None };
    consensus.propose(Op::PushBlob(Box::new(push))).await?.1?;
    let (bytes, media_type) = (manifest(blob), MediaType(MediaType::OCI_MANIFEST.into()));
    let (digest, len) = (digest_of(&bytes), ByteLen(bytes.len() as u64));
    let push = PushImage { repository, incarnation, tag: None, digest, media_type, len, bytes: Some(bytes) };
    consensus.propose(Op::PushImage(Box::new(push))).await?.1?;
    Ok(())
}

impl World {
    /// Starts a push through `node`, unless the node is down.
    pub(super) fn start_push(&self, node: NodeId, blob: &Push) {
        let Some(process) = self.serving(node).cloned() else { return };
        let (home, blob, trace) = (self.env.layout.region_of(node), blob.clone(), self.trace.clone());
        trace.note(format_args!("push of {:.14} to {node}, {} B", blob.digest, blob.bytes.len()));
        process.tasks.clone().spawn("push", async move {
            let result = push_image(&process, home, &blob).await.map_err(|error| error.to_string());
            trace.note(format_args!("push of {:.14} to {node} ends: {result:?}", blob.digest));
        });
    }

    /// Returns the operation that deletes the blob's image.
    pub(super) fn deletion(&self, blob: &Push) -> Op {
        self.trace.note(format_args!("the image of {:.14} is deleted", blob.digest));
        Op::DeleteRepository { name: repository(blob), force: true }
    }

    /// Proposes `op` through `node` in the background, unless the node is down.
    pub(super) fn start_proposal(&self, node: NodeId, op: Op) {
        let Some(consensus) = self.serving(node).map(|process| process.consensus.clone()) else { return };
        tokio::spawn(async move { drop(consensus.propose(op).await) });
    }

    /// Makes `node` evict all that it may, as `flotilla cache evict --to 0%` does, or `only` one blob.
    pub(super) fn start_eviction(&self, node: NodeId, only: Option<Digest>) {
        let Some(process) = self.serving(node).cloned() else { return };
        process.tasks.clone().spawn("eviction", async move {
            let eviction = EvictionRequest {
                goal: EvictionGoal::Everything,
                selection: only.map(|digest| -> BlobSelection { Arc::new(move |offer| offer(&[digest])) }),
                is_dry_run: false,
                prefers_used_once: false,
                time_limit: Duration::from_secs(2),
            };
            process.blobs.evict(eviction).await.expect("a disk in memory");
        });
    }
}
