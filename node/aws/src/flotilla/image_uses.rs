//! The images that Kubernetes clusters run. A reporter in each cluster sends them, and retention spares them.

use crate::{
    operation::operation,
    shape::shapes,
    validate::{self, Checked, InvalidParameter},
};

/// Maximum number of images in one report.
pub const MAX_REPORTED_IMAGES: usize = 20_000;
/// Maximum number of workloads that are named for one image in one cluster. Further ones are only counted.
pub const MAX_NAMED_WORKLOADS: usize = 50;
/// Maximum length of an image's name in a report. It leaves room for a host, a repository, a tag and a digest.
pub const MAX_IMAGE_CHARS: usize = 1_024;
/// Maximum length of a workload's namespace, kind or name.
pub const MAX_WORKLOAD_CHARS: usize = 253;

operation!(
    /// Marks the images of one Kubernetes cluster as in use. A complete report ends the marks of all its other images.
    Flotilla::ReportImagesInUse(ReportImagesInUseInput) -> ReportImagesInUseOutput, check = check_report
);
operation!(
    /// Lists where the images of a repository run, or ran during the last days.
    Flotilla::ListImageUses(ListImageUsesInput) -> ListImageUsesOutput, check = check_list
);
operation!(
    /// Lists the Kubernetes clusters that report their images.
    Flotilla::ListImageReporters(ListImageReportersInput) -> ListImageReportersOutput
);
operation!(
    /// Forgets a cluster, and releases its images at once.
    Flotilla::DeleteImageReporter(DeleteImageReporterInput) -> DeleteImageReporterOutput,
    check = |input| check_cluster_name(&input.cluster_name)
);

shapes! {
    ReportImagesInUseInput {
        /// The Kubernetes cluster's name: up to 63 letters, digits and characters of `._-`.
        cluster_name: String,
        /// Whether the report has every image of the cluster. An incomplete report releases nothing.
        complete: bool,
        /// At most 20,000 images.
        images: Vec<ReportedImage>,
    }

    ReportedImage {
        /// The name in the container's specification, such as `nginx:1.27`.
        image: String,
        /// From 1 to 50 workloads that use the image.
        workloads: Vec<Workload>,
        /// The number of further workloads that `workloads` leaves out.
        more_workloads: u32,
        + /// The `imageID` in the container's status, which names the digest that runs.
        image_id: String,
    }

    Workload {
        namespace: String,
        /// The kind of the Kubernetes object, such as `Deployment`.
        kind: String,
        name: String,
        /// Whether a pod of the workload has the image. Otherwise the workload's next pod would get it.
        running: bool,
    }

    ReportImagesInUseOutput {
        /// The number of stored images that the report names.
        marked: u64,
        /// The number of names for which no image is stored.
        unknown: u64,
        /// The first 100 of those names.
        unknown_images: Vec<String>,
    }

    ListImageUsesInput {
        repository_name: String,
        /// Whether to leave out the uses that have ended.
        current_only: bool,
        + /// The only image whose uses are listed. They include the uses of its indexes and of its children.
        image_digest: String,
        + /// Names that image by a tag, if `imageDigest` is absent.
        image_tag: String,
        + next_token: String,
    }

    ListImageUsesOutput {
        uses: Vec<ImageUse>,
        /// The number of Kubernetes clusters whose last complete report is over an hour old.
        outdated_clusters: u64,
        + next_token: String,
    }

    /// The use of one image in one cluster.
    ImageUse {
        /// The image that the cluster named.
        image_digest: String,
        image_tags: Vec<String>,
        /// The name under which the Kubernetes cluster reports.
        cluster_name: String,
        workloads: Vec<Workload>,
        /// The number of further workloads that `workloads` leaves out.
        more_workloads: u32,
        /// The time of the cluster's last complete report, or of the first one that lacked the image.
        last_in_use_at: f64,
        /// Whether the cluster has stopped using the image. Retention still spares it for some days.
        ended: bool,
        /// Whether the registry no longer has the image.
        deleted: bool,
    }

    ListImageReportersInput {}

    ListImageReportersOutput {
        reporters: Vec<ImageReporter>,
    }

    ImageReporter {
        /// The name under which the Kubernetes cluster reports.
        cluster_name: String,
        /// The ARN of the principal that sent the last recorded report.
        reported_by: String,
        /// A report that changes nothing is recorded only every 15 minutes.
        last_report_at: f64,
        + /// Why the cluster's marks may be outdated.
        problem: String,
    }

    DeleteImageReporterInput {
        /// The name under which the Kubernetes cluster reports.
        cluster_name: String,
    }

    DeleteImageReporterOutput {}
}

/// Returns a warning if any Kubernetes clusters are `outdated`.
pub fn outdated_uses_warning(outdated: u64) -> Option<String> {
    let clusters = flotilla_base::count(outdated, "Kubernetes cluster");
    (outdated > 0).then(|| format!("For over an hour, {clusters} sent no complete report, so uses may be missing."))
}

impl ImageUse {
    /// Describes the use in one line that names up to `limit` workloads, such as `prod: shop/Deployment/web`.
    pub fn describe(&self, limit: usize) -> String {
        let describe = |Workload { namespace, kind, name, running }: &Workload| {
            format!("{namespace}/{kind}/{name}{}", if *running || self.ended { "" } else { " (no pod)" })
        };
        let named: Vec<String> = self.workloads.iter().take(limit).map(describe).collect();
        let more = match self.workloads.len() - named.len() + self.more_workloads as usize {
            0 => String::new(),
            more => format!(" and {more} more"),
        };
        format!("{}{}: {}{more}", self.cluster_name, if self.ended { " (ended)" } else { "" }, named.join(", "))
    }
}

/// Checks the name under which a Kubernetes cluster reports.
///
/// # Errors
/// Fails unless the name has 1 to 63 letters, digits, `-`, `_` or `.`.
pub fn check_cluster_name(name: &str) -> Checked {
    if (1..=63).contains(&name.len()) && name.bytes().all(|c| c.is_ascii_alphanumeric() || b"-_.".contains(&c)) {
        return Ok(());
    }
    Err(InvalidParameter::new("clusterName", "must be 1 to 63 letters, digits, '-', '_' or '.'"))
}

fn check_report(input: &ReportImagesInUseInput) -> Checked {
    check_cluster_name(&input.cluster_name)?;
    validate::count("images", &input.images, 0, MAX_REPORTED_IMAGES)?;
    for image in &input.images {
        validate::length("images.image", &image.image, 1, MAX_IMAGE_CHARS)?;
        validate::length("images.imageId", image.image_id.as_deref().unwrap_or_default(), 0, MAX_IMAGE_CHARS)?;
        validate::count("images.workloads", &image.workloads, 1, MAX_NAMED_WORKLOADS)?;
        let mut texts = image.workloads.iter().flat_map(|it| [&it.namespace, &it.kind, &it.name]);
        if !texts
            .all(|text| (1..=MAX_WORKLOAD_CHARS).contains(&text.len()) && text.bytes().all(|c| c.is_ascii_graphic()))
        {
            let why =
                format!("must have a namespace, kind and name of 1 to {MAX_WORKLOAD_CHARS} visible ASCII characters");
            return Err(InvalidParameter::new("images.workloads", why));
        }
    }
    Ok(())
}

fn check_list(input: &ListImageUsesInput) -> Checked {
    validate::repository_name("repositoryName", &input.repository_name)?;
    if input.image_digest.as_deref().is_some_and(|digest| !validate::is_digest(digest)) {
        return Err(InvalidParameter::new("imageDigest", "is not a digest"));
    }
    Ok(())
}
