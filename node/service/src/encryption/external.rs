//! Keys of an external key service. The state holds each one's private key as ciphertext, which only the service can
//! decrypt. Every node keeps the result in memory for a limited time, and asks again well before that ends.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use base64::{Engine, engine::general_purpose::STANDARD};
use flotilla_aws::{
    flotilla::Base64,
    kms::{DataKeyInput, DataKeyOutput, Decrypt, GenerateDataKey},
};
use flotilla_base::Secret;
use flotilla_registry::{
    document::Documents,
    kms::{KeyId, KmsKey, PrivateKeys, PublicKey},
};
use flotilla_runtime::Published;
use flotilla_state::View;
use flotilla_storage::{BlobStore, public_key_of};
use flotilla_upstream::{KeyService, KeyServiceError};
use futures_util::{StreamExt, stream};
use serde::Deserialize;
use tokio::{
    sync::{Notify, watch},
    time::{Instant, sleep_until, timeout},
};

/// The longest pause after a failed call.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(5);
/// How long a request waits for this node's first answer about a key.
const FIRST_ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
const PARALLEL_CALLS: usize = 8;

/// The `[kms]` section of the configuration.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct KmsConfig {
    /// The URL of an external key service with the API of AWS KMS. Default: none.
    pub endpoint: Option<String>,
    /// The region for which calls are signed.
    pub region: Option<String>,
    /// A file in the format of `~/.aws/credentials`, whose profile `default` signs the calls. Default: the node's own
    /// AWS credentials do.
    pub credentials_file: Option<PathBuf>,
    /// How long a node uses a key after the service has last decrypted it. Default: 300.
    pub cache_seconds: u64,
}

impl Default for KmsConfig {
    fn default() -> Self {
        Self { endpoint: None, region: None, credentials_file: None, cache_seconds: 300 }
    }
}

impl KmsConfig {
    /// Checks that the keys fit together.
    ///
    /// # Errors
    /// Returns which key is wrong, and why.
    pub fn validate(&self) -> Result<(), &'static str> {
        if self.endpoint.is_some() != self.region.is_some() {
            return Err("endpoint and region must be set together");
        }
        if self.credentials_file.is_some() && self.endpoint.is_none() {
            return Err("credentials_file needs endpoint and region");
        }
        if (1..=86_400).contains(&self.cache_seconds) { Ok(()) } else { Err("cache_seconds must be 1 to 86400") }
    }
}

pub struct ExternalKeys {
    service: KeyService,
    cache_time: Duration,
    cache: watch::Sender<HashMap<KeyId, Cached>>,
    /// Notified when this node has read its former keys from the disk.
    pub(super) former_loaded: Notify,
}

/// This node's knowledge of one key.
struct Cached {
    /// The private key, and when it must no longer be used.
    private_key: Option<(Secret, Instant)>,
    last_error: Option<KeyServiceError>,
    ask_at: Instant,
}

impl ExternalKeys {
    pub fn new(service: KeyService, config: &KmsConfig) -> Self {
        let cache_time = Duration::from_secs(config.cache_seconds);
        Self { service, cache_time, cache: watch::Sender::default(), former_loaded: Notify::new() }
    }

    /// Has the service generate a key pair under its key `reference`. Returns that key's ARN too.
    pub(crate) async fn generate(&self, reference: &str) -> Result<(String, PublicKey, Vec<u8>), KeyServiceError> {
        let input = DataKeyInput { number_of_bytes: Some(32), ..input(reference) };
        let DataKeyOutput { key_id: arn, ciphertext_blob, .. } = self.service.call::<GenerateDataKey>(&input).await?;
        // Blobs must never be encrypted with a key that this node is not allowed to decrypt.
        let (public_key, _) = self.decrypt(&arn, &ciphertext_blob.0).await?;
        Ok((arn, public_key, ciphertext_blob.0))
    }

    async fn decrypt(&self, arn: &str, ciphertext: &[u8]) -> Result<(PublicKey, Secret), KeyServiceError> {
        let input = DataKeyInput { ciphertext_blob: Some(Base64(ciphertext.to_vec())), ..input(arn) };
        let output = self.service.call::<Decrypt>(&input).await?;
        let private_key = Secret::new(STANDARD.decode(&output.plaintext.0).unwrap_or_default());
        Ok((public_key_of(private_key.expose()).ok_or_else(wrong_key)?, private_key))
    }

    pub(super) fn private_key(&self, id: KeyId) -> Option<Secret> {
        let cache = self.cache.borrow();
        let (private_key, until) = cache.get(&id)?.private_key.as_ref()?;
        (Instant::now() < *until).then(|| private_key.clone())
    }

    /// Returns why the latest call about a key failed, even if the key is still cached.
    pub(crate) fn last_error(&self, id: KeyId) -> Option<KeyServiceError> {
        self.cache.borrow().get(&id)?.last_error.clone()
    }

    /// Checks that this node has the key. Waits only if the service has never been asked about it.
    pub(super) async fn check(&self, id: KeyId) -> Result<(), KeyServiceError> {
        if !self.cache.borrow().contains_key(&id) {
            let mut cache = self.cache.subscribe();
            let _answered = timeout(FIRST_ANSWER_TIMEOUT, cache.wait_for(|cache| cache.contains_key(&id))).await;
        }
        let silent = || KeyServiceError::Unreachable("it has not answered in time".to_owned());
        self.private_key(id).map(drop).ok_or_else(|| self.last_error(id).unwrap_or_else(silent))
    }

    /// Keeps all external keys in the cache for as long as the service allows, including the `former` ones that the
    /// state has lost. Never returns.
    ///
    /// Keys are fetched ahead of their use, because other nodes and background jobs read blobs too.
    pub(super) async fn refresh(
        &self,
        mut view: Published<View>,
        blobs: BlobStore,
        former: impl Fn(&Documents) -> Vec<KmsKey>,
    ) {
        let mut lacked_keys = BTreeSet::new();
        loop {
            let documents = view.load().documents.clone();
            let is_due = |key: &KmsKey| self.cache.borrow().get(&key.id).is_none_or(|it| it.ask_at <= Instant::now());
            let former = former(&documents);
            let keys = Vec::from_iter(documents.all::<KmsKey>().map(|(_, key)| key).chain(&former));
            let due = keys.iter().filter(|key| is_due(key)).map(|key| self.refresh_key(key));
            stream::iter(Vec::from_iter(due)).buffer_unordered(PARALLEL_CALLS).count().await;
            let (mut wake_at, mut lacking_keys) = (Instant::now() + self.cache_time, BTreeSet::new());
            self.cache.send_modify(|cache| {
                cache.retain(|id, _| keys.iter().any(|key| key.id == *id));
                for (id, cached) in cache {
                    cached.private_key.take_if(|(_, until)| *until <= Instant::now());
                    lacking_keys.extend(cached.private_key.is_none().then_some(*id));
                    wake_at =
                        wake_at.min(cached.private_key.as_ref().map_or(cached.ask_at, |it| it.1.min(cached.ask_at)));
                }
            });
            // Open blobs hold their file keys, which must not outlive the key that unwrapped them.
            if !lacking_keys.is_subset(&lacked_keys) {
                blobs.close_idle();
            }
            lacked_keys = lacking_keys;
            tokio::select! {
                () = sleep_until(wake_at) => {}
                () = self.former_loaded.notified() => {}
                Some(_) = view.wait_until(|view| !Arc::ptr_eq(&view.documents, &documents)) => {}
            }
        }
    }

    async fn refresh_key(&self, key: &KmsKey) {
        let PrivateKeys::External { arn, ciphertext } = &key.private_keys else { return };
        let (asked_at, interval) = (Instant::now(), self.cache_time / 3);
        let answer = self.decrypt(arn, ciphertext).await.and_then(|(public_key, private_key)| {
            if public_key == key.public_key() { Ok(private_key) } else { Err(wrong_key()) }
        });
        self.cache.send_modify(|cache| {
            let (previous, had_error) =
                cache.remove(&key.id).map_or((None, None), |it| (it.private_key, it.last_error));
            let cached = match answer {
                Ok(private_key) => {
                    let private_key = Some((private_key, asked_at + self.cache_time));
                    Cached { private_key, last_error: None, ask_at: asked_at + interval }
                }
                Err(error) => {
                    if had_error.as_ref() != Some(&error) {
                        tracing::warn!(key = arn, %error, "failed to renew an external key");
                    }
                    let is_refused = matches!(error, KeyServiceError::Closed(_) | KeyServiceError::Refused(_));
                    let private_key = previous.filter(|_| !is_refused);
                    Cached {
                        private_key,
                        last_error: Some(error),
                        ask_at: Instant::now() + interval.min(MAX_RETRY_DELAY),
                    }
                }
            };
            cache.insert(key.id, cached);
        });
    }
}

/// Returns the members that all calls share. The context must never change, because stored keys depend on it.
fn input(key_id: &str) -> DataKeyInput {
    let encryption_context = BTreeMap::from([("flotilla:purpose".to_owned(), "blobs".to_owned())]);
    DataKeyInput { key_id: key_id.to_owned(), encryption_context, ..DataKeyInput::default() }
}

fn wrong_key() -> KeyServiceError {
    KeyServiceError::Unreachable("its reply does not hold the data key".to_owned())
}
