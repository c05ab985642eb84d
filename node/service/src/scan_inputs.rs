//! Supplies the scanning job with layers and vulnerability databases. Both come through the cache, as in a pull.

use std::{sync::Arc, time::Duration};

use flotilla_base::RequestId;
use flotilla_oci::{Digest, Manifest, Name, Tag};
use flotilla_registry::{
    Glob, Prefix, Refusal,
    access::{Action, PrincipalArn},
    image::{ImageId, Provenance},
};
use flotilla_runtime::{ByteStream, Published};
use flotilla_state::{Op, View};

use crate::{
    CacheRuleOptionsUpdate, Caller, DATABASE_PREFIX, DataKeys, Freshness, NewCacheRule, Parts, Proposer, Pull, Rules,
    ServiceError, scans::blobs::ScanBlobs,
};

/// The prefix and the upstream of each cache rule for the databases. The second is used when the first fails.
const SOURCES: [(&str, &str); 2] = [(DATABASE_PREFIX, "public.ecr.aws"), ("flotilla-scanning/fallback", "ghcr.io")];
const UPSTREAM_NAMESPACE: &str = "aquasecurity";
const REVALIDATE_AFTER: Duration = Duration::from_secs(3600);

/// Maximum number of images that are examined when old databases are deleted.
const PAGE_SIZE: usize = 100;

pub struct ScanInputs {
    pub blobs: Arc<ScanBlobs>,
    pub keys: Arc<DataKeys>,
    view: Published<View>,
    pull: Arc<Pull>,
    rules: Arc<Rules>,
    proposer: Proposer,
    system: Caller,
}

impl ScanInputs {
    pub(crate) fn new(
        parts: &Parts,
        blobs: Arc<ScanBlobs>,
        pull: Arc<Pull>,
        rules: Arc<Rules>,
        proposer: Proposer,
    ) -> Self {
        let system = Caller::internal(PrincipalArn::system(), RequestId(parts.host.entropy.u128()));
        Self { blobs, keys: parts.keys.clone(), view: parts.view.clone(), pull, rules, proposer, system }
    }

    /// Opens a blob of an image. A missing one is fetched like a prefetch, and charged to the lowest rate limits.
    /// Otherwise a client could escape its own limits by pulling only manifests.
    ///
    /// # Errors
    /// As [`Pull::blob`].
    pub async fn open_layer(&self, repository: &Name, digest: &Digest) -> Result<ByteStream, ServiceError> {
        self.open(&self.pull.unknown_importer(), repository, digest).await
    }

    /// Opens the archive of a database.
    ///
    /// # Errors
    /// As [`Pull::blob`].
    pub async fn open_database(&self, repository: &Name, layer: &Digest) -> Result<ByteStream, ServiceError> {
        self.open(&self.system, repository, layer).await
    }

    async fn open(&self, caller: &Caller, repository: &Name, digest: &Digest) -> Result<ByteStream, ServiceError> {
        Ok(Box::pin(self.pull.prefetch_blob(caller, &self.pull.target(repository), digest)).await?.into_stream())
    }

    /// Returns the repositories to try for a database's `artifact`, in order. There is no second one if the operator
    /// has chosen the source.
    pub fn database_sources(&self, artifact: &str) -> Vec<Name> {
        let view = self.view.load();
        let mut sources: Vec<Name> =
            SOURCES.iter().flat_map(|(prefix, _)| format!("{prefix}/{artifact}").parse()).collect();
        let rule = sources.first().and_then(|first| view.rules.rule_of(first));
        if !rule.is_some_and(|rule| {
            (rule.prefix.as_str(), rule.upstream_host.as_str()) == SOURCES[0] && !view.is_offline(&rule.prefix)
        }) {
            sources.truncate(1);
        }
        sources
    }

    /// Returns the digest of the archive in a database's artifact. The tag is checked against its upstream if that is
    /// due, and is stale if that fails.
    ///
    /// # Errors
    /// As [`Pull::manifest`], and `NotNow` if the artifact does not have exactly one layer.
    pub async fn find_database(&self, repository: &Name, tag: &Tag) -> Result<(Digest, Freshness), ServiceError> {
        self.create_rule_if_needed(repository).await?;
        let served = Box::pin(self.pull.resolve_tag(&self.system, repository, tag)).await?;
        match Manifest::parse(Some(&served.media_type.0), &served.bytes).map(|manifest| manifest.blobs).as_deref() {
            Ok([_config, layer]) => Ok((layer.digest, served.freshness)),
            _ => Err(ServiceError::NotNow("the artifact does not have exactly one layer".to_owned())),
        }
    }

    /// Creates the cache rule for the databases. An operator who wants another source, or none, creates a rule with the
    /// same prefix or the repository itself.
    async fn create_rule_if_needed(&self, repository: &Name) -> Result<(), ServiceError> {
        let (prefix, upstream) = SOURCES[usize::from(repository.as_str().starts_with(SOURCES[1].0))];
        let prefix: Prefix = prefix.parse().map_err(|_| ServiceError::Unexpected("parsing a constant"))?;
        let view = self.view.load();
        // A site that pushes the vulnerability database wants no rule for the Java index either.
        let database =
            format!("{prefix}/trivy-db").parse().map_err(|_| ServiceError::Unexpected("parsing a constant"))?;
        let has_source = view.rules.get(&prefix).is_some() || view.tables().repository(&database)?.is_some();
        if has_source || view.settings.is_offline() {
            return Ok(());
        }
        let options = CacheRuleOptionsUpdate {
            allow: Some(vec![Glob(format!("{UPSTREAM_NAMESPACE}/trivy-*db"))]),
            revalidate_after: Some(REVALIDATE_AFTER),
            ..CacheRuleOptionsUpdate::default()
        };
        let rule = NewCacheRule {
            prefix,
            upstream_url: upstream.to_owned(),
            upstream_registry: None,
            upstream_prefix: Some(UPSTREAM_NAMESPACE.to_owned()),
            credential_arn: None,
            custom_role_arn: None,
            is_default: false,
            options,
        };
        let permit = self.rules.access.allow_unchecked(&self.system, Action("ecr:CreatePullThroughCacheRule"));
        match self.rules.create(permit, rule).await {
            Ok(_) | Err(ServiceError::Refused(Refusal::RuleExists(_))) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Deletes the cached databases that have lost their tag. Four are published each day, and would otherwise displace
    /// images from the cache.
    ///
    /// # Errors
    /// Fails if the state cannot be read or changed.
    pub async fn delete_old_databases(&self, repository: &Name) -> Result<(), ServiceError> {
        let (view, mut images) = (self.view.load(), Vec::new());
        for image in view.tables().images(repository, None, PAGE_SIZE)? {
            if image.provenance == Provenance::Cached && view.tables().tags_of(repository, &image.digest)?.is_empty() {
                images.push(ImageId { digest: Some(image.digest), tag: None });
            }
        }
        if !images.is_empty() {
            self.proposer.propose_as_node(Op::DeleteImages { repository: repository.clone(), images }).await?;
        }
        Ok(())
    }
}
