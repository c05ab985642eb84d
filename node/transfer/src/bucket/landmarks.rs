//! Lets nodes compare what they see in the bucket. See `docs/design/bucket.md#one-bucket`.
//!
//! The oldest object reveals an emptied bucket or a lifecycle rule, and the newest reveals an outdated copy.

use std::{sync::Arc, time::Duration};

use flotilla_base::NodeId;
use flotilla_oci::Digest;
use flotilla_peer::{Answer, Class, Fault, Kind, Peer, Protocol, Serve};
use flotilla_runtime::{BucketError, ByteStream};
use flotilla_state::ObjectId;
use futures_util::TryStreamExt;
use serde::{Deserialize, Serialize};

use super::keep_lists::read_text;
use crate::Transfer;

/// Maximum size of a roster entry.
const MAX_ENTRY_BYTES: u64 = 64;

/// The things by which a node recognises the cluster's bucket.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Landmarks {
    /// The oldest and the newest intact object.
    pub objects: Option<[(Digest, ObjectId); 2]>,
    /// The name of the probing node's roster entry.
    pub entry: String,
}

/// The result of one node's search for the [`Landmarks`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sighting {
    pub is_missing: [bool; 2],
    /// The number in the roster entry.
    pub number: Option<u64>,
}

pub(crate) struct FindLandmarks;

impl Protocol for FindLandmarks {
    const KIND: Kind = Kind(0x0214);
    const CLASS: Class = Class::Control;
    const DEADLINE: Duration = Duration::from_secs(10);
    type Request = Landmarks;
    type Response = Sighting;
}

impl Serve<FindLandmarks> for Transfer {
    async fn serve(self: Arc<Self>, _: Peer, landmarks: Landmarks, _: ByteStream) -> Result<Answer<Sighting>, Fault> {
        self.find_landmarks(&landmarks).await.map(Answer::head).map_err(|error| Fault::failed(&error))
    }
}

impl Transfer {
    /// Looks for the landmarks in the bucket that this node reaches.
    ///
    /// # Errors
    /// Fails if the bucket does.
    pub async fn find_landmarks(&self, landmarks: &Landmarks) -> Result<Sighting, BucketError> {
        let (bucket, mut is_missing) = (self.bucket()?, [false; 2]);
        for ((digest, id), is_missing) in landmarks.objects.into_iter().flatten().zip(&mut is_missing) {
            // A listing transfers none of the object's bytes.
            let (name, listing) = (id.name(&digest), bucket.list(&ObjectId::folder(&digest)));
            *is_missing = !listing.try_any(|listed| std::future::ready(listed.name == name)).await?;
        }
        let number = match read_text(&*bucket, &landmarks.entry, MAX_ENTRY_BYTES).await {
            Err(BucketError::NotFound(_)) => None,
            text => text?.and_then(|text| text.trim().parse().ok()),
        };
        Ok(Sighting { is_missing, number })
    }

    /// Returns what another node finds, or `None` if it cannot tell.
    pub async fn find_landmarks_on(&self, node: NodeId, landmarks: &Landmarks) -> Option<Sighting> {
        let cluster = &self.core.cluster;
        if cluster.is_suspect(node) {
            return None;
        }
        Some(cluster.peers.call::<FindLandmarks>(node, landmarks).await.ok()?.head)
    }
}
