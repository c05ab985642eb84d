//! Creates and rotates keys, and assigns them to repositories and templates.

use std::sync::Arc;

use flotilla_base::{Secret, Timestamp};
use flotilla_registry::{
    Refusal, Repository,
    access::{Action, Resource},
    document::DocumentRecord,
    kms::{
        DEFAULT_ALIAS, KEY_PURPOSE, KeyId, KeyManager, KeyState, KeyVersion, KmsKey, PrivateKeys, Rotation, key_arn,
    },
    repository::{Encryption, EncryptionKind},
};
use flotilla_runtime::{Host, Published};
use flotilla_state::{Op, View};
use flotilla_storage::{Keyring, public_key_of};

use crate::{
    Access, Parts, Permit, Proposer, ServiceError,
    encryption::{DataKeys, data_keys::from_service},
};

/// The permissions that a caller needs on a key in order to assign it, as in ECR.
const ASSIGN_ACTIONS: [Action; 2] = [Action("kms:DescribeKey"), Action("kms:CreateGrant")];
/// Maximum number of repositories or templates that a warning names.
const MAX_NAMED: usize = 10;
const PAGE_SIZE: usize = 1_000;

/// Manages the KMS keys in the replicated state. [`DataKeys`] supplies them to this node's blob store.
pub struct Keys {
    host: Host,
    view: Published<View>,
    keyring: Arc<Keyring>,
    data_keys: Arc<DataKeys>,
    access: Arc<Access>,
    proposer: Proposer,
}

/// The state of encryption, for the cluster's status.
pub struct EncryptionOverview {
    pub aes256: bool,
    pub keys: u64,
    pub warnings: Vec<String>,
}

/// Returns a key with one new version, whose private key is encrypted by `keyring`.
pub fn new_local_key(host: &Host, keyring: &Keyring, id: KeyId, manager: KeyManager) -> KmsKey {
    let (private_key, first) = new_version(host, false);
    KmsKey::new(id, manager, first, PrivateKeys::Local(keyring.encrypt(KEY_PURPOSE, private_key.expose())))
}

fn new_version(host: &Host, is_on_demand: bool) -> (Secret, KeyVersion) {
    let private_key = Secret::new(host.entropy.bytes::<32>());
    let public_key = public_key_of(private_key.expose()).expect("any 32 bytes are an X25519 private key");
    (private_key, KeyVersion { public_key, created_at: host.clock.now(), is_on_demand })
}

/// Returns an id in the form of a version 4 UUID, which some clients require.
fn uuid(bits: u128) -> KeyId {
    KeyId(bits & !(0xf << 76 | 0x3 << 62) | 0x4 << 76 | 0x2 << 62)
}

/// Returns an id that depends only on `text`, so that two nodes cannot create the same key twice.
fn derived_id(text: &str) -> KeyId {
    uuid(blake3::hash(text.as_bytes()).as_bytes().first_chunk().copied().map_or(0, u128::from_be_bytes))
}

/// Returns a key policy that leaves the decision about `actions`, a JSON value, to the account's IAM policies.
fn account_policy(account_id: &str, actions: &str) -> String {
    let principal = format!(r#""Principal":{{"AWS":"arn:aws:iam::{account_id}:root"}}"#);
    let statement = format!(
        r#"{{"Sid":"Enable IAM User Permissions","Effect":"Allow",{principal},"Action":{actions},"Resource":"*"}}"#
    );
    format!(r#"{{"Version":"2012-10-17","Id":"key-default-1","Statement":[{statement}]}}"#)
}

impl Keys {
    pub(crate) fn new(parts: &Parts, access: Arc<Access>, proposer: Proposer) -> Self {
        let (host, view) = (parts.host.clone(), parts.view.clone());
        Self { host, view, keyring: parts.keyring.clone(), data_keys: parts.keys.clone(), access, proposer }
    }

    /// Returns a new key with the default policy. It is not stored yet.
    pub fn generate(&self, _: Permit<'_>) -> KmsKey {
        let key = new_local_key(&self.host, &self.keyring, uuid(self.host.entropy.u128()), KeyManager::Customer);
        KmsKey { policy: account_policy(&self.view.load().settings.account_id, r#""kms:*""#), ..key }
    }

    /// Finds a built-in key by its id, alias or ARN. Catches up with the leader before it reports that there is none.
    ///
    /// # Errors
    /// `Unavailable` if this node cannot catch up.
    pub async fn find(
        &self,
        permit: Permit<'_>,
        reference: &str,
    ) -> Result<Option<(DocumentRecord, KmsKey)>, ServiceError> {
        if let Some(found) = self.find_known(permit, reference) {
            return Ok(Some(found));
        }
        self.proposer.barrier().await?;
        Ok(self.find_known(permit, reference))
    }

    /// Like [`Keys::find`], but does not catch up with the leader.
    pub fn find_known(&self, _: Permit<'_>, reference: &str) -> Option<(DocumentRecord, KmsKey)> {
        let view = self.view.load();
        let found = view.documents.find_key(reference, &view.settings.account_id);
        found.map(|(record, key)| (record.clone(), key.clone()))
    }

    /// Returns the time from which a waiting period is counted.
    ///
    /// # Errors
    /// `Unavailable` if this node's clock is wrong. A key could otherwise be deleted at once.
    pub fn now(&self) -> Result<Timestamp, ServiceError> {
        self.proposer.check_clock().map(|()| self.host.clock.now().max(self.view.load().meta.time))
    }

    /// Returns whether the policy in `key`, which is not stored yet, would let the caller change it again.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn stays_manageable(&self, permit: Permit<'_>, key: &KmsKey) -> Result<bool, ServiceError> {
        let engine = self.access.policy_engine();
        Ok(engine.authorizer(permit.caller())?.is_allowed_on_key(Action("kms:PutKeyPolicy"), key)?)
    }

    /// Returns `key` with a new version. It is not stored yet.
    ///
    /// # Errors
    /// `Decrypt` if this node's keyring cannot decrypt the older versions.
    pub fn rotated(&self, mut key: KmsKey, is_on_demand: bool) -> Result<KmsKey, ServiceError> {
        let PrivateKeys::Local(encrypted) = &key.private_keys else {
            return Err(ServiceError::Unexpected("rotating an external key"));
        };
        let older = self.keyring.decrypt(KEY_PURPOSE, encrypted);
        let older = older.map_err(|error| ServiceError::Decrypt(error.to_string()))?;
        let (private_key, version) = new_version(&self.host, is_on_demand);
        let all = Secret::new([older.expose(), private_key.expose()].concat());
        key.private_keys = PrivateKeys::Local(self.keyring.encrypt(KEY_PURPOSE, all.expose()));
        key.versions.push(version);
        Ok(key)
    }

    /// Rotates the enabled keys whose automatic rotation is due at `now`.
    ///
    /// # Errors
    /// Fails if a change is refused. The next call rotates the remaining keys.
    pub async fn rotate_due(&self, now: Timestamp) -> Result<(), ServiceError> {
        let documents = self.view.load().documents.clone();
        for (record, key) in documents.all::<KmsKey>().filter(|(_, key)| key.state == KeyState::Enabled) {
            let Some(rotation) = key.rotation.filter(|rotation| rotation.next_at <= now) else { continue };
            let rotation = Some(Rotation::starting(now, rotation.period_days));
            let document = Box::new(KmsKey { rotation, ..self.rotated(key.clone(), false)? }.into());
            self.proposer.propose_as_node(Op::PutDocument { expect_revision: record.revision, document }).await?;
            tracing::info!(key = key.name, "rotated a KMS key");
        }
        Ok(())
    }

    /// Creates the cluster's own key if there is none. From then on, nodes expect blobs to be encrypted.
    ///
    /// # Errors
    /// `Refused(TooEarly)` below level 9.
    pub async fn prepare(&self, _: Permit<'_>) -> Result<(), ServiceError> {
        if self.view.load().documents.uses_encryption() {
            return Ok(());
        }
        self.create_once(new_local_key(&self.host, &self.keyring, KeyId::CLUSTER, KeyManager::Cluster)).await
    }

    async fn create_once(&self, key: KmsKey) -> Result<(), ServiceError> {
        let op = Op::PutDocument { expect_revision: 0, document: Box::new(key.into()) };
        match self.proposer.propose_as_node(op).await {
            Ok(_) | Err(ServiceError::Refused(Refusal::DocumentExists(_))) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Resolves the key that a new repository or a template asks for. Below level 9 there are no keys, and the request
    /// is stored as it is.
    ///
    /// # Errors
    /// `KeyUnusable` if the key does not exist or is not enabled, `KeyUnreachable` if the external service cannot be
    /// asked, and `Denied` if the caller may not assign the key.
    pub async fn assign(&self, permit: Permit<'_>, encryption: Encryption) -> Result<Encryption, ServiceError> {
        if !encryption.lacks_key() || !self.view.load().meta.encrypts() {
            return Ok(encryption);
        }
        let reference = encryption.kms_key.as_deref().unwrap_or(DEFAULT_ALIAS);
        let id = match self.find(permit, reference).await? {
            Some((_, key)) if key.manager == KeyManager::Registry => key.id,
            Some((_, key)) => self.authorize(permit, &key.name).await.map(|()| key.id)?,
            None if reference.rsplit(':').next() == Some(DEFAULT_ALIAS) => self.create_default_key().await?,
            None => self.import_external_key(permit, reference).await?,
        };
        self.check(id).await?;
        self.prepare(permit).await?;
        let is_dsse = encryption.kind == EncryptionKind::KmsDsse;
        Ok(Encryption { kind: EncryptionKind::Key { id, is_dsse }, ..encryption })
    }

    /// Checks that a key can be used.
    ///
    /// # Errors
    /// `KeyUnusable` or `KeyUnreachable`, with a text that names the key.
    pub async fn check(&self, id: KeyId) -> Result<(), ServiceError> {
        self.data_keys.check_key(&self.view.load(), id, &|problem| problem).await
    }

    async fn authorize(&self, permit: Permit<'_>, reference: &str) -> Result<(), ServiceError> {
        let key = Resource::Key { reference: reference.to_owned(), is_via_ecr: true };
        for action in ASSIGN_ACTIONS {
            self.access.allow(permit.caller(), action, &key).await?;
        }
        Ok(())
    }

    async fn create_default_key(&self) -> Result<KeyId, ServiceError> {
        let view = self.view.load();
        let id = derived_id(&format!("{DEFAULT_ALIAS} {}", view.meta.cluster.unwrap_or_default()));
        let key = KmsKey {
            description: "Default key that protects my ECR data when no other key is defined".to_owned(),
            policy: account_policy(&view.settings.account_id, r#"["kms:Describe*","kms:Get*","kms:List*"]"#),
            rotation: Some(Rotation::starting(self.host.clock.now(), Rotation::DEFAULT_PERIOD_DAYS)),
            ..new_local_key(&self.host, &self.keyring, id, KeyManager::Registry)
        };
        self.create_once(key).await.map(|()| id)
    }

    async fn import_external_key(&self, permit: Permit<'_>, reference: &str) -> Result<KeyId, ServiceError> {
        let Some(external) = &self.data_keys.external else {
            let hint = "Create one with `aws kms create-key`, or set kms.endpoint to use an external key service";
            return Err(ServiceError::KeyUnusable(format!("KMS key {reference} does not exist. {hint}")));
        };
        let generated = external.generate(reference).await;
        let (arn, public_key, ciphertext) =
            generated.map_err(|error| from_service(&error, format!("KMS key {reference} cannot be used")))?;
        self.authorize(permit, &arn).await?;
        let id = derived_id(&arn);
        if self.view.load().documents.key(id).is_none() {
            let first = KeyVersion { public_key, created_at: self.host.clock.now(), is_on_demand: false };
            let private_keys = PrivateKeys::External { arn, ciphertext };
            self.create_once(KmsKey::new(id, KeyManager::External, first, private_keys)).await?;
        }
        Ok(id)
    }

    /// Returns the key that a repository reports. ECR reports an ARN, however the key was named.
    pub fn reported_key(&self, encryption: &Encryption, region: &str) -> Option<String> {
        let is_key_arn = encryption.kms_key.as_ref().is_some_and(|key| key.contains(":key/"));
        let view = self.view.load();
        let account_id = &view.settings.account_id;
        let Some(id) = encryption.key().filter(|_| !is_key_arn) else {
            let label = || encryption.lacks_key().then(|| format!("arn:aws:kms:{region}:{account_id}:{DEFAULT_ALIAS}"));
            return encryption.kms_key.clone().or_else(label);
        };
        Some(view.documents.key(id).map_or_else(|| key_arn(region, account_id, id), |key| key.arn(region, account_id)))
    }

    /// Returns the key that really encrypts a repository's blobs, if any.
    pub fn effective_key(&self, repository: &Repository) -> Option<KeyId> {
        repository.settings.encryption.key().or(self.view.load().settings.encrypts_aes256().then_some(KeyId::CLUSTER))
    }

    /// Summarizes the keys and their problems. With `reads_repositories`, it also looks for repositories whose key was
    /// never created, which reads all of them.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub async fn overview(
        &self,
        permit: Permit<'_>,
        reads_repositories: bool,
    ) -> Result<EncryptionOverview, ServiceError> {
        let view = self.view.load();
        let keys = || view.documents.all::<KmsKey>().map(|(_, key)| key).filter(|key| key.id != KeyId::CLUSTER);
        let warning = |(id, problem)| {
            Some(format!("KMS key {} cannot be renewed: {problem}", view.documents.key(id)?.arn("", "")))
        };
        let mut warnings =
            Vec::from_iter(self.data_keys.renewal_problems().into_iter().filter_map(warning).take(MAX_NAMED));
        let templates = view.templates.iter().filter(|template| template.settings.encryption.lacks_key());
        let templates = Vec::from_iter(templates.map(|template| template.prefix.to_string()));
        if !templates.is_empty() {
            let advice = "update them with a key that exists";
            warnings.push(format!(
                "these templates have no KMS key, although they ask for one; {advice}: {}",
                named(&templates)
            ));
        }
        let mut repositories = if reads_repositories { self.repositories_lacking_keys().await? } else { Vec::new() };
        let visibility = self.access.visibility(permit)?;
        repositories.retain(|name| visibility.shows_image(name));
        let aes256 = view.settings.encrypts_aes256();
        if !repositories.is_empty() {
            let state = if aes256 { "are encrypted only with the cluster's key" } else { "are not encrypted" };
            let names = named(&repositories);
            warnings.push(format!("these repositories {state}, because their KMS key was never created: {names}"));
        }
        Ok(EncryptionOverview { aes256, keys: keys().count() as u64, warnings })
    }

    async fn repositories_lacking_keys(&self) -> Result<Vec<String>, ServiceError> {
        let view = self.view.load();
        let find = move || {
            let (mut names, mut after) = (Vec::new(), None);
            loop {
                let page = view.tables().repositories(after.as_ref(), PAGE_SIZE)?;
                let Some(last) = page.last() else { return Ok(names) };
                after = Some(last.name.clone());
                let lacking = page.iter().filter(|repository| repository.settings.encryption.lacks_key());
                names.extend(lacking.map(|repository| repository.name.to_string()));
            }
        };
        self.host.blocking.run(find).await
    }
}

fn named(names: &[String]) -> String {
    match names.split_at_checked(MAX_NAMED) {
        Some((first, rest)) if !rest.is_empty() => format!("{} and {} more", first.join(", "), rest.len()),
        _ => names.join(", "),
    }
}
