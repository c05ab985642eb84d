//! Manages the inline and attached policies of users and roles. Also manages the tags of users, roles and managed
//! policies.

use std::collections::BTreeMap;

use flotilla_registry::{
    Refusal,
    document::{Document, DocumentId, DocumentType, IdentityPolicies, ManagedPolicy, Role, User},
};

use super::{DocumentEntry, Principals};
use crate::{Permit, ServiceError};

/// Maximum number of managed policies attached to one user or role, as in AWS.
const ATTACHED_MAX: usize = 20;
const TAGS_MAX: usize = 50;

/// A stored user, role or managed policy, all of which have resource tags.
pub trait Tagged: DocumentType + Clone + PartialEq + Into<Document> + Send + Sync {
    fn tags(&self) -> &BTreeMap<String, String>;
    fn tags_mut(&mut self) -> &mut BTreeMap<String, String>;
}

/// A stored user or role, both of which have inline and attached policies.
pub trait PolicyHolder: Tagged {
    fn policies(&self) -> &IdentityPolicies;
    fn policies_mut(&mut self) -> &mut IdentityPolicies;
}

macro_rules! members {
    ($trait:ident for $($type:ty)*: $member:ident $member_mut:ident -> $held:ty) => { $(
        impl $trait for $type {
            fn $member(&self) -> &$held {
                &self.$member
            }

            fn $member_mut(&mut self) -> &mut $held {
                &mut self.$member
            }
        }
    )* };
}

members!(Tagged for User Role ManagedPolicy: tags tags_mut -> BTreeMap<String, String>);
members!(PolicyHolder for User Role: policies policies_mut -> IdentityPolicies);

impl Principals {
    /// Returns the user, role or managed policy with this name.
    ///
    /// # Errors
    /// `Refused(NoDocument)` if it does not exist.
    pub async fn find<T: DocumentType + Clone>(
        &self,
        _: Permit<'_>,
        name: &str,
    ) -> Result<DocumentEntry<T>, ServiceError> {
        self.documents.find(name).await
    }

    /// Returns all documents of type `T`, ordered by name.
    pub fn all<T: DocumentType + Clone>(&self, _: Permit<'_>) -> Vec<DocumentEntry<T>> {
        self.documents.all()
    }

    /// Adds or replaces an inline policy of the user or role `holder`. The caller must have validated `text`.
    ///
    /// # Errors
    /// `Refused(NoDocument)` if the user or role does not exist. `Refused(Limit)` if its record would become too large.
    pub async fn put_policy<T: PolicyHolder>(
        &self,
        permit: Permit<'_>,
        holder: &str,
        name: &str,
        text: &str,
    ) -> Result<(), ServiceError> {
        let put = |holder: &mut T| {
            holder.policies_mut().inline.insert(name.to_owned(), text.to_owned());
            Ok(())
        };
        self.documents.change(permit, holder, put).await.map(drop)
    }

    /// Removes the inline policy `name` from the user or role `holder`.
    ///
    /// # Errors
    /// `Refused(NoDocument)` if the holder or the policy does not exist.
    pub async fn remove_policy<T: PolicyHolder>(
        &self,
        permit: Permit<'_>,
        holder: &str,
        name: &str,
    ) -> Result<(), ServiceError> {
        let remove = |holder: &mut T| match holder.policies_mut().inline.remove(name) {
            Some(_) => Ok(()),
            None => Err(no_policy(name)),
        };
        self.documents.change(permit, holder, remove).await.map(drop)
    }

    /// Returns the text of the inline policy `name` of the user or role `holder`.
    ///
    /// # Errors
    /// `Refused(NoDocument)` if the holder or the policy does not exist.
    pub async fn inline_policy<T: PolicyHolder>(
        &self,
        permit: Permit<'_>,
        holder: &str,
        name: &str,
    ) -> Result<String, ServiceError> {
        let entry = self.find::<T>(permit, holder).await?;
        entry.value.policies().inline.get(name).cloned().ok_or_else(|| no_policy(name))
    }

    /// Attaches a managed policy: either one created in this cluster, or a supported AWS-managed policy.
    ///
    /// # Errors
    /// Fails if the user, role or policy does not exist, or if too many policies are already attached.
    pub async fn attach<T: PolicyHolder>(
        &self,
        permit: Permit<'_>,
        holder: &str,
        arn: &str,
    ) -> Result<(), ServiceError> {
        self.check_attachable(arn).await?;
        let attach = |holder: &mut T| {
            let attached = &mut holder.policies_mut().attached;
            if !attached.contains(arn) && attached.len() >= ATTACHED_MAX {
                return Err(Refusal::Limit { what: "attached policies".into(), limit: ATTACHED_MAX as u64 }.into());
            }
            attached.insert(arn.to_owned());
            Ok(())
        };
        self.documents.change(permit, holder, attach).await.map(drop)
    }

    /// Detaches the managed policy `arn` from the user or role `holder`.
    ///
    /// # Errors
    /// `Refused(NoDocument)` if the user or role does not exist, or the policy is not attached to it.
    pub async fn detach<T: PolicyHolder>(
        &self,
        permit: Permit<'_>,
        holder: &str,
        arn: &str,
    ) -> Result<(), ServiceError> {
        let detach = |holder: &mut T| match holder.policies_mut().attached.remove(arn) {
            true => Ok(()),
            false => Err(no_policy(arn)),
        };
        self.documents.change(permit, holder, detach).await.map(drop)
    }

    /// Changes the tags of a user, role or managed policy. Removes those in `remove`, and then sets those in `put`.
    ///
    /// # Errors
    /// - `Refused(NoDocument)` if `name` does not exist.
    /// - `Refused(Limit)` if it would have too many tags, or its record would be too large.
    pub async fn tag<T: Tagged>(
        &self,
        permit: Permit<'_>,
        name: &str,
        put: &BTreeMap<String, String>,
        remove: &[String],
    ) -> Result<(), ServiceError> {
        let tag = |tagged: &mut T| {
            let tags = tagged.tags_mut();
            tags.retain(|key, _| !remove.contains(key));
            tags.extend(put.clone());
            let limit = || Refusal::Limit { what: "tags".into(), limit: TAGS_MAX as u64 };
            if tags.len() > TAGS_MAX { Err(limit().into()) } else { Ok(()) }
        };
        self.documents.change(permit, name, tag).await.map(drop)
    }
}

pub(super) fn no_policy(name: &str) -> ServiceError {
    Refusal::NoDocument(DocumentId::of::<ManagedPolicy>(name)).into()
}

/// Checks that a user or role has no policies left. AWS requires this before a deletion.
pub(super) fn check_no_policies<T: PolicyHolder>(holder: &T) -> Result<(), ServiceError> {
    let IdentityPolicies { inline, attached } = holder.policies();
    let policy = inline.keys().chain(attached).next();
    match policy {
        Some(policy) => {
            let by = format!("remove or detach its policies first: {policy}");
            Err(Refusal::InUse { what: DocumentId::of::<T>(holder.name()), by }.into())
        }
        None => Ok(()),
    }
}
