//! Asks the source, and waits out its outages and those of this cluster.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use flotilla_oci::{Digest, Name, Reference, Tag};
use flotilla_registry::document::Login;
use flotilla_runtime::{Backoff, BoxFuture};
use flotilla_transfer::Origins;
use flotilla_upstream::{FetchedManifest, Priority, Upstream, UpstreamError};
use parking_lot::Mutex;
use serde::Deserialize;
use tokio::time::{Instant, sleep};

use super::trouble::{Cause, Trouble};

const RETRY: Backoff = Backoff { first: Duration::from_millis(500), max: Duration::from_secs(15) };
/// Maximum pause between two attempts, whatever the source asks for.
const MAX_PAUSE: Duration = Duration::from_secs(3600);
/// Maximum time that one step waits. The run fails after it.
const MAX_WAIT: Duration = Duration::from_secs(24 * 3600);
/// The time for which the reason for a wait stays after its pause, while the next attempt is under way.
const REASON_TTL: Duration = Duration::from_secs(30);
/// The sum of [`Health`] values at which a step's faults count as its own failure, and not as an outage.
const MAX_STRIKES: u32 = 8;

/// The sign that the source works, as a number of strikes against a step that fails right afterwards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Health {
    Down = 0,
    /// The source answers, but has not sent such content yet. Its storage may be down.
    Answers = 1,
    /// The source still has content of the same kind that it has sent before.
    Serves = 2,
}

/// The kind of content that a step asks for. Registries often keep blobs on another server.
#[derive(Clone, Copy)]
pub(super) enum Content {
    Manifest,
    Blob,
}

/// The reason why a run is waiting, with the time until which it holds.
#[derive(Default)]
struct Patience(Mutex<Option<(String, Instant)>>);

impl Patience {
    /// Repeats `attempt` until its outcome is no outage. After a fault of the source, waits until `health` is good.
    async fn repeat<T, A, H>(&self, mut attempt: impl FnMut() -> A, health: impl Fn() -> H) -> Result<T, Trouble>
    where
        A: Future<Output = Result<T, Trouble>>,
        H: Future<Output = Health>,
    {
        let (mut since, mut retries, mut strikes, mut before) = (None, 0, 0, Health::Down);
        loop {
            let (reason, cause, retry_after) = match Box::pin(attempt()).await {
                Err(Trouble::Outage { reason, cause, retry_after }) => (reason, cause, retry_after),
                outcome => {
                    *self.0.lock() = None;
                    return outcome;
                }
            };
            strikes += if cause == Cause::SourceFault { before as u32 } else { 0 };
            if strikes >= MAX_STRIKES {
                return Err(Trouble::Failure(reason));
            }
            before = Health::Down;
            while before == Health::Down {
                if since.get_or_insert_with(Instant::now).elapsed() > MAX_WAIT {
                    return Err(Trouble::Run(format!("gave up after waiting for a day: {reason}")));
                }
                let pause = RETRY.delay(retries).max(retry_after.unwrap_or_default()).min(MAX_PAUSE);
                *self.0.lock() = Some((reason.clone(), Instant::now() + pause + REASON_TTL));
                sleep(pause).await;
                retries += 1;
                if cause == Cause::Other {
                    break;
                }
                before = Box::pin(health()).await;
            }
        }
    }

    fn reason(&self) -> Option<String> {
        self.0.lock().clone().filter(|(_, until)| Instant::now() < *until).map(|(reason, _)| reason)
    }
}

/// The source of one run.
pub(super) struct Source {
    origins: Arc<Origins>,
    host: String,
    login: Login,
    patience: Patience,
    /// Held while a manifest is fetched from a source that has a rate limit.
    limited_gets: tokio::sync::Mutex<()>,
    /// The latest manifest and the latest blob that the source has sent, by [`Content`].
    served: Mutex<[Option<(Name, Digest)>; 2]>,
    /// Whether the source has answered as a registry during this run.
    was_registry: AtomicBool,
}

impl Source {
    pub(super) fn new(origins: Arc<Origins>, host: String, login: Login) -> Self {
        let (patience, limited_gets) = (Patience::default(), tokio::sync::Mutex::default());
        Self { origins, host, login, patience, limited_gets, served: Mutex::default(), was_registry: false.into() }
    }

    /// Returns a client with the current value of the secret, which may be rotated during a run.
    pub(super) fn client(&self) -> Result<Upstream, Trouble> {
        let client = self.origins.source(&self.host, &self.login);
        Ok(client.map_err(|error| Trouble::Run(error.to_string()))?.with_priority(Priority::Background))
    }

    pub(super) fn waiting_reason(&self) -> Option<String> {
        self.patience.reason()
    }

    /// Repeats a step for as long as an outage of the source or of this cluster stops it.
    pub(super) async fn patiently<T, A: Future<Output = Result<T, Trouble>>>(
        &self,
        content: Content,
        mut attempt: impl FnMut() -> A,
    ) -> Result<T, Trouble> {
        let confirmed = || {
            let attempt = attempt();
            async move {
                match attempt.await {
                    Err(absent @ Trouble::Absent(_)) => self.check_registry().await.and(Err(absent)),
                    outcome => outcome,
                }
            }
        };
        self.patience.repeat(confirmed, || self.health(content)).await
    }

    /// Fails with an outage if the source has answered as a registry, and no longer does. A proxy answers 404 to
    /// everything while its registry is down, whereas some registries always answer so at `/v2/`.
    pub(super) fn check_registry(&self) -> BoxFuture<'_, Result<(), Trouble>> {
        Box::pin(async move {
            let (client, served) = (self.client()?, self.served.lock()[Content::Manifest as usize].clone());
            let has_gone = match served {
                Some((name, digest)) => match client.confirm_absence(&name, digest).await {
                    Err(UpstreamError::NotARegistry { .. }) => true,
                    confirmed => confirmed.map(|()| false)?,
                },
                None => match client.has_registry_root().await {
                    Some(has_root) => self.was_registry.fetch_or(has_root, Relaxed) && !has_root,
                    None => false,
                },
            };
            let outage = || Trouble::outage(format!("{} no longer answers as a registry", self.host), None);
            if has_gone { Err(outage()) } else { Ok(()) }
        })
    }

    pub(super) fn record_served(&self, content: Content, name: &Name, digest: Digest) {
        self.served.lock()[content as usize] = Some((name.clone(), digest));
    }

    async fn health(&self, content: Content) -> Health {
        // The step itself reports an unusable credential.
        let Ok(client) = self.client() else { return Health::Answers };
        let served = self.served.lock()[content as usize].clone();
        let (health, error) = match (served, content) {
            (None, _) => (Health::Answers, client.probe().await.err()),
            (Some((name, digest)), Content::Blob) => (Health::Serves, client.blob_head(&name, &digest).await.err()),
            (Some((name, digest)), Content::Manifest) => {
                (Health::Serves, client.head(&name, &Reference::Digest(digest)).await.err())
            }
        };
        if matches!(error.map(Trouble::from), Some(Trouble::Outage { .. })) { Health::Down } else { health }
    }

    /// Returns the digest of a tag. Also returns the manifest if a HEAD was not enough.
    pub(super) async fn resolve(&self, name: &Name, tag: &Tag) -> Result<(Digest, Option<FetchedManifest>), Trouble> {
        let reference = &Reference::Tag(tag.clone());
        let head = || async move {
            match self.client()?.head(name, reference).await {
                Ok(head) => Ok(head.digest),
                Err(error) if error.may_be_specific_to_head() => Ok(None),
                Err(error) => Err(Trouble::from(error)),
            }
        };
        if let Some(digest) = self.patiently(Content::Manifest, head).await? {
            self.record_served(Content::Manifest, name, digest);
            return Ok((digest, None));
        }
        let fetched = self.manifest(name, reference).await?;
        Ok((fetched.digest, Some(fetched)))
    }

    pub(super) async fn manifest(&self, name: &Name, reference: &Reference) -> Result<FetchedManifest, Trouble> {
        let get = || async move {
            let client = self.client()?;
            // Requests side by side would all pass the check below, and together use up the reserve.
            let _turn = if client.has_rate_limit() { Some(self.limited_gets.lock().await) } else { None };
            if let Some(wait) = client.reserved_for() {
                let reason = format!("the rest of {}'s rate limit is reserved for pulls", self.host);
                return Err(Trouble::outage(reason, Some(wait)));
            }
            Ok(client.manifest(name, reference).await?)
        };
        let fetched = self.patiently(Content::Manifest, get).await?;
        self.record_served(Content::Manifest, name, fetched.digest);
        Ok(fetched)
    }

    /// Returns whether the source has a manifest or a blob.
    pub(super) async fn has(&self, content: Content, name: &Name, digest: &Digest) -> Result<bool, Trouble> {
        let head = || async move {
            let client = self.client()?;
            let answer = match content {
                Content::Manifest => client.head(name, &Reference::Digest(*digest)).await.map(drop),
                Content::Blob => client.blob_head(name, digest).await.map(drop),
            };
            match answer {
                Err(error) if error.is_definite_absence() => Err(Trouble::Absent(error.to_string())),
                answer => answer.map_err(Trouble::from),
            }
        };
        match self.patiently(content, head).await {
            Err(Trouble::Absent(_)) => Ok(false),
            answer => answer.map(|()| true),
        }
    }

    /// Lists the referrers of a manifest. Returns `None` if the source has no referrers API.
    pub(super) async fn referrers(&self, name: &Name, subject: &Digest) -> Result<Option<Vec<Digest>>, Trouble> {
        #[derive(Deserialize)]
        struct Index {
            manifests: Vec<Entry>,
        }
        #[derive(Deserialize)]
        struct Entry {
            digest: String,
        }
        let list = || async move {
            match self.client()?.referrers_to_copy(name, subject).await? {
                None => self.check_registry().await.map(|()| None),
                listed => Ok(listed),
            }
        };
        let Some(bytes) = self.patiently(Content::Manifest, list).await? else { return Ok(None) };
        let index: Option<Index> = serde_json::from_slice(&bytes).ok();
        let digests = index.and_then(|index| index.manifests.iter().map(|entry| entry.digest.parse().ok()).collect());
        digests.map(Some).ok_or_else(|| Trouble::Failure("the list has an invalid digest".to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Repeats a step that has this outage until `lasts` has passed. Returns its outcome, and the time that it took.
    async fn wait_out(cause: Cause, lasts: Duration, meanwhile: Health) -> (Result<(), Trouble>, Duration) {
        let (patience, began) = (Patience::default(), Instant::now());
        let is_over = || began.elapsed() >= lasts;
        let outage = || Err(Trouble::Outage { reason: "broken".into(), cause, retry_after: None });
        let attempt = || std::future::ready(if is_over() { Ok(()) } else { outage() });
        let health = || {
            assert_eq!(patience.reason().as_deref(), Some("broken"));
            std::future::ready(if is_over() { Health::Serves } else { meanwhile })
        };
        (patience.repeat(attempt, health).await, began.elapsed())
    }

    #[tokio::test(start_paused = true)]
    async fn an_outage_is_waited_out_for_a_day() {
        for (cause, meanwhile) in [(Cause::SourceFault, Health::Down), (Cause::Other, Health::Serves)] {
            assert_eq!(wait_out(cause, MAX_WAIT / 2, meanwhile).await.0, Ok(()));
            assert!(matches!(wait_out(cause, MAX_WAIT * 2, meanwhile).await.0, Err(Trouble::Run(_))));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_step_fails_by_itself_if_the_source_works_otherwise() {
        for (meanwhile, seconds) in [(Health::Serves, 7), (Health::Answers, 60)] {
            let (outcome, took) = wait_out(Cause::SourceFault, MAX_WAIT, meanwhile).await;
            assert_eq!((outcome, took.as_secs()), (Err(Trouble::Failure("broken".into())), seconds));
        }
    }
}
