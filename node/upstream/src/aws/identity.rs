//! Caches the keys of one identity, and renews them before they expire.
//!
//! An identity starts without keys, and fetches them on first use. The first use after they are *due* starts a renewal.
//! Callers wait for it only if the keys are about to expire. If it fails, the old keys serve until they do expire.

use std::{
    fmt,
    mem::{self, Discriminant},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use flotilla_base::Timestamp;
use parking_lot::Mutex;
use tokio::{sync::watch, time::sleep};

use super::{
    AwsError,
    fetch::{ExpiringKeys, Fetcher},
    source::Source,
    sts::Role,
};
use crate::AwsKeys;

/// How long before their expiry keys are due, as in the AWS SDKs. Short-lived keys are due after half their life.
const RENEW_AHEAD: Duration = Duration::from_secs(15 * 60);
/// Callers wait for the renewal of keys that expire sooner than this, because their request may take a while.
const MIN_LIFE_LEFT: Duration = Duration::from_secs(60);
/// Minimum time between two fetches.
const PAUSE: Duration = Duration::from_secs(1);
/// The pause after a failed renewal, while the old keys still serve.
const RETRY_PAUSE: Duration = Duration::from_secs(10);
/// How long a renewal may delay the node's shutdown.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(3);

/// A supplier of current AWS keys. Clones share them.
#[derive(Clone)]
pub struct AwsIdentity(Kind);

#[derive(Clone)]
enum Kind {
    Fixed(AwsKeys),
    Renewed(Arc<Renewed>),
}

struct Renewed {
    fetcher: Arc<Fetcher>,
    wanted: Wanted,
    cache: Mutex<Cache>,
}

enum Wanted {
    /// The keys of the chain, or of the given file.
    Own(Option<PathBuf>),
    /// The keys of a role, which `base` assumes.
    Role { arn: String, base: AwsIdentity },
}

struct Cache {
    keys: Result<ExpiringKeys, AwsError>,
    fetched: Timestamp,
    due: Timestamp,
    /// Closes when the latest renewal ends.
    renewal: Option<watch::Receiver<()>>,
    /// The kind of error of the latest fetch. A repeated one is not logged again.
    failure: Option<Discriminant<AwsError>>,
}

/// A role that the operator allows cache rules to assume. Only [`Upstreams::aws_role`](crate::Upstreams::aws_role)
/// creates one.
#[derive(Clone, Debug)]
pub struct AwsRole {
    pub(crate) arn: String,
    pub(crate) identity: AwsIdentity,
}

impl AwsIdentity {
    /// Returns an identity that always has `keys`.
    pub fn fixed(keys: AwsKeys) -> Self {
        Self(Kind::Fixed(keys))
    }

    pub(crate) fn own(fetcher: Arc<Fetcher>, file: Option<&Path>) -> Self {
        Self::renewed(fetcher, Wanted::Own(file.map(Path::to_owned)))
    }

    pub(crate) fn role(fetcher: Arc<Fetcher>, base: Self, arn: &str) -> AwsRole {
        AwsRole { arn: arn.to_owned(), identity: Self::renewed(fetcher, Wanted::Role { arn: arn.to_owned(), base }) }
    }

    fn renewed(fetcher: Arc<Fetcher>, wanted: Wanted) -> Self {
        Self(Kind::Renewed(Arc::new(Renewed { fetcher, wanted, cache: Mutex::new(Cache::new()) })))
    }

    /// Returns keys for one request. Concurrent callers share one fetch. Cancel safe.
    ///
    /// # Errors
    /// Fails if there are no unexpired keys, and the source gives none.
    pub async fn keys(&self) -> Result<AwsKeys, AwsError> {
        let this = match &self.0 {
            Kind::Fixed(keys) => return Ok(keys.clone()),
            Kind::Renewed(this) => this,
        };
        if let Some(mut renewal) = this.renew_if_due() {
            let _ended = renewal.changed().await;
        }
        this.cache.lock().keys.clone().map(|held| held.keys)
    }

    /// Makes the keys due. Call it when a service has rejected them, because a session can be revoked early.
    pub fn renew_soon(&self) {
        self.renew_at_age(RETRY_PAUSE);
    }

    /// Makes the keys due as early as possible, because a service has called them expired.
    pub(crate) fn renew_expired(&self) {
        self.renew_at_age(PAUSE);
    }

    fn renew_at_age(&self, age: Duration) {
        if let Kind::Renewed(this) = &self.0 {
            let mut cache = this.cache.lock();
            cache.due = cache.due.min(cache.fetched.plus(age));
        }
    }

    /// Checks that a source of keys is configured, without running a program or sending a request.
    ///
    /// # Errors
    /// Returns what is missing or malformed.
    pub async fn check(&self) -> Result<(), AwsError> {
        match &self.0 {
            Kind::Renewed(this) if let Wanted::Own(file) = &this.wanted => {
                this.fetcher.choose(file.as_deref()).await.map(drop)
            }
            _ => Ok(()),
        }
    }
}

impl Renewed {
    /// Starts a renewal if the keys are due and none is running. Returns it if the caller must wait for it.
    fn renew_if_due(self: &Arc<Self>) -> Option<watch::Receiver<()>> {
        let shared = &self.fetcher.shared;
        let (mut cache, now) = (self.cache.lock(), shared.clock.now());
        // The second condition fails after the clock was set back.
        if now < cache.due && now >= cache.fetched {
            return None;
        }
        if cache.renewal.as_ref().is_none_or(|renewal| renewal.has_changed().is_err()) {
            let (running, renewal) = watch::channel(());
            cache.renewal = Some(renewal);
            let (this, drain) = (self.clone(), shared.tasks.drain());
            // The renewal has its own task, so that it finishes even if all callers give up.
            shared.tasks.spawn_for_request("renew AWS keys", async move {
                let stopping = async {
                    drain.begun().await;
                    sleep(SHUTDOWN_GRACE).await;
                };
                let fetched = tokio::select! {
                    fetched = this.fetch() => fetched,
                    () = stopping => Err(AwsError::Unavailable("the node is stopping".to_owned())),
                };
                this.cache.lock().record(fetched, this.fetcher.shared.clock.now());
                drop(running);
            });
        }
        let lasts = cache.keys.as_ref().is_ok_and(|held| now.plus(MIN_LIFE_LEFT) < held.expires);
        cache.renewal.clone().filter(|_| !lasts)
    }

    async fn fetch(&self) -> Result<ExpiringKeys, AwsError> {
        match &self.wanted {
            Wanted::Own(file) => self.fetcher.fetch(self.fetcher.choose(file.as_deref()).await?).await,
            Wanted::Role { arn, base } => {
                // For a role, `Rejected` means that STS refuses the role itself.
                let keys = base.keys().await.map_err(|error| match error {
                    AwsError::Rejected(why) => AwsError::Unusable(why),
                    other => other,
                })?;
                let source = Source::Role { role: Role::new(arn), base: Box::new(Source::Keys(keys)) };
                self.fetcher.fetch(source).await.inspect_err(|_| base.renew_soon())
            }
        }
    }
}

impl Cache {
    fn new() -> Self {
        let keys = Err(AwsError::Unavailable("none have been fetched yet".to_owned()));
        Self { keys, fetched: Timestamp(0), due: Timestamp(0), renewal: None, failure: None }
    }

    fn record(&mut self, fetched: Result<ExpiringKeys, AwsError>, now: Timestamp) {
        let failure = fetched.as_ref().err().map(mem::discriminant);
        match &fetched {
            _ if mem::replace(&mut self.failure, failure) == failure => {}
            Err(error) => tracing::warn!(%error, "failed to obtain AWS keys"),
            Ok(_) => tracing::info!("obtained AWS keys again"),
        }
        let wait = match (&fetched, &self.keys) {
            (Ok(new), _) => {
                let life = new.expires.since(now);
                (life - RENEW_AHEAD.min(life / 2)).max(PAUSE)
            }
            (Err(_), Ok(old)) if now < old.expires => {
                (self.fetched, self.due) = (now, now.plus(RETRY_PAUSE).min(old.expires));
                return;
            }
            (Err(_), _) => PAUSE,
        };
        (self.keys, self.fetched, self.due) = (fetched, now, now.plus(wait));
    }
}

impl fmt::Debug for AwsIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("AwsIdentity(..)")
    }
}
