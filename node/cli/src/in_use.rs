//! `flotilla in-use`: reports the images that a Kubernetes cluster uses, and shows where images run.

mod inventory;

use clap::Subcommand;
use flotilla_aws::{ecr::ImageIdentifier, flotilla::*};

use self::inventory::Inventory;
use crate::{
    chart::api::Api,
    client::transport::Endpoint,
    error::CliError,
    image::name::ImageName,
    names,
    output::{age, plain, short_digest, table},
    session::{Report, Session, WARNING, paged},
    settings::Environment,
};

/// Maximum number of uses, and of each one's workloads, in a summary.
const SUMMARIZED: usize = 3;

#[derive(Subcommand, Clone, Debug)]
pub enum InUseCommand {
    /// Show where the images of a repository run, or where one image runs
    List {
        /// The repository or the image
        #[arg(value_name = "REPOSITORY[:TAG|@DIGEST]", required_unless_present = "clusters")]
        name: Option<String>,
        /// List the Kubernetes clusters, and when each last reported
        #[arg(long, conflicts_with = "name")]
        clusters: bool,
    },
    /// The earlier spelling of `list --clusters`
    #[command(hide = true)]
    Clusters,
    /// Report the images of a Kubernetes cluster's pods and workloads, once
    #[command(after_long_help = "The Helm chart runs this every five minutes. Outside a pod:\n  \
        kubectl proxy &\n  \
        flotilla in-use report prod --kubernetes http://127.0.0.1:8001\n\n\
        If a listing fails, the rest is reported, nothing is released, and the exit code is 1.")]
    Report {
        /// The name under which the Kubernetes cluster appears
        cluster: String,
        /// The URL of `kubectl proxy`; default: Kubernetes' API, with the service account of this pod
        #[arg(long, value_name = "URL")]
        kubernetes: Option<Endpoint>,
    },
    /// Forget a Kubernetes cluster that is gone, and release its images at once
    Delete {
        /// The cluster's name, as `flotilla in-use list --clusters` shows it
        cluster: String,
    },
}

paged!(ListImageUses, uses);

pub(crate) async fn run(
    command: InUseCommand,
    session: &Session,
    environment: &Environment,
) -> Result<Report, CliError> {
    match command {
        InUseCommand::List { name: Some(name), .. } => list(&name, session).await,
        InUseCommand::List { name: None, .. } | InUseCommand::Clusters => clusters(session).await,
        InUseCommand::Report { cluster, kubernetes } => {
            check_cluster_name(&cluster)?;
            let api = match kubernetes {
                Some(proxy) => Api::behind_proxy(proxy)?,
                None => Api::of_pod(environment)?,
            };
            report(cluster, &api, session).await
        }
        InUseCommand::Delete { cluster } => {
            let input = DeleteImageReporterInput { cluster_name: cluster };
            let output = session.call::<DeleteImageReporter>(&input).await?;
            Ok(session.report(&output, || format!("forgot {}\n", input.cluster_name)))
        }
    }
}

async fn report(cluster_name: String, api: &Api, session: &Session) -> Result<Report, CliError> {
    let (images, gaps) = Inventory::of(api).await.finish();
    let input = ReportImagesInUseInput { cluster_name, complete: gaps.is_empty(), images };
    let output = session.call::<ReportImagesInUse>(&input).await?;
    let mut report = session.report(&output, || {
        let unknown: String = output.unknown_images.iter().map(|image| format!("  {}\n", plain(image))).collect();
        format!("images in use: {}\nnot stored in this registry: {}\n{unknown}", output.marked, output.unknown)
    });
    if !gaps.is_empty() {
        let text = format!("the report is incomplete, so it has released no image:\n{}", gaps.join("\n"));
        report.outcome = Err(CliError::Outcome(text));
    }
    Ok(report)
}

async fn list(name: &str, session: &Session) -> Result<Report, CliError> {
    let ImageName { repository, tag, digest } = names::image(name, session).await?;
    let image = ImageIdentifier { image_digest: digest.map(|digest| digest.to_string()), image_tag: tag };
    let found = session.call_all::<ListImageUses>(uses_input(&repository, &image)).await?;
    let mut rows = Vec::new();
    for used in &found.uses {
        let row = |workload: String, state: String| {
            let none = if used.deleted { "(deleted)" } else { "-" };
            let tags = if used.image_tags.is_empty() { none.to_owned() } else { used.image_tags.join(",") };
            [tags, short_digest(&used.image_digest), used.cluster_name.clone(), workload, state]
        };
        for Workload { namespace, kind, name, running } in &used.workloads {
            let state = match (used.ended, running) {
                (true, _) => format!("ended {} ago", age(used.last_in_use_at, session.now)),
                (false, true) => "running".to_owned(),
                (false, false) => "no pod".to_owned(),
            };
            rows.push(row(format!("{namespace}/{kind}/{name}"), state));
        }
        rows.extend((used.more_workloads > 0).then(|| row(format!("+{}", used.more_workloads), "-".to_owned())));
    }
    let mut report = session.report(&found, || table(["TAGS", "DIGEST", "CLUSTER", "WORKLOAD", "STATE"], rows));
    if found.uses.is_empty() {
        report.notes.push("only clusters that run a reporter are covered".to_owned());
        // A pod may still run under a tag that has moved or is deleted.
        if !first_uses(session, &repository, &ImageIdentifier::default()).await.is_empty() {
            report
                .notes
                .push(format!("other images of {repository} are in use: name the repository alone to see them"));
        }
    }
    let outdated = outdated_uses_warning(found.outdated_clusters);
    report.notes.extend(outdated.map(|text| format!("{WARNING}{text}")));
    Ok(report)
}

async fn clusters(session: &Session) -> Result<Report, CliError> {
    let found = session.call::<ListImageReporters>(&ListImageReportersInput {}).await?;
    let row =
        |it: &ImageReporter| [it.cluster_name.clone(), age(it.last_report_at, session.now), it.reported_by.clone()];
    let mut report =
        session.report(&found, || table(["CLUSTER", "LAST REPORT", "BY"], found.reporters.iter().map(row)));
    report.notes.extend(found.reporters.iter().filter_map(|it| Some(format!("{WARNING}{}", it.problem.as_ref()?))));
    Ok(report)
}

fn uses_input(repository: &str, image: &ImageIdentifier) -> ListImageUsesInput {
    let ImageIdentifier { image_digest, image_tag } = image.clone();
    ListImageUsesInput { repository_name: repository.to_owned(), image_digest, image_tag, ..Default::default() }
}

/// Returns the first current uses of an image, or of a whole repository if `image` is empty. A deletion must not
/// depend on them, so a node that refuses the call has none.
pub(crate) async fn first_uses(session: &Session, repository: &str, image: &ImageIdentifier) -> Vec<ImageUse> {
    let input = ListImageUsesInput { current_only: true, ..uses_input(repository, image) };
    session.call::<ListImageUses>(&input).await.map(|found| found.uses).unwrap_or_default()
}

/// Says in one line where an image is used now. Returns `None` if all its uses have ended.
pub(crate) fn summary(uses: &[ImageUse]) -> Option<String> {
    let current: Vec<&ImageUse> = uses.iter().filter(|used| !used.ended).collect();
    let mut parts: Vec<String> = current.iter().take(SUMMARIZED).map(|used| used.describe(SUMMARIZED)).collect();
    parts.extend((current.len() > SUMMARIZED).then(|| "and elsewhere".to_owned()));
    (!parts.is_empty()).then(|| parts.join("; "))
}

/// Returns the warning for the deletion of `name`, if it is in use.
pub(crate) fn deletion_warning(name: &str, uses: &[ImageUse]) -> Option<String> {
    summary(uses).map(|places| format!("{WARNING}{name} is in use, and new pods may fail to pull it: {places}"))
}
