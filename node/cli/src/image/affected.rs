//! `flotilla image affected`: finds the images that have a vulnerability or a package, and says where they run.

use std::time::Duration;

use clap::{ArgGroup, Args};
use flotilla_aws::{
    ErrorCode,
    flotilla::{
        FindImages, FindImagesInput, FindVulnerableImages, FindVulnerableImagesInput, ScanImages, ScanImagesInput,
        SearchCoverage, VulnerableImage, VulnerablePackage,
    },
};
use flotilla_base::{Timestamp, count};
use serde::Serialize;
use tokio::time::{Instant, sleep};

use crate::{
    error::CliError,
    names,
    output::{
        age,
        progress::{Progress, ProgressUpdate},
        short_digest, table,
    },
    session::{Paged, Report, Session, WARNING},
};

/// How long `--wait` waits.
const WAIT_TIMEOUT: Duration = Duration::from_secs(3600);

/// Maximum number of pages in one search.
const MAX_PAGES: usize = 100_000;

#[derive(Args, Clone, Debug)]
#[command(group = ArgGroup::new("sought").args(["id", "package"]).required(true))]
#[command(after_long_help = "Examples:\n  \
    flotilla image affected CVE-2023-4911\n  \
    flotilla image affected --package log4j --version '>=2.0,<2.17.1'\n  \
    flotilla image affected --package xz --version 5.6 --scan --wait\n\n\
    Only scanned images can be searched. The answer says how many others there are.")]
pub struct AffectedOptions {
    /// Id of the vulnerability
    #[arg(conflicts_with_all = ["version", "exact"])]
    id: Option<String>,
    /// Search for the packages whose name, or whose source's name, contains this
    #[arg(long, value_name = "NAME")]
    package: Option<String>,
    /// Only this version of the package, such as 2.14, or a range such as '<2.17.1'
    #[arg(long)]
    version: Option<String>,
    /// Take --package as the whole name
    #[arg(long)]
    exact: bool,
    /// Only this repository, or those below this prefix
    #[arg(long, value_parser = names::prefix)]
    prefix: Option<String>,
    /// First queue scans of the images that cannot be searched
    #[arg(long)]
    scan: bool,
    /// Wait until the queued scans have ended
    #[arg(long)]
    wait: bool,
}

#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
struct Answer {
    images: Vec<VulnerableImage>,
    searched: u64,
    /// The number of images that were not searched, for whatever reason.
    unknown: u64,
    coverage: SearchCoverage,
}

impl Paged for FindVulnerableImages {
    fn token(input: &mut Self::Input) -> &mut Option<String> {
        &mut input.next_token
    }

    fn next_token(output: &mut Self::Output) -> &mut Option<String> {
        &mut output.next_token
    }

    fn append(all: &mut Self::Output, page: Self::Output) {
        all.images.extend(page.images);
        all.searched += page.searched;
        all.unknown += page.unknown;
    }
}

impl Paged for ScanImages {
    fn token(input: &mut Self::Input) -> &mut Option<String> {
        &mut input.next_token
    }

    fn next_token(output: &mut Self::Output) -> &mut Option<String> {
        &mut output.next_token
    }

    fn append(all: &mut Self::Output, page: Self::Output) {
        all.queued += page.queued;
        all.unscannable += page.unscannable;
        all.denied_repositories += page.denied_repositories;
        all.queue_full |= page.queue_full;
    }
}

pub(super) async fn run(options: AffectedOptions, session: &Session) -> Result<Report, CliError> {
    let AffectedOptions { id: vulnerability_id, package, version, exact, prefix, scan, wait } = options;
    let prefix = match prefix {
        Some(pulled) if pulled.split_once('/').is_some_and(|(host, _)| host.contains('.')) => {
            let resolved = names::image_for(names::Purpose::Cover, &pulled, session).await;
            Some(resolved.map_or(pulled, |image| image.repository))
        }
        prefix => prefix,
    };
    let input = FindImagesInput { vulnerability_id, package, version, exact, prefix, ..Default::default() };
    let mut notes = Vec::new();
    let found = async {
        if scan {
            notes = queue_scans(&input, session).await?;
        }
        search_until_scanned(&input, wait, session).await
    };
    let (mut images, coverage) = match (found.await, &input.vulnerability_id) {
        (Err(error), id) if error.service_code() == Some(ErrorCode::UNKNOWN_OPERATION.0) => match id {
            Some(id) if !scan && !wait && input.prefix.is_none() => search_older_node(id, session).await?,
            _ => return Err(CliError::Outcome("upgrade the node to use --package, --prefix, --scan or --wait".into())),
        },
        (found, _) => found?,
    };
    let pulled_at = |image: &VulnerableImage| image.last_recorded_pull_time.unwrap_or_default();
    images.sort_by(|a, b| pulled_at(b).total_cmp(&pulled_at(a)).then(a.repository_name.cmp(&b.repository_name)));
    notes.extend(coverage.describe());
    notes.extend(input.alias_warning().map(str::to_owned));
    let hints = [
        (!coverage.counted, "images that were never scanned are counted once the cluster is upgraded"),
        (
            coverage.counted && coverage.total == 0,
            "no repository of this search has images whose findings you may read",
        ),
        (coverage.counted && coverage.needs_scans() && !scan, "add --scan --wait to scan and search those too"),
        (coverage.pending > 0 && !wait, "add --wait to wait for the queued scans"),
        (
            images.is_empty() && coverage.searched > 0 && input.vulnerability_id.is_some(),
            "a scan finds only what its database knew; for a new vulnerability, search with --package too",
        ),
        (input.has_doubtful_id(), "this does not look like the id of a vulnerability; for a package, use --package"),
        (
            images.iter().any(|image| image.uses.is_none()),
            "to see where images run, you need a reporter (`flotilla in-use`) and flotilla:ListImageUses",
        ),
    ];
    notes.extend(hints.into_iter().filter(|(applies, _)| *applies).map(|(_, hint)| hint.to_owned()));
    let answer = Answer { images, searched: coverage.searched, unknown: coverage.not_searched(), coverage };
    let mut report = session.report(&answer, || text(&answer.images, input.package.is_some(), session.now));
    report.notes.extend(notes);
    if wait && answer.coverage.pending > 0 {
        report.outcome = Err(CliError::Outcome("the scans did not end within an hour".into()));
    }
    Ok(report)
}

type Found = (Vec<VulnerableImage>, SearchCoverage);

/// Queues the scans that the search lacks, and returns the notes about that.
async fn queue_scans(search: &FindImagesInput, session: &Session) -> Result<Vec<String>, CliError> {
    // Scans cannot be cancelled, so the node must first accept the search.
    session.call::<FindImages>(&FindImagesInput { quick: true, ..search.clone() }).await?;
    let input = ScanImagesInput { outdated: search.package.is_none(), prefix: search.prefix.clone(), next_token: None };
    let done = session.call_all::<ScanImages>(input).await?;
    let warnings = done.omissions().into_iter().map(|text| format!("{WARNING}{text}"));
    Ok([format!("Queued {} for a scan.", count(done.queued, "image"))].into_iter().chain(warnings).collect())
}

/// Searches once, or with `waits` until no scan is pending.
async fn search_until_scanned(input: &FindImagesInput, waits: bool, session: &Session) -> Result<Found, CliError> {
    let (deadline, mut progress) = (Instant::now() + WAIT_TIMEOUT, Progress::new());
    loop {
        let start = Instant::now();
        match search(input.clone(), &mut progress, session).await {
            Ok((_, coverage)) if waits && coverage.pending > 0 && start < deadline => {
                let text = format!("waiting for {}", count(coverage.pending, "scan"));
                progress.show(&ProgressUpdate { text, ..Default::default() });
                // A search is work for the node, so a long one is repeated less often.
                sleep((start.elapsed() * 4).clamp(Duration::from_secs(1), Duration::from_secs(60))).await;
            }
            found => {
                progress.end();
                return found;
            }
        }
    }
}

async fn search(mut input: FindImagesInput, progress: &mut Progress, session: &Session) -> Result<Found, CliError> {
    let mut images = Vec::new();
    for _ in 0..MAX_PAGES {
        let page = session.call::<FindImages>(&input).await?;
        images.extend(page.images);
        input.next_token = page.next_token;
        if input.next_token.is_none() {
            return Ok((images, page.coverage));
        } else if progress.is_terminal() {
            let text = format!("searching, {} found", count(page.coverage.found, "image"));
            progress.show(&ProgressUpdate { text, fraction: Some((page.coverage.percent, 100)), seconds_left: None });
        }
    }
    Err(CliError::Pages)
}

/// Searches on a node of release 0.3.0, which knows only the images that have asked for a scan.
async fn search_older_node(id: &str, session: &Session) -> Result<Found, CliError> {
    let input = FindVulnerableImagesInput { vulnerability_id: id.to_owned(), next_token: None };
    let all = session.call_all::<FindVulnerableImages>(input).await?;
    let (found, searched, incomplete) = (all.images.len() as u64, all.searched, all.unknown);
    let total = searched + incomplete;
    Ok((all.images, SearchCoverage { total, percent: 100, found, searched, incomplete, ..Default::default() }))
}

fn text(images: &[VulnerableImage], is_by_package: bool, now: Timestamp) -> String {
    let rows = images.iter().map(|image| {
        let package = |package: &VulnerablePackage| format!("{} {}", package.name, package.version);
        [
            image.repository_name.clone(),
            if image.image_tags.is_empty() { "-".to_owned() } else { image.image_tags.join(",") },
            short_digest(&image.image_digest),
            image.last_recorded_pull_time.map_or_else(|| "-".to_owned(), |at| age(at, now)),
            image.severity.clone(),
            image.packages.iter().map(package).collect::<Vec<_>>().join(", "),
            match (&image.platform, &image.operating_system) {
                (Some(platform), Some(os)) => format!("{platform} ({os})"),
                (platform, os) => platform.as_deref().or(os.as_deref()).unwrap_or("-").to_owned(),
            },
        ]
    });
    let found = if is_by_package {
        let rows = rows.map(|[name, tags, digest, pulled, _, packages, _]| [name, tags, digest, pulled, packages]);
        table(["REPOSITORY", "TAGS", "DIGEST", "LAST PULL", "PACKAGES"], rows)
    } else {
        table(["REPOSITORY", "TAGS", "DIGEST", "LAST PULL", "SEVERITY", "PACKAGES", "PLATFORM"], rows)
    };
    let mut places = Vec::new();
    for image in images {
        for used in image.uses.iter().flatten().filter(|used| !used.ended) {
            places.push([image.repository_name.clone(), short_digest(&image.image_digest), used.describe(usize::MAX)]);
        }
    }
    if places.is_empty() { found } else { found + "\n" + &table(["REPOSITORY", "DIGEST", "IN USE"], places) }
}
