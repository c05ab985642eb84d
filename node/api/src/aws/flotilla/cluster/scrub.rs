//! Starting a scrub, which verifies the blobs stored on each node.

use flotilla_aws::{
    flotilla::{DamagedBlob, NodeIntegrity, ScrubProgress, StartScrub, StartScrubInput, StartScrubOutput},
    validate::InvalidParameter,
};
use flotilla_base::Timestamp;
use flotilla_registry::access::{Action, Resource};
use flotilla_service::Visibility;

use crate::aws::{Call, Failure, Handle};

impl Handle for StartScrub {
    const ACTION: Action = Action("flotilla:StartScrub");

    fn resource(_: &StartScrubInput) -> Result<Resource, InvalidParameter> {
        Ok(Resource::Cluster)
    }

    async fn handle(call: Call<'_>, _: StartScrubInput) -> Result<StartScrubOutput, Failure> {
        let nodes = call.admin().reports.start_scrub(call.permit).await;
        Ok(StartScrubOutput { nodes: integrity_shapes(call, nodes)? })
    }
}

pub(in crate::aws::flotilla) fn integrity_shapes(
    call: Call<'_>,
    nodes: Vec<flotilla_admin::NodeIntegrity>,
) -> Result<Vec<NodeIntegrity>, Failure> {
    let visibility = call.services().access.visibility(call.permit)?;
    Ok(nodes.into_iter().map(|node| integrity_shape(node, &visibility)).collect())
}

fn integrity_shape(node: flotilla_admin::NodeIntegrity, visibility: &Visibility<'_>) -> NodeIntegrity {
    let failure = node.report.as_ref().err().cloned();
    let report = node.report.unwrap_or_default();
    let blobs = report.blobs.into_iter().map(|blob| DamagedBlob {
        digest: blob.digest.to_string(),
        state: blob.state.as_str().to_owned(),
        images: blob.images.into_iter().filter(|image| visibility.shows_image(image)).collect(),
    });
    NodeIntegrity {
        node_name: node.name,
        damaged_blobs: report.damaged,
        repaired_blobs: report.repaired,
        unrepaired_blobs: report.unrepaired,
        unrecoverable_blobs: report.unrecoverable,
        skipped_blobs: report.skipped,
        repairing: report.is_repairing,
        blobs: blobs.collect(),
        scrub: report.scrub.map(|scrub| ScrubProgress {
            requested: scrub.is_requested,
            bytes_read: scrub.bytes_read,
            bytes_total: scrub.bytes_total,
        }),
        verified_at: report.verified_at.map(Timestamp::seconds),
        failure,
    }
}
