//! Operations on layers that are on a node's disk but in no repository. Such layers are left behind when a disaster
//! recovery promotion discards the most recent pushes.

use crate::{
    operation::operation,
    shape::shapes,
    validate::{self, Checked, InvalidParameter},
};

/// Maximum number of layers in one `FindLayers` call, which queries all nodes.
const MAX_LAYERS: usize = 1_000;

operation!(
    /// Checks which layers are on some node's disk, so that `AdoptLayer` could add them to a repository. Available only
    /// through the node's admin socket.
    Flotilla::FindLayers(FindLayersInput) -> FindLayersOutput, check = |input| {
        validate::count("layerDigests", &input.layer_digests, 1, MAX_LAYERS)?;
        input.layer_digests.iter().try_for_each(|digest| check_digest("layerDigests", digest))
    }
);
operation!(
    /// Adds a layer to a repository without an upload, so that a manifest can refer to it. The layer must already be on
    /// the disk of some node. Available only through the node's admin socket.
    Flotilla::AdoptLayer(AdoptLayerInput) -> AdoptLayerOutput, check = |input| {
        validate::repository_name("repositoryName", &input.repository_name)?;
        check_digest("layerDigest", &input.layer_digest)
    }
);

shapes! {
    FindLayersInput {
        /// The digests of 1 to 1,000 blobs.
        layer_digests: Vec<String>,
    }

    FindLayersOutput {
        /// The requested layers that no reachable node has.
        missing_layers: Vec<String>,
    }

    AdoptLayerInput {
        repository_name: String,
        layer_digest: String,
    }

    AdoptLayerOutput {
        /// Whether the layer was added to the repository; false if no reachable node has it.
        adopted: bool,
    }
}

fn check_digest(member: &str, digest: &str) -> Checked {
    match validate::is_digest(digest) {
        true => Ok(()),
        false => Err(InvalidParameter::new(member, "is not a digest")),
    }
}
