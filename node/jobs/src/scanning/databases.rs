//! Keeps this node's copies of Trivy's databases as new as the artifacts in the registry.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use flotilla_base::causes;
use flotilla_oci::{Digest, Name, Tag};
use flotilla_runtime::panics;
use flotilla_scanner::{DatabaseKind, ScanError, Scanner};
use flotilla_service::{Freshness, ScanInputs};
use tokio::{
    task::JoinSet,
    time::{Instant, timeout, timeout_at},
};

use super::ScanningParts;

/// How often the tag is resolved. The cache rule decides how often that asks the upstream.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// While there is no database at all, a waiting scan causes a new attempt after this time.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// An archive that failed its check is not unpacked again for this long.
const REFUSAL_TTL: Duration = Duration::from_secs(10 * 60);

/// Time limit for fetching one database, and again for unpacking and checking it.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(30 * 60);

/// How long scans wait for a download. It then goes on beside them, because pulls may be waiting for those scans.
const DOWNLOAD_WAIT: Duration = Duration::from_secs(15);

/// The sources of one database, and the outcome of the last attempt to install it.
pub(super) struct DatabaseSource {
    kind: DatabaseKind,
    tag: Tag,
    /// When the last attempt ended, and the manifest that the tag named before it.
    checked: Option<(Instant, Option<Digest>)>,
    /// The running download, which returns its repository and the digest of the archive.
    download: JoinSet<(Name, Result<Digest, String>)>,
    /// Why each source that the running attempt has tried has failed.
    failures: Vec<String>,
    /// The archives that failed their check, when they did, and why.
    refused: BTreeMap<Digest, (Instant, String)>,
    pub(super) problem: Option<String>,
}

impl DatabaseSource {
    pub(super) fn new(kind: DatabaseKind) -> Self {
        let tag = kind.schema().to_string().parse().expect("a number is a valid tag");
        let (checked, download, failures, refused, problem) = Default::default();
        Self { kind, tag, checked, download, failures, refused, problem }
    }

    /// Returns the manifest of the database in the registry, if there is one.
    pub(super) fn tagged(&self, parts: &ScanningParts) -> Option<Digest> {
        let tagged = |repository: &Name| Some(parts.view.load().tables().tag(repository, &self.tag).ok()??.digest);
        parts.inputs.database_sources(self.kind.artifact()).iter().find_map(tagged)
    }

    pub(super) fn is_downloading(&self) -> bool {
        !self.download.is_empty()
    }

    /// Installs a newer database if there is one. `is_urgent` says that a scan is waiting.
    pub(super) async fn refresh(&mut self, parts: &ScanningParts, scanner: &mut Scanner, is_urgent: bool) {
        let (tagged, is_missing) = (self.tagged(parts), scanner.database(self.kind).is_none());
        let interval = if is_urgent && is_missing { RETRY_INTERVAL } else { CHECK_INTERVAL };
        let mut deadline = Instant::now();
        if !self.is_downloading() && self.checked.is_none_or(|(at, seen)| seen != tagged || at.elapsed() >= interval) {
            // Sources that keep failing may do so slowly. Scans wait for those only if they cannot run otherwise.
            let is_needed = is_missing && self.kind == DatabaseKind::Vulnerabilities;
            if is_needed || self.problem.is_none() || self.checked.is_some_and(|(_, seen)| seen != tagged) {
                deadline += DOWNLOAD_WAIT;
            }
            self.checked = Some((Instant::now(), tagged));
            self.failures.clear();
            self.try_next_source(parts, scanner);
        }
        while let Ok(Some(ended)) = timeout_at(deadline, self.download.join_next()).await
            && let Some((repository, layer)) = panics::propagate(ended)
        {
            let install = Box::pin(async { self.install(parts, scanner, &repository, layer?).await });
            match within_timeout(install).await {
                Ok(()) => self.problem = None,
                Err(why) => {
                    self.failures.push(format!("The database {repository}:{} was not installed: {why}.", self.tag));
                    self.try_next_source(parts, scanner);
                }
            }
            self.checked = self.checked.map(|(_, seen)| (Instant::now(), seen));
        }
    }

    /// Starts the download from the first source that has not failed, or reports the failures if none is left.
    fn try_next_source(&mut self, parts: &ScanningParts, scanner: &Scanner) {
        let sources = parts.inputs.database_sources(self.kind.artifact());
        let Some(repository) = sources.get(self.failures.len()).cloned() else {
            let problem = self.failures.join(" ");
            if self.problem.as_ref() != Some(&problem) {
                tracing::warn!(problem, "failed to install a database for vulnerability scans");
            }
            self.problem = Some(problem);
            return;
        };
        let in_use = scanner.database(self.kind).map(|database| database.layer);
        // The cache hides the failure of an upstream by serving the old tag.
        let must_be_fresh = in_use.is_some() && self.failures.len() + 1 < sources.len();
        self.refused.retain(|_, (at, _)| at.elapsed() < REFUSAL_TTL);
        let known = self.refused.keys().copied().chain(in_use).collect();
        let (inputs, tag) = (parts.inputs.clone(), self.tag.clone());
        self.download.spawn(async move {
            let layer = within_timeout(Box::pin(download(inputs, &repository, &tag, must_be_fresh, known))).await;
            (repository, layer)
        });
    }

    async fn install(
        &mut self,
        parts: &ScanningParts,
        scanner: &mut Scanner,
        repository: &Name,
        layer: Digest,
    ) -> Result<(), String> {
        if scanner.database(self.kind).is_some_and(|database| database.layer == layer) {
            return Ok(());
        }
        if let Some((_, why)) = self.refused.get(&layer) {
            return Err(why.clone());
        }
        let archive = parts.inputs.open_database(repository, &layer).await.map_err(|error| causes(&error))?;
        let outcome = scanner.install(self.kind, layer, archive).await;
        // If this fails, the next scan empties the workspace.
        let _ = scanner.clean_up().await;
        if let Err(error @ (ScanError::Database(_) | ScanError::Disk(_))) = &outcome {
            self.refused.insert(layer, (Instant::now(), error.to_string()));
        }
        outcome.map_err(|error| error.to_string())?;
        tracing::info!(%repository, %layer, "installed a database for vulnerability scans");
        if let Err(error) = parts.inputs.delete_old_databases(repository).await {
            tracing::debug!(error = causes(&error), "failed to delete old databases");
        }
        Ok(())
    }
}

/// Returns the digest of a database's archive, once the archive is in the cache. A `known` one is not read.
async fn download(
    inputs: Arc<ScanInputs>,
    repository: &Name,
    tag: &Tag,
    must_be_fresh: bool,
    known: Vec<Digest>,
) -> Result<Digest, String> {
    let (layer, freshness) = inputs.find_database(repository, tag).await.map_err(|error| causes(&error))?;
    if must_be_fresh && freshness == Freshness::Stale {
        return Err("its upstream has not confirmed the cached one".to_owned());
    }
    if !known.contains(&layer) {
        let mut archive = inputs.open_database(repository, &layer).await.map_err(|error| causes(&error))?;
        while archive.chunk().await.transpose().map_err(|error| causes(&error))?.is_some() {}
    }
    Ok(layer)
}

async fn within_timeout<T>(work: impl Future<Output = Result<T, String>>) -> Result<T, String> {
    timeout(INSTALL_TIMEOUT, work).await.unwrap_or_else(|_| Err("it took more than 30 minutes".to_owned()))
}
