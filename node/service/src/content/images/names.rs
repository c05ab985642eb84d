//! Finds the repositories and images that a typed name can stand for.

use flotilla_oci::{Digest, Name, Reference};
use flotilla_registry::{mapping::Namespace, upstream::DOCKER_HUB};

use super::Images;
use crate::{Permit, ServiceError, blocks::coverage};

/// The meanings of a repository's name.
#[derive(Default)]
pub struct NameMeanings {
    /// The existing repositories, the likeliest first.
    pub stored: Vec<Name>,
    /// The repository that a pull would use.
    pub pulled: Option<Name>,
    /// The name with its upstream's host, if it is read as an upstream's name.
    pub at_upstream: Option<Name>,
    /// Whether the name is no repository, but has repositories, rules or templates below it.
    pub is_prefix: bool,
}

impl Images {
    /// Returns whether this node knows a repository of exactly this name.
    ///
    /// # Errors
    /// Fails if the state cannot be read, as do the other functions here.
    pub fn has_repository(&self, _: Permit<'_>, name: &Name) -> Result<bool, ServiceError> {
        Ok(self.view.load().tables().repository(name)?.is_some())
    }

    /// Waits for the changes that other nodes have acknowledged. Fails without a majority only if that `is_required`.
    pub async fn catch_up(&self, is_required: bool) -> Result<(), ServiceError> {
        if !is_required && self.pull.is_isolated() {
            return Ok(());
        }
        self.proposer.barrier().await.map(drop).or_else(|error| if is_required { Err(error) } else { Ok(()) })
    }

    /// Returns the meanings of `name`. Without a namespace, a name that this registry does not know is one of Docker
    /// Hub, as it is for docker.
    pub fn meanings(
        &self,
        _: Permit<'_>,
        namespace: Option<Namespace<'_>>,
        name: &Name,
    ) -> Result<NameMeanings, ServiceError> {
        let view = self.view.load();
        let exists = view.tables().repository(name)?.is_some();
        let host = match namespace {
            Some(Namespace::Other(host)) => Some(host),
            None if !exists && view.rules.rule_of(name).is_none() => Some(DOCKER_HUB),
            _ => None,
        };
        let mut found = NameMeanings { pulled: Some(name.clone()), ..NameMeanings::default() };
        if let Some(host) = host {
            found.pulled = self.pull.map(Namespace::Other(host), name).ok().map(|target| target.repository);
            found.at_upstream = format!("{}/{name}", if host == DOCKER_HUB { "docker.io" } else { host }).parse().ok();
        } else if exists {
            return Ok(NameMeanings { stored: vec![name.clone()], ..found });
        }
        let scope = found.at_upstream.as_ref().filter(|_| namespace.is_some()).unwrap_or(name);
        found.is_prefix = coverage::unmatched(&view, &format!("{scope}/"))?.is_none();
        let spellings = found.pulled.iter().flat_map(|name| view.rules.spellings(name));
        for candidate in spellings.chain(found.at_upstream.iter().flat_map(|name| view.rules.caches_of(name))) {
            let Some(repository) = view.tables().repository(&candidate)? else { continue };
            let is_cache = repository.cached_by.is_some() || view.tables().rule_meant_for(&repository)?.is_some();
            if is_cache && !found.stored.contains(&candidate) {
                found.stored.push(candidate);
            }
        }
        Ok(found)
    }

    /// Returns whether a repository stores a tag or an image.
    pub fn holds(&self, _: Permit<'_>, repository: &Name, reference: &Reference) -> Result<bool, ServiceError> {
        let view = self.view.load();
        Ok(match reference {
            Reference::Tag(tag) => view.tables().tag(repository, tag)?.is_some(),
            Reference::Digest(digest) => view.tables().image(repository, digest)?.is_some(),
        })
    }

    /// Returns the first two digests that begin with `short`, among a repository's images or its deleted ones. It reads
    /// only those two rows.
    pub fn complete_digest(
        &self,
        _: Permit<'_>,
        repository: &Name,
        short: &str,
        is_deleted: bool,
    ) -> Result<Vec<Digest>, ServiceError> {
        let width = "sha256:".len() + if short.starts_with("sha512:") { 128 } else { 64 };
        let invalid = |_| ServiceError::Invalid { member: "imageDigest", why: "is not a digest".to_owned() };
        let lowest: Digest = format!("{short:0<width$}").parse().map_err(invalid)?;
        let (view, after) = (self.view.load(), before(&lowest));
        let mut next: Vec<Digest> = if is_deleted {
            view.tables().deleted_images(repository, Some(&after), 2)?.iter().map(|it| it.image.digest).collect()
        } else {
            view.tables().images(repository, Some(&after), 2)?.iter().map(|it| it.digest).collect()
        };
        next.retain(|digest| digest.to_string().starts_with(short));
        Ok(next)
    }
}

/// Returns the key after which a page begins with `digest`. No content has a hash of only zeros.
fn before(digest: &Digest) -> Digest {
    let mut hash = digest.hash();
    if let Some(last) = hash.iter().rposition(|byte| *byte > 0) {
        hash[last] -= 1;
        hash[last + 1..].fill(u8::MAX);
    }
    Digest::from_hash(digest.algorithm(), &hash).unwrap_or(*digest)
}
