//! Supplies the blob store with keys, and decides whether a repository's key lets it be used.
//!
//! Disabling a built-in key closes its repositories, but the store can still read their blobs. Repair, scrub and
//! backups therefore go on.

mod copying;

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use flotilla_base::{LogIndex, Secret, causes};
use flotilla_oci::{Digest, Name};
use flotilla_registry::{
    document::Documents,
    kms::{KEY_PURPOSE, KeyId, KeyManager, KeyState, KmsKey, PrivateKeys, PublicKey},
    template::Scenario,
};
use flotilla_runtime::{Host, Published, TtlCache};
use flotilla_state::{Protection, View};
use flotilla_storage::{BlobKeys, BlobStore, Keyring};
use flotilla_upstream::KeyServiceError;

use self::copying::Copying;
use super::{ExternalKeys, key_copies::former_id};
use crate::ServiceError;

/// Maximum number of repositories whose key is remembered, so that a pull need not read the repository's record.
const CACHED_REPOSITORIES: usize = 16_384;
const CACHE_TTL: Duration = Duration::from_secs(600);

pub struct DataKeys {
    view: Published<View>,
    keyring: Arc<Keyring>,
    pub(crate) external: Option<ExternalKeys>,
    /// Each entry is valid while the view's `repositories_since` equals its index.
    repositories: TtlCache<Name, (LogIndex, Option<KeyId>)>,
    copying: OnceLock<Copying>,
}

impl DataKeys {
    /// Makes `blobs` encrypt with the keys in `view`. Call it before anything uses the store.
    pub fn start(
        host: &Host,
        view: Published<View>,
        keyring: Arc<Keyring>,
        blobs: &BlobStore,
        external: Option<ExternalKeys>,
    ) -> Arc<Self> {
        let repositories = TtlCache::new(CACHED_REPOSITORIES);
        let keys = Arc::new(Self { view, keyring, external, repositories, copying: OnceLock::new() });
        blobs.use_keys(keys.clone());
        if keys.external.is_some() {
            let (keys, blobs, drain) = (keys.clone(), blobs.clone(), host.tasks.drain());
            host.tasks.spawn("external keys", async move {
                let Some(external) = &keys.external else { return };
                let former = |documents: &Documents| {
                    keys.copies().map(|copies| copies.former_external(documents)).unwrap_or_default()
                };
                tokio::select! {
                    () = drain.begun() => {}
                    () = external.refresh(keys.view.clone(), blobs, former) => {}
                }
            });
        }
        keys
    }

    /// Returns the key of a repository, or the one that it will get if a pull creates it.
    fn key_of(&self, view: &View, name: &Name) -> Result<Option<KeyId>, ServiceError> {
        if let Some((_, key)) = self.repositories.get(name).filter(|(since, _)| *since == view.repositories_since) {
            return Ok(key);
        }
        let Some(repository) = view.tables().repository(name)? else {
            let template = view.rules.rule_of(name).and(view.templates.covering(name, Scenario::PullThroughCache));
            return Ok(template.and_then(|template| template.settings.encryption.key()));
        };
        let key = repository.settings.encryption.key();
        self.repositories.put(name.clone(), (view.repositories_since, key), CACHE_TTL);
        Ok(key)
    }

    /// Returns whether the repository has a key, or the blob is encrypted for other repositories' keys.
    pub(crate) fn is_encrypted(&self, name: &Name, digest: &Digest) -> Result<bool, ServiceError> {
        let view = self.view.load();
        Ok(view.documents.uses_encryption()
            && (self.key_of(&view, name)?.is_some() || matches!(view.protection(digest)?, Protection::Keys(_))))
    }

    /// Checks that the repository's key, if it has one, allows pulls and pushes.
    ///
    /// # Errors
    /// `KeyUnusable` or `KeyUnreachable`, with a text that names the key.
    pub async fn check_repository(&self, name: &Name) -> Result<(), ServiceError> {
        let view = self.view.load();
        if !view.documents.uses_encryption() {
            return Ok(());
        }
        let Some(id) = self.key_of(&view, name)? else { return Ok(()) };
        // Boxed, so that the future of every pull stays small.
        Box::pin(self.check_key(&view, id, &|problem| format!("repository '{name}' is closed, because its {problem}")))
            .await
    }

    /// Checks that a key can be used. `explain` completes a text such as "KMS key … is disabled".
    pub(crate) async fn check_key(
        &self,
        view: &View,
        id: KeyId,
        explain: &(dyn Fn(String) -> String + Sync),
    ) -> Result<(), ServiceError> {
        let key = view.documents.key(id);
        let text = |problem: &str| {
            let name = key.map_or(id.to_string(), |key| key.arn(&view.settings.home_region, &view.settings.account_id));
            explain(format!("KMS key {name} {problem}"))
        };
        let unusable = |problem| Err(ServiceError::KeyUnusable(text(problem)));
        let Some(key) = key else { return unusable("has been deleted") };
        match (key.state, &key.private_keys, &self.external) {
            (KeyState::Disabled, ..) => unusable("is disabled"),
            (KeyState::PendingDeletion { .. }, ..) => unusable("is pending deletion"),
            (_, PrivateKeys::Local(_), _) => Ok(()),
            (_, _, None) => Err(ServiceError::KeyUnreachable(text("is external, and this node has no kms.endpoint"))),
            (_, _, Some(external)) => {
                external.check(id).await.map_err(|error| from_service(&error, text("cannot be used")))
            }
        }
    }

    /// Returns the external keys that this node fails to renew, each with the cause. Some may still be cached.
    pub fn renewal_problems(&self) -> Vec<(KeyId, String)> {
        let problem = |key: &KmsKey| match &self.external {
            Some(external) => external.last_error(key.id).map(|error| error.to_string()),
            None => Some("this node has no kms.endpoint".to_owned()),
        };
        let view = self.view.load();
        let keys = view.documents.all::<KmsKey>().filter(|(_, key)| key.manager == KeyManager::External);
        keys.filter_map(|(_, key)| Some((key.id, problem(key)?))).collect()
    }

    /// Returns whether the key service has told this node that the key's owner has closed it.
    pub fn is_closed_by_owner(&self, key: KeyId) -> bool {
        matches!(self.external.as_ref().and_then(|external| external.last_error(key)), Some(KeyServiceError::Closed(_)))
    }

    /// Returns the public keys for which content of all these repositories is encrypted. There are none if one of the
    /// repositories is not encrypted.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn recipients_for(&self, repositories: &[Name]) -> Result<Vec<PublicKey>, ServiceError> {
        let (view, mut recipients) = (self.view.load(), Vec::new());
        let Some(cluster_key) = view.documents.key(KeyId::CLUSTER) else { return Ok(recipients) };
        for name in repositories {
            recipients.push(match self.key_of(&view, name)? {
                None if !view.settings.encrypts_aes256() => return Ok(Vec::new()),
                id => id.and_then(|id| view.documents.key(id)).unwrap_or(cluster_key).public_key(),
            });
        }
        recipients.sort_unstable();
        recipients.dedup();
        Ok(recipients)
    }

    fn private_key_of(&self, key: &KmsKey, version: usize) -> Option<Secret> {
        let PrivateKeys::Local(encrypted) = &key.private_keys else {
            return self.external.as_ref()?.private_key(key.id);
        };
        let all = self.keyring.decrypt(KEY_PURPOSE, encrypted).ok()?;
        all.expose().as_chunks::<32>().0.get(version).map(|private_key| Secret::new(&private_key[..]))
    }
}

pub(crate) fn from_service(error: &KeyServiceError, subject: String) -> ServiceError {
    match error {
        KeyServiceError::Closed(_) | KeyServiceError::Refused(_) | KeyServiceError::Credentials(_) => {
            ServiceError::KeyUnusable(format!("{subject}: {error}"))
        }
        KeyServiceError::Unreachable(_) => ServiceError::KeyUnreachable(format!("{subject}: {error}")),
    }
}

impl BlobKeys for DataKeys {
    fn is_in_use(&self) -> bool {
        self.view.load().documents.uses_encryption() || self.copies().is_some_and(|copies| !copies.is_empty())
    }

    fn recipients(&self, digest: &Digest) -> Vec<PublicKey> {
        let view = self.view.load();
        let mut recipients = match view.protection(digest) {
            Ok(Protection::Plain) => return Vec::new(),
            Ok(Protection::Keys(keys)) => keys.iter().map(|key| key.public_key()).collect(),
            Ok(Protection::Erased) => Vec::new(),
            Err(error) => {
                tracing::warn!(%digest, error = causes(&error), "failed to look up the keys of a blob");
                Vec::new()
            }
        };
        // A copy that no known key can open is being written for a repository that has not linked it yet. The cluster's
        // key keeps it readable until then.
        if !recipients.iter().any(|public_key| self.private_key(public_key).is_some()) {
            recipients.splice(..0, view.documents.key(KeyId::CLUSTER).map(KmsKey::public_key));
        }
        recipients
    }

    fn is_in_open_repository(&self, digest: &Digest) -> bool {
        let view = self.view.load();
        let is_linked = view.tables().blob(digest).is_ok_and(|record| record.is_some_and(|record| record.links > 0));
        is_linked
            && match view.protection(digest) {
                Ok(Protection::Plain) => true,
                Ok(Protection::Keys(keys)) => keys.iter().any(|key| self.private_key(&key.public_key()).is_some()),
                Ok(Protection::Erased) | Err(_) => false,
            }
    }

    fn private_key(&self, public_key: &PublicKey) -> Option<Secret> {
        let current = self.view.load().documents.all::<KmsKey>().find_map(|(_, key)| {
            self.private_key_of(key, key.versions.iter().position(|version| version.public_key == *public_key)?)
        });
        current
            .or_else(|| self.copies()?.private_key(public_key))
            .or_else(|| self.external.as_ref()?.private_key(former_id(public_key)))
    }
}
