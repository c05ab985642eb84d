//! Rotating the cluster's certificate authorities and encryption key, and exporting the authority for clients.

use flotilla_aws::{
    flotilla::{
        CancelHttpAuthorityRotation, ExportHttpAuthority, ExportHttpAuthorityInput, ExportHttpAuthorityOutput,
        FinishHttpAuthorityRotation, HttpAuthorityRotationInput, HttpAuthorityRotationOutput, RotateAuthority,
        RotateAuthorityInput, RotateAuthorityOutput, RotateClusterKey, RotateClusterKeyInput, RotateClusterKeyOutput,
        StartHttpAuthorityRotation,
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

/// Declares the handler of one step in the rotation of the authority for clients.
macro_rules! rotation_step {
    ($operation:ident, $step:ident) => {
        impl Handle for $operation {
            const ACTION: Action = Action(concat!("flotilla:", stringify!($operation)));

            fn resource(_: &HttpAuthorityRotationInput) -> Result<Resource, InvalidParameter> {
                Ok(Resource::Cluster)
            }

            async fn handle(
                call: Call<'_>,
                _: HttpAuthorityRotationInput,
            ) -> Result<HttpAuthorityRotationOutput, Failure> {
                let rotation = call.admin().authorities.$step(call.permit).await?;
                Ok(HttpAuthorityRotationOutput {
                    fingerprint: hex::encode(rotation.fingerprint),
                    nodes_behind: call.admin().reports.nodes_behind(call.permit, rotation.applied).await,
                    next_fingerprint: rotation.next_fingerprint.map(hex::encode),
                })
            }
        }
    };
}

rotation_step!(StartHttpAuthorityRotation, start_http_rotation);
rotation_step!(FinishHttpAuthorityRotation, finish_http_rotation);
rotation_step!(CancelHttpAuthorityRotation, cancel_http_rotation);
