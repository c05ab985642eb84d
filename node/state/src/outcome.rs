//! The replies to operations. They are stored and sent to other nodes, so add new variants only at the end.

use flotilla_oci::Digest;
use flotilla_registry::{
    Refusal, Repository, access::Robot, cache_rule::CacheRule, document::DocumentRecord, secret::Secret,
    template::Template,
};
use serde::{Deserialize, Serialize};

use crate::{Backfill, ClusterNode, ImageDeletion};

/// The result of a successful operation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    Done,
    Rule(Box<CacheRule>),
    Template(Box<Template>),
    Repository(Box<Repository>),
    Imported {
        created_repository: bool,
        incarnation: u64,
        /// Version of the tag after the import; 0 without a tag.
        tag_version: u64,
        /// Whether the tag now points to the imported digest. It is `false` if the tag is immutable and kept its old
        /// digest. The import then only updated the time of the tag's last check.
        moved: bool,
    },
    Linked {
        incarnation: u64,
    },
    /// The result for each requested image, in request order.
    ImagesDeleted(Vec<ImageDeletion>),
    Secret(Box<Secret>),
    Robot(Box<Robot>),
    /// The record of the node that joined. If the node had already joined with the same key pair, this is its existing
    /// record. The id may then differ from the one in the request.
    Joined(Box<ClusterNode>),
    /// The digests of the blobs or images that the operation affected, in request order.
    Blobs(Vec<Digest>),
    Document(Box<DocumentRecord>),
    Pushed {
        /// Version of the tag after the push; 0 without a tag, or if a received image arrived without it.
        tag_version: u64,
        /// Whether the push added nothing new. That means that the repository already had the image, and the image
        /// already had the pushed tag, if any.
        known: bool,
    },
    Backfill(Box<Backfill>),
}

pub type Reply = Result<Outcome, Refusal>;
