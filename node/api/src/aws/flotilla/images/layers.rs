//! Finding layers that are on a node's disk but in no repository, and adding them to a repository ("adopting" them).
//!
//! Adopting a layer lets the caller read it without any proof of ownership. These operations are therefore only served
//! on the node's Unix socket, whose users could read the disk anyway.

use flotilla_aws::{
    flotilla::{AdoptLayer, AdoptLayerInput, AdoptLayerOutput, FindLayers, FindLayersInput, FindLayersOutput},
    validate::InvalidParameter,
};
use flotilla_oci::Digest;
use flotilla_registry::access::{Action, Resource};

use crate::aws::{Call, Failure, Handle, flotilla::cluster::recovery::require_socket, repository};

impl Handle for FindLayers {
    const ACTION: Action = Action("flotilla:FindLayers");

    fn resource(_: &FindLayersInput) -> Result<Resource, InvalidParameter> {
        Ok(Resource::Cluster)
    }

    async fn handle(call: Call<'_>, input: FindLayersInput) -> Result<FindLayersOutput, Failure> {
        require_socket(call)?;
        let digests = input.layer_digests.iter().map(|digest| parse_digest("layerDigests", digest));
        let digests = digests.collect::<Result<Vec<_>, _>>()?;
        let missing = call.services().push.missing_blobs(call.permit, &digests).await?;
        Ok(FindLayersOutput { missing_layers: missing.iter().map(Digest::to_string).collect() })
    }
}

impl Handle for AdoptLayer {
    const ACTION: Action = Action("flotilla:AdoptLayer");

    fn resource(_: &AdoptLayerInput) -> Result<Resource, InvalidParameter> {
        Ok(Resource::Cluster)
    }

    async fn handle(call: Call<'_>, input: AdoptLayerInput) -> Result<AdoptLayerOutput, Failure> {
        require_socket(call)?;
        let name = repository("repositoryName", &input.repository_name)?;
        let digest = parse_digest("layerDigest", &input.layer_digest)?;
        Ok(AdoptLayerOutput { adopted: call.services().push.adopt_blob(call.permit, &name, &digest).await? })
    }
}

fn parse_digest(member: &str, digest: &str) -> Result<Digest, InvalidParameter> {
    digest.parse().map_err(|_| InvalidParameter::new(member, "is not a digest"))
}
