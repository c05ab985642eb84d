//! Serves an official Docker Hub image under its other name while the upstream cannot be asked. For example, a pull of
//! `hub/nginx` is served from `hub/library/nginx`, or the reverse.
//!
//! Both names cache the same repository of Docker Hub. Here they are separate repositories, each with its own policy.
//! [`crate::Access::allow_pull`] therefore sets [`Target::alias`] only for a caller who may read both.

use std::time::Duration;

use flotilla_base::store::StoreError;
use flotilla_oci::Reference;
use flotilla_registry::cache_rule::Target;

use super::{Pull, context::shares};
use crate::{RequestedContent, ServiceError};

impl Pull {
    /// Looks for the requested content under the repository's other name, its *alias*. For example, `hub/library/nginx`
    /// is the alias of `hub/nginx`.
    ///
    /// Returns a target for the alias if the content is stored only there. That target has no upstream, so it serves
    /// only stored content.
    pub(super) fn alias_holding(
        &self,
        target: &Target,
        requested: RequestedContent<'_>,
    ) -> Result<Option<Target>, StoreError> {
        let Some(alias) = self.context.alias(target) else { return Ok(None) };
        let (view, own) = (self.context.view.load(), &target.repository);
        let tables = view.tables();
        let only_alias_holds = match requested {
            RequestedContent::Manifest(Reference::Tag(tag)) => match (tables.tag(own, tag)?, tables.tag(alias, tag)?) {
                (None, Some(record)) => {
                    !self.manifests.is_hidden(target, alias, tag, &record)
                        && shares(&tables, own, alias, &record.digest)?
                }
                _ => false,
            },
            RequestedContent::Manifest(Reference::Digest(digest)) => {
                tables.image(own, digest)?.is_none() && shares(&tables, own, alias, digest)?
            }
            RequestedContent::Blob(digest) => {
                tables.link(own, digest)?.is_none() && tables.link(alias, digest)?.is_some()
            }
            RequestedContent::List | RequestedContent::Nothing => false,
        };
        let local =
            || Target { repository: alias.clone(), origin: None, filtered_by: None, import_denied: None, alias: None };
        Ok(only_alias_holds.then(local))
    }

    /// Runs the pull `own`, and falls back to `of_alias` if the upstream fails or is slow.
    ///
    /// `own` pulls from the requested repository. `of_alias` pulls the same content from its alias, which is another
    /// local name for the same upstream repository. If `own` has started an import, that import continues in the
    /// background.
    pub(super) async fn own_or_alias<T>(
        &self,
        target: &Target,
        own: impl Future<Output = Result<T, ServiceError>>,
        of_alias: impl Future<Output = Result<T, ServiceError>>,
    ) -> Result<T, ServiceError> {
        let is_down = target.origin.as_ref().is_some_and(|origin| self.context.is_circuit_open(origin));
        let wait = Duration::from_secs(if is_down { 0 } else { self.context.config.revalidate_wait_seconds });
        let mut own = std::pin::pin!(own);
        // Start `own` even if `wait` is zero, because `own` checks whether an operator has blocked the repository. This
        // relies on `timeout`, which always polls its future at least once.
        let failure = match tokio::time::timeout(wait, &mut own).await {
            Ok(Err(error)) if is_outage(&error) => Some(error),
            Ok(outcome) => return outcome,
            Err(_) => None,
        };
        match (of_alias.await, failure) {
            (Ok(served), _) => Ok(served),
            (Err(_), None) => own.await,
            (Err(blocked @ ServiceError::Blocked { .. }), Some(_)) => Err(blocked),
            (Err(_), Some(failure)) => Err(failure),
        }
    }
}

/// Returns whether the error only means that the content cannot be fetched right now. A cached copy may then be served
/// instead.
pub(super) fn is_outage(error: &ServiceError) -> bool {
    matches!(
        error,
        ServiceError::Upstream(_)
            | ServiceError::Transfer(_)
            | ServiceError::Origin(_)
            | ServiceError::Offline { .. }
            | ServiceError::Busy { .. }
            | ServiceError::Limited { .. }
            | ServiceError::Unavailable { .. }
    )
}
