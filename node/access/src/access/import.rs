//! Authorizes pulls.
//!
//! A pull's [`Target`] names a repository and its *origin*, the upstream from which missing content is fetched. Some
//! callers may read the repository but not import into it. For them the origin is removed from the target, so they see
//! only stored content.
//!
//! Invariant: if the returned target has an origin, the caller may fetch from it, import the image, and create the
//! repository.

use flotilla_oci::{Digest, Name, Reference};
use flotilla_registry::{
    access::{Action, Resource},
    cache_rule::Target,
    policy::NO_KEYS,
};

use super::{
    Access,
    decision::{CREATE, Cause, Denial, IMPORT},
};
use crate::{Caller, Permit, ServiceError};

/// The actions that a manifest pull needs. The first is the read itself. The other two are needed to import the image
/// through a cache rule, and to create its repository.
pub const PULL: [Action; 3] = [Action("ecr:BatchGetImage"), Action(IMPORT), Action(CREATE)];

/// The content that a pull requests.
#[derive(Clone, Copy, Debug)]
pub enum RequestedContent<'a> {
    Manifest(&'a Reference),
    Blob(&'a Digest),
    /// A list of tags or referrers. Any caller who may read the repository gets the stored entries, even without
    /// permission to fetch from the upstream.
    ///
    /// Manifests and blobs are stricter: an anonymous caller without that permission is denied.
    List,
    /// The request is not for a particular manifest, blob or list. The access check then considers only the repository.
    Nothing,
}

/// A permission that a caller lacks for a pull.
pub enum MissingPermission {
    /// The caller may not read the repository.
    Read(Action, Denial),
    /// The caller may read stored content, but may not fetch from the upstream.
    Import(Action, Denial),
}

impl super::PolicyEngine {
    /// Returns the target for asking its upstream about signatures, which is without an origin unless the caller may
    /// import. The target of a pull does not tell: it keeps its origin for the children of an imported index.
    pub fn target_for_signatures(&self, caller: &Caller, target: &Target) -> Result<Target, ServiceError> {
        let (action, on) = (Action(IMPORT), Resource::Repository(target.repository.clone()));
        let may_import = target.origin.is_some() && self.decide(caller, &[action], Cause::Pull, &on, &NO_KEYS)?.is_ok();
        Ok(if may_import { target.clone() } else { target.clone().without_import(action) })
    }
}

impl Access {
    /// Authorizes a pull. `actions[0]` is the permission to read. The remaining `actions` are the permissions to import
    /// the image from its upstream.
    ///
    /// A caller who may read but not import gets only stored content: the returned target then has no upstream
    /// (`origin`).
    ///
    /// # Errors
    /// [`ServiceError::Denied`] in two cases:
    /// - The caller may not read.
    /// - The caller is anonymous and lacks a needed permission to import. The error prompts the client to sign in.
    pub async fn allow_pull<'a>(
        &self,
        caller: &'a Caller,
        actions: &[Action],
        target: Target,
        requested: RequestedContent<'_>,
    ) -> Result<(Permit<'a>, Target), ServiceError> {
        let action = *actions.first().ok_or(ServiceError::Unexpected("a request without actions"))?;
        let permit = Permit::new(caller, action);
        let target = match self.missing_permission(caller, actions, &target, requested)? {
            None => target,
            Some(MissingPermission::Import(action, denial))
                if !caller.principal.is_anonymous() || matches!(requested, RequestedContent::List) =>
            {
                tracing::debug!(principal = %caller.principal, action = action.0, %denial, "import denied; serving only stored content");
                target.without_import(action)
            }
            Some(MissingPermission::Read(action, denial) | MissingPermission::Import(action, denial)) => {
                return Err(self.denied(caller, action, &denial, &Resource::Repository(target.repository)));
            }
        };
        let alias = self.readable_alias(caller, action, &target)?;
        Ok((permit, Target { alias, ..target }))
    }

    /// Returns the other spelling of a Docker Hub repository, such as `hub/library/nginx` for `hub/nginx`.
    ///
    /// Returns `None` unless all of these hold:
    /// - A repository with that other name exists.
    /// - The target's cache rule created it.
    /// - The caller may perform the action `read` on it.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn readable_alias(&self, caller: &Caller, read: Action, target: &Target) -> Result<Option<Name>, ServiceError> {
        let view = self.view.load();
        let Some(alias) = view.rules.alias_of(&target.repository) else { return Ok(None) };
        if view.tables().repository(&alias)?.is_none_or(|repository| repository.cached_by.as_ref() != target.rule()) {
            return Ok(None);
        }
        let on = Resource::Repository(alias.clone());
        Ok(self.policy_engine.decide(caller, &[read], Cause::Pull, &on, &NO_KEYS)?.is_ok().then_some(alias))
    }

    /// Returns the permission that `puller` lacks for a pull, if any. The result includes the reason for the denial,
    /// which the `explain` command shows.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn missing_permission(
        &self,
        puller: &Caller,
        actions: &[Action],
        target: &Target,
        requested: RequestedContent<'_>,
    ) -> Result<Option<MissingPermission>, ServiceError> {
        let on = Resource::Repository(target.repository.clone());
        let (mut import, mut create) = (None, None);
        let read =
            self.policy_engine.authorizer(puller)?.decide(actions, Cause::Pull, &on, &NO_KEYS, |action, decided| {
                let denial = decided.err()?;
                match action.0 {
                    IMPORT => import = Some((action, denial)),
                    CREATE => create = Some((action, denial)),
                    _ => return Some((action, denial)),
                }
                None
            })?;
        if let Some((action, denial)) = read {
            return Ok(Some(MissingPermission::Read(action, denial)));
        }
        if import.is_none() && create.is_none() {
            return Ok(None);
        }
        let lack = |(action, denial)| MissingPermission::Import(action, denial);
        if puller.principal.is_anonymous() {
            return Ok(import.or(create).map(lack));
        }
        let view = self.view.load();
        let tables = view.tables();
        if tables.repository(&target.repository)?.is_none() {
            // The repository would have to be created. If the caller may neither create nor import, report the missing
            // permission to create.
            return Ok(create.or(import).map(lack));
        }
        // The caller needs no import permission for a part of an image that is already recorded, such as a layer or a
        // child manifest. Permission to import the image covered all of its parts.
        let is_referenced = match requested {
            RequestedContent::Manifest(Reference::Digest(digest)) => tables.is_child(&target.repository, digest)?,
            RequestedContent::Blob(digest) => {
                let blob = tables.blob(digest)?;
                blob.is_some_and(|blob| blob.cached_references > 0 || blob.pushed_references > 0)
            }
            RequestedContent::Manifest(Reference::Tag(_)) | RequestedContent::List | RequestedContent::Nothing => false,
        };
        Ok(import.filter(|_| !is_referenced).map(lack))
    }
}
