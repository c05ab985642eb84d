//! Keeps this node's copies of Trivy's databases as new as the artifacts in the registry.

use std::time::Duration;

use flotilla_base::causes;
use flotilla_oci::{Digest, Name, Tag};
use flotilla_scanner::{DatabaseKind, ScanError, Scanner};
use flotilla_service::DATABASE_PREFIX;
use tokio::time::Instant;

use super::ScanningParts;

/// How often the tag is resolved. The cache rule decides how often that asks the upstream.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// While there is no database at all, a waiting scan causes a new attempt after this time.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// An archive that failed its check is not unpacked again for this long.
const REFUSAL_TTL: Duration = Duration::from_secs(10 * 60);

/// Time limit for fetching, unpacking and checking one database. Scans wait meanwhile.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(30 * 60);

/// The source of one database, and the outcome of the last attempt to install it.
pub(super) struct DatabaseSource {
    kind: DatabaseKind,
    repository: Name,
    tag: Tag,
    /// When the last attempt ended, and the manifest that the tag named before it.
    checked: Option<(Instant, Option<Digest>)>,
    /// An archive that failed its check, when it did, and why.
    refused: Option<(Digest, Instant, String)>,
    pub(super) problem: Option<String>,
}

impl DatabaseSource {
    pub(super) fn new(kind: DatabaseKind) -> Self {
        let repository =
            format!("{DATABASE_PREFIX}/{}", kind.artifact()).parse().expect("the name is a valid constant");
        let tag = kind.schema().to_string().parse().expect("a number is a valid tag");
        Self { kind, repository, tag, checked: None, refused: None, problem: None }
    }

    /// Installs a newer database if there is one. `is_urgent` says that a scan is waiting.
    pub(super) async fn refresh(&mut self, parts: &ScanningParts, scanner: &mut Scanner, is_urgent: bool) {
        let tagged = || Some(parts.view.load().tables().tag(&self.repository, &self.tag).ok()??.digest);
        let (tagged, is_missing) = (tagged(), scanner.database(self.kind).is_none());
        let interval = if is_urgent && is_missing { RETRY_INTERVAL } else { CHECK_INTERVAL };
        let is_due = self.checked.is_none_or(|(at, seen)| seen != tagged || at.elapsed() >= interval);
        // The Java index is large, so it is used only if an operator has put it into the registry.
        if !is_due || self.kind == DatabaseKind::Java && tagged.is_none() {
            return;
        }
        let outcome = tokio::time::timeout(INSTALL_TIMEOUT, Box::pin(self.install(parts, scanner))).await;
        let outcome = outcome.unwrap_or_else(|_| Err("it was not installed within 30 minutes".to_owned()));
        let (repository, tag) = (&self.repository, &self.tag);
        let problem = outcome.err().map(|why| format!("The database {repository}:{tag} was not installed: {why}."));
        if let Some(problem) = problem.as_ref().filter(|_| problem != self.problem) {
            tracing::warn!(problem, "failed to install a database for vulnerability scans");
        }
        (self.problem, self.checked) = (problem, Some((Instant::now(), tagged)));
    }

    async fn install(&mut self, parts: &ScanningParts, scanner: &mut Scanner) -> Result<(), String> {
        let layer = parts.inputs.find_database(&self.repository, &self.tag).await.map_err(|error| causes(&error))?;
        if scanner.database(self.kind).is_some_and(|database| database.layer == layer) {
            return Ok(());
        }
        if let Some((refused, at, why)) = &self.refused
            && *refused == layer
            && at.elapsed() < REFUSAL_TTL
        {
            return Err(why.clone());
        }
        let archive = parts.inputs.open_database(&self.repository, &layer).await.map_err(|error| causes(&error))?;
        let outcome = scanner.install(self.kind, layer, archive).await;
        // If this fails, the next scan empties the workspace.
        let _ = scanner.clean_up().await;
        if let Err(error @ (ScanError::Database(_) | ScanError::Disk(_))) = &outcome {
            self.refused = Some((layer, Instant::now(), error.to_string()));
        }
        outcome.map_err(|error| error.to_string())?;
        tracing::info!(repository = %self.repository, %layer, "installed a database for vulnerability scans");
        if let Err(error) = parts.inputs.delete_old_databases(&self.repository).await {
            tracing::debug!(error = causes(&error), "failed to delete old databases");
        }
        Ok(())
    }
}
