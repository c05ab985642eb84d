//! Rotating the cluster's certificate authority and encryption key, and exporting the certificate of its HTTP
//! authority.

use flotilla_aws::{
    flotilla::{
        ExportHttpAuthority, ExportHttpAuthorityInput, ExportHttpAuthorityOutput, RotateAuthority,
        RotateAuthorityInput, RotateAuthorityOutput, RotateClusterKey, RotateClusterKeyInput, RotateClusterKeyOutput,
    },
    validate::InvalidParameter,
};
use flotilla_registry::access::{Action, Resource};

use crate::aws::{Call, Failure, Handle};

impl Handle for RotateAuthority {
    const ACTION: Action = Action("flotilla:RotateAuthority");

    fn resource(_: &RotateAuthorityInput) -> Result<Resource, InvalidParameter> {
        Ok(Resource::Cluster)
    }

    async fn handle(call: Call<'_>, _: RotateAuthorityInput) -> Result<RotateAuthorityOutput, Failure> {
        let rotation = call.admin().rotation.rotate_authority(call.permit).await?;
        Ok(RotateAuthorityOutput {
            fingerprint: hex::encode(rotation.fingerprint),
            nodes_to_renew: rotation.nodes_to_renew,
            retired: rotation.retired,
        })
    }
}

impl Handle for RotateClusterKey {
    const ACTION: Action = Action("flotilla:RotateClusterKey");

    fn resource(_: &RotateClusterKeyInput) -> Result<Resource, InvalidParameter> {
        Ok(Resource::Cluster)
    }

    async fn handle(call: Call<'_>, _: RotateClusterKeyInput) -> Result<RotateClusterKeyOutput, Failure> {
        let rotation = call.admin().rotation.rotate_key(call.permit).await?;
        Ok(RotateClusterKeyOutput {
            key_id: rotation.key_id.into(),
            resealed: rotation.reencrypted,
            nodes_without: rotation.nodes_without,
        })
    }
}

impl Handle for ExportHttpAuthority {
    const ACTION: Action = Action("flotilla:ExportHttpAuthority");

    fn resource(_: &ExportHttpAuthorityInput) -> Result<Resource, InvalidParameter> {
        Ok(Resource::Cluster)
    }

    async fn handle(call: Call<'_>, _: ExportHttpAuthorityInput) -> Result<ExportHttpAuthorityOutput, Failure> {
        let certificate = call.admin().authorities.export_http_authority(call.permit).await?;
        Ok(ExportHttpAuthorityOutput { certificate })
    }
}
