//! The loop of a node that has Trivy: it refreshes the databases, reports its state, and takes one task at a time.

use std::{sync::Arc, time::Duration};

use flotilla_base::{NodeId, causes};
use flotilla_consensus::ProposeError;
use flotilla_oci::Digest;
use flotilla_registry::{
    Refusal,
    document::{ScanType, Scanning},
};
use flotilla_scanner::{DatabaseKind, Scanner};
use flotilla_state::{Op, ScanFailure, ScanPriority, ScanTask, ScannerRecord, View};
use tokio::time::Instant;

use super::{
    ScanningParts,
    databases::DatabaseSource,
    metrics::Metrics,
    newest_database, scheduler,
    task::{self, Claim, TaskEnd},
};
use crate::run_error::RunError;

/// How often an idle worker looks for a new database and for the tasks of failed nodes.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);

/// How often a node looks for Trivy, so that installing or removing it needs no restart.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(10);

/// A task is given up after this many claims that did not end it. Its image may be what stops the nodes.
const MAX_ATTEMPTS: u32 = 3;

/// Another node takes over a claim that is older than this, even if its holder seems to be alive.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(12 * 3600);

/// Number of tasks that are read to find a free one. It exceeds the number of nodes, each of which holds one.
const QUEUE_PAGE: usize = 160;

/// A node that does not store an image's blobs waits for up to this long, so that one that does can claim it first.
const MAX_CLAIM_DELAY_MS: u64 = 400;

struct Worker {
    parts: Arc<ScanningParts>,
    metrics: Metrics,
    /// `None` if Trivy is not installed, and the reason if it does not run.
    scanner: Option<Result<Scanner, String>>,
    looked_up_at: Option<Instant>,
    vulnerabilities: DatabaseSource,
    java: DatabaseSource,
    /// Whether an image has needed the Java index. It is large, so it is not fetched before.
    wants_java: bool,
    /// When this node last looked for images with unchecked JARs, and whether it had the index then.
    jars_sought: Option<(Instant, bool)>,
}

pub(super) async fn run(parts: Arc<ScanningParts>, metrics: Metrics) {
    let mut view = parts.view.clone();
    let [vulnerabilities, java] = [DatabaseKind::Vulnerabilities, DatabaseKind::Java].map(DatabaseSource::new);
    let mut worker = Worker {
        parts,
        metrics,
        scanner: None,
        looked_up_at: None,
        vulnerabilities,
        java,
        wants_java: false,
        jars_sought: None,
    };
    if view.wait_until(|view| view.meta.scans_images()).await.is_none() {
        return;
    }
    loop {
        let seen = view.load().scans_since;
        match worker.step().await {
            Ok(true) | Err(RunError::Propose(ProposeError::Refused(Refusal::Moved))) => tokio::task::yield_now().await,
            Ok(false) => {
                let pause = if worker.scanner.is_some() { IDLE_INTERVAL } else { LOOKUP_INTERVAL };
                let has_work = view.wait_until(|view| view.scans_since != seen);
                if let Ok(None) = tokio::time::timeout(pause, has_work).await {
                    return;
                }
            }
            Err(error) => {
                tracing::debug!(error = causes(&error), "the scanning job failed, and will try again");
                tokio::time::sleep(IDLE_INTERVAL).await;
            }
        }
    }
}

impl Worker {
    /// Does the next piece of work. Returns whether there was any.
    async fn step(&mut self) -> Result<bool, RunError> {
        self.look_up_trivy().await?;
        self.report().await?;
        self.refresh_databases().await?;
        let view = self.parts.view.load();
        self.report().await?;
        let Some((digest, task)) = self.next_task(&view)? else { return Ok(false) };
        drop(view);
        if self.should_yield(&digest, &task).await? {
            return Ok(true);
        }
        let parts = &self.parts;
        let failure = match &self.scanner {
            _ if task.attempts >= MAX_ATTEMPTS => format!("The scan was interrupted {MAX_ATTEMPTS} times."),
            Some(Ok(scanner)) if scanner.database(DatabaseKind::Vulnerabilities).is_some() => {
                parts.group.propose(Op::ClaimScan { digest, node: parts.node, attempts: task.attempts }).await?;
                return self.scan(Claim { digest, attempts: task.attempts + 1, has_jars: false }).await.map(|()| true);
            }
            // After a failure, only a source that has delivered a manifest is worth the wait.
            Some(Ok(_)) if self.vulnerabilities.is_downloading() && self.vulnerabilities.tagged(parts).is_some() => {
                return Ok(false);
            }
            _ => format!("There is no vulnerability database. {}", self.problem().unwrap_or_default()),
        };
        let database = self.record().and_then(|record| record.database);
        task::fail(parts, digest, task.attempts, database, &ScanFailure::new(failure, true)).await?;
        self.metrics.finished(false);
        Ok(true)
    }

    async fn scan(&mut self, claim: Claim) -> Result<(), RunError> {
        let Some(Ok(scanner)) = &mut self.scanner else { return Ok(()) };
        let mut outcome = Box::pin(task::run(&self.parts, scanner, &self.metrics, claim)).await;
        if let Ok(TaskEnd::NeedsJavaIndex) = outcome {
            if uses_java_index(&self.parts.view.load()) {
                self.wants_java = true;
                self.java.refresh(&self.parts, scanner, true).await;
            }
            outcome = Box::pin(task::run(&self.parts, scanner, &self.metrics, Claim { has_jars: true, ..claim })).await;
        }
        // If this fails, the next scan empties the workspace.
        let _ = scanner.clean_up().await;
        // The scan may have reused an analysis from the time of basic scanning.
        let details = self.parts.view.load().tables().scan_details(&claim.digest)?;
        self.wants_java |= details.is_some_and(|details| details.has_unchecked_jars);
        outcome.map(drop)
    }

    /// Installs newer databases, and queues the images with unchecked JARs once this node has the Java index.
    async fn refresh_databases(&mut self) -> Result<(), RunError> {
        let (parts, view) = (&self.parts, self.parts.view.load());
        // Nothing is downloaded until scanning is used.
        let is_used = view.documents.has_findings_gates() || !view.tables().image_scans(None, 1)?.is_empty();
        let (Some(Ok(scanner)), true) = (&mut self.scanner, is_used) else { return Ok(()) };
        self.vulnerabilities.refresh(parts, scanner, view.tables().queued_scans()? > 0).await;
        if !uses_java_index(&view) {
            // This also ends a download, and forgets its problem.
            (self.java, self.jars_sought) = (DatabaseSource::new(DatabaseKind::Java), None);
            return Ok(());
        }
        if self.wants_java || self.java.tagged(parts).is_some() {
            self.java.refresh(parts, scanner, false).await;
        }
        let has_index = scanner.database(DatabaseKind::Java).is_some();
        if self
            .jars_sought
            .is_none_or(|(at, had_index)| had_index != has_index || at.elapsed() >= scheduler::PASS_INTERVAL)
        {
            let images = scheduler::with_unchecked_jars(&parts.view.load()).await?;
            self.wants_java |= !images.is_empty();
            if has_index {
                scheduler::queue(parts, images).await?;
            }
            self.jars_sought = Some((Instant::now(), has_index));
        }
        Ok(())
    }

    async fn look_up_trivy(&mut self) -> Result<(), RunError> {
        if self.looked_up_at.is_some_and(|at| at.elapsed() < LOOKUP_INTERVAL) {
            return Ok(());
        }
        let ScanningParts { host, config, dir, reserve, .. } = &*self.parts;
        let to_search = config.clone();
        self.scanner = match (host.blocking.run(move || to_search.find_trivy()).await, self.scanner.take()) {
            (None, _) => None,
            (Some(program), Some(Ok(scanner))) if scanner.runs(&program) => Some(Ok(scanner)),
            (Some(program), _) => {
                // Report Trivy before checking it, because scans fail while the cluster knows of no scanner.
                if self.parts.view.load().tables().scanners()?.is_empty() {
                    let (node, scanner) = (self.parts.node, Some(ScannerRecord::default()));
                    self.parts.group.propose(Op::PutScanner { node, scanner }).await?;
                }
                let opened = Box::pin(Scanner::open(host, config, program, dir, *reserve)).await;
                Some(opened.map_err(|error| format!("Trivy does not run: {error}.")))
            }
        };
        self.looked_up_at = Some(Instant::now());
        Ok(())
    }

    fn problem(&self) -> Option<String> {
        match self.scanner.as_ref()? {
            Ok(scanner) if !scanner.has_room() => Some("The disk has too little free space for scans.".to_owned()),
            Ok(_) => self.vulnerabilities.problem.clone().or_else(|| self.java.problem.clone()),
            Err(problem) => Some(problem.clone()),
        }
    }

    fn record(&self) -> Option<ScannerRecord> {
        let scanner = self.scanner.as_ref()?.as_ref().ok();
        Some(ScannerRecord {
            has_landlock: scanner.is_some_and(Scanner::has_landlock),
            database: scanner.and_then(|it| it.database(DatabaseKind::Vulnerabilities)).map(|it| it.built_at),
            problem: self.problem().map(|problem| ScanFailure::new(problem, true).reason),
        })
    }

    /// Records this node's scanner in the replicated state, if it has changed.
    async fn report(&self) -> Result<(), RunError> {
        let (node, scanner, view) = (self.parts.node, self.record(), self.parts.view.load());
        let recorded = view.tables().scanners()?.into_iter().find(|(of, _)| *of == node);
        let is_member = view.cluster.present().any(|present| present.id() == node);
        if is_member && recorded.map(|(_, recorded)| recorded) != scanner {
            self.parts.group.propose(Op::PutScanner { node, scanner }).await?;
        }
        Ok(())
    }

    /// Returns the first task that this node may take.
    fn next_task(&self, view: &View) -> Result<Option<(Digest, ScanTask)>, RunError> {
        let Some(own) = self.record().filter(|_| view.tables().queued_scans().is_ok_and(|queued| queued > 0)) else {
            return Ok(None);
        };
        let scanners = self.parts.reachable_scanners(view)?;
        // Leave the work to nodes with a newer database. Without any, wait for those that are still fetching one.
        let is_fetching = |scanner: &ScannerRecord| scanner.database.is_none() && scanner.problem.is_none();
        let waits = own.database.is_none() && scanners.iter().any(|(_, scanner)| is_fetching(scanner));
        // A node with a full disk would fail tasks faster than the others complete them.
        let is_full = matches!(&self.scanner, Some(Ok(scanner)) if !scanner.has_room());
        let defers = is_full && scanners.iter().any(|(_, scanner)| scanner.problem.is_none());
        if waits || defers || own.database < newest_database(&scanners) {
            return Ok(None);
        }
        // A claim of this node is left over, because the node works on one task at a time.
        let is_working = |holder: NodeId| holder != self.parts.node && scanners.iter().any(|(node, _)| *node == holder);
        for digest in view.tables().scan_queue(QUEUE_PAGE)? {
            let Some(task) = view.tables().scan(&digest)?.and_then(|record| record.task) else { continue };
            if !task.claim.is_some_and(|(holder, at)| is_working(holder) && view.meta.time.since(at) < CLAIM_TIMEOUT) {
                return Ok(Some((digest, task)));
            }
        }
        Ok(None)
    }

    /// Gives the nodes that store a newly requested image a head start. Returns whether one of them took the task.
    async fn should_yield(&self, digest: &Digest, task: &ScanTask) -> Result<bool, RunError> {
        let (parts, view) = (&self.parts, self.parts.view.load());
        let is_new =
            matches!(task.priority, ScanPriority::Requested(at) if parts.host.clock.now().since(at).as_secs() < 2);
        let manifest = task::manifest(&view, digest)?.filter(|_| is_new && view.cluster.nodes.len() > 1);
        let Some(largest) = manifest.and_then(|(manifest, _)| manifest.blobs.into_iter().max_by_key(|blob| blob.size))
        else {
            return Ok(false);
        };
        if parts.transfer.holds(&largest.digest).await? {
            return Ok(false);
        }
        let half = MAX_CLAIM_DELAY_MS / 2;
        tokio::time::sleep(Duration::from_millis(half + parts.host.entropy.u64() % half)).await;
        Ok(parts.view.load().tables().scan(digest)?.and_then(|record| record.task).as_ref() != Some(task))
    }
}

/// Returns whether scans show findings in JARs. Basic scanning covers only the operating system.
fn uses_java_index(view: &View) -> bool {
    view.documents.only::<Scanning>().is_some_and(|scanning| scanning.scan_type == ScanType::Enhanced)
}
