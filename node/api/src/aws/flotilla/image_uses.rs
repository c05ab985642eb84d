//! The images that Kubernetes clusters use.

use flotilla_aws::{flotilla::*, validate::InvalidParameter};
use flotilla_oci::{Digest, Reference};
use flotilla_registry::access::{Action, Resource};
use flotilla_service::{FoundUse, PodImage, UsePage};

use crate::aws::{
    Call, Failure, Handle, calls,
    image_name::of_pod,
    page::{Page, invalid_token},
    repository,
};

/// Maximum number of unknown images that the reply to a report names.
const MAX_UNKNOWN_NAMES: usize = 100;

calls! {
    "flotilla" registry {
        ListImageReporters: list_reporters,
        DeleteImageReporter: delete_reporter,
    } repository {
        ListImageUses: list_uses,
    }
}

impl Handle for ReportImagesInUse {
    const ACTION: Action = Action("flotilla:ReportImagesInUse");
    const BODY_LIMIT_BYTES: usize = 32 << 20;

    fn resource(_: &ReportImagesInUseInput) -> Result<Resource, InvalidParameter> {
        Ok(Resource::Registry)
    }

    async fn handle(call: Call<'_>, input: ReportImagesInUseInput) -> Result<ReportImagesInUseOutput, Failure> {
        let parse = |ReportedImage { image, image_id, workloads, more_workloads }| {
            // Docker's runtime puts a scheme before the name. An id without `@` is no digest of a manifest.
            let running = image_id.as_deref().and_then(|id| id.rsplit("://").next()).filter(|id| id.contains('@'));
            let (named, running) = (of_pod(call, &image), running.and_then(|id| of_pod(call, id)));
            let workloads = workloads.into_iter().map(|Workload { namespace, kind, name, running }| {
                flotilla_state::Workload { namespace, kind, name, is_running: running }
            });
            (image, PodImage { named, running, workloads: workloads.collect(), more_workloads })
        };
        let (names, images): (Vec<String>, _) = input.images.into_iter().map(parse).unzip();
        let reported =
            call.services().image_uses.report(call.permit, input.cluster_name, input.complete, images).await?;
        let mut unknown: Vec<&String> = reported.unknown.iter().filter_map(|at| names.get(*at)).collect();
        unknown.sort_unstable();
        unknown.dedup();
        Ok(ReportImagesInUseOutput {
            marked: reported.marked as u64,
            unknown: unknown.len() as u64,
            unknown_images: unknown.into_iter().take(MAX_UNKNOWN_NAMES).cloned().collect(),
        })
    }
}

async fn list_uses(call: Call<'_>, input: ListImageUsesInput) -> Result<ListImageUsesOutput, Failure> {
    let name = repository("repositoryName", &input.repository_name)?;
    let image = match (&input.image_digest, &input.image_tag) {
        (Some(digest), _) => Some(Reference::Digest(
            digest.parse().map_err(|_| InvalidParameter::new("imageDigest", "is not a digest"))?,
        )),
        (None, Some(tag)) => {
            Some(Reference::Tag(tag.parse().map_err(|_| InvalidParameter::new("imageTag", "is not a tag"))?))
        }
        (None, None) => None,
    };
    let page = Page::read::<ListImageUses>(call, input.next_token.as_deref(), None)?;
    let position = |key: &str| -> Option<(String, Digest)> {
        let (cluster, digest) = key.split_once(' ')?;
        Some((cluster.to_owned(), digest.parse().ok()?))
    };
    let after = page.after.as_deref().map(|key| position(key).ok_or_else(invalid_token)).transpose()?;
    let wanted = UsePage { after, limit: page.fetch_count(), skips_ended: input.current_only };
    let mut uses = call.services().image_uses.list(call.permit, &name, image.as_ref(), wanted).await?;
    let next_token =
        page.truncate::<ListImageUses, _>(call, &mut uses, |it| format!("{} {}", it.cluster, it.digest))?;
    let outdated_clusters = call.services().image_uses.outdated_clusters(call.permit)?;
    Ok(ListImageUsesOutput { uses: uses.into_iter().map(use_shape).collect(), outdated_clusters, next_token })
}

pub(super) fn use_shape(found: FoundUse) -> ImageUse {
    let workloads =
        found.mark.workloads.into_iter().map(|flotilla_state::Workload { namespace, kind, name, is_running }| {
            Workload { namespace, kind, name, running: is_running }
        });
    ImageUse {
        image_digest: found.digest.to_string(),
        image_tags: found.tags.iter().map(ToString::to_string).collect(),
        cluster_name: found.cluster,
        workloads: workloads.collect(),
        more_workloads: found.mark.more_workloads,
        last_in_use_at: found.last_in_use_at.seconds(),
        ended: found.mark.ended_at.is_some(),
        deleted: found.is_deleted,
    }
}

async fn list_reporters(call: Call<'_>, _: ListImageReportersInput) -> Result<ListImageReportersOutput, Failure> {
    let reporters =
        call.services().image_uses.reporters(call.permit)?.into_iter().map(|(problem, reporter)| ImageReporter {
            cluster_name: reporter.cluster,
            reported_by: reporter.by,
            last_report_at: reporter.reported_at.seconds(),
            problem,
        });
    Ok(ListImageReportersOutput { reporters: reporters.collect() })
}

async fn delete_reporter(
    call: Call<'_>,
    input: DeleteImageReporterInput,
) -> Result<DeleteImageReporterOutput, Failure> {
    call.services().image_uses.forget(call.permit, &input.cluster_name).await?;
    Ok(DeleteImageReporterOutput {})
}
