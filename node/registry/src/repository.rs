//! Repositories and their settings.

use std::collections::BTreeMap;

use flotilla_base::Timestamp;
use flotilla_oci::{Name, Tag};
use serde::{Deserialize, Serialize};

use crate::{Glob, Prefix, kms::KeyId};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Repository {
    pub name: Name,
    pub created_at: Timestamp,
    /// A number that no other repository gets, even one that is later created with the same name. It keeps changes
    /// meant for a deleted repository from being applied to its successor.
    pub incarnation: u64,
    /// The rule that created the repository; `None` if a caller created it.
    pub cached_by: Option<Prefix>,
    pub settings: RepositorySettings,
}

/// The settings of a repository, given at its creation or by a template.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepositorySettings {
    pub mutability: Mutability,
    pub scan_on_push: bool,
    pub encryption: Encryption,
    /// ECR's resource tags, not image tags.
    pub resource_tags: BTreeMap<String, String>,
    pub policy: Option<String>,
    pub lifecycle: Option<String>,
}

/// Which tags may be moved to another digest.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Mutability {
    #[default]
    Mutable,
    Immutable,
    /// Immutable, except for tags that match a filter.
    ImmutableExcept(Vec<Glob>),
    /// Mutable, except for tags that match a filter.
    MutableExcept(Vec<Glob>),
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Encryption {
    pub kind: EncryptionKind,
    /// The key as callers see it. Only `kind` decides what is encrypted.
    pub kms_key: Option<String>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum EncryptionKind {
    #[default]
    Aes256,
    /// KMS was asked for before level 9, when no keys existed. Such a repository is treated like `Aes256`.
    Kms,
    /// Like `Kms`, for the type `KMS_DSSE`.
    KmsDsse,
    /// The blobs are encrypted with this key, which may have been deleted since.
    Key { id: KeyId, is_dsse: bool },
}

impl Encryption {
    pub fn key(&self) -> Option<KeyId> {
        if let EncryptionKind::Key { id, .. } = self.kind { Some(id) } else { None }
    }

    /// Returns whether KMS was asked for, but no key has been assigned.
    pub fn lacks_key(&self) -> bool {
        matches!(self.kind, EncryptionKind::Kms | EncryptionKind::KmsDsse)
    }
}

impl Mutability {
    /// Returns whether `tag` must keep its digest once it has one.
    pub fn is_immutable(&self, tag: &Tag) -> bool {
        let matches = |filters: &[Glob]| filters.iter().any(|filter| filter.matches(tag.as_str()));
        match self {
            Self::Mutable => false,
            Self::Immutable => true,
            Self::ImmutableExcept(filters) => !matches(filters),
            Self::MutableExcept(filters) => matches(filters),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_mutability_mode_makes_the_right_tags_immutable() {
        let filters = vec![Glob("latest*".into())];
        for (mode, latest, release) in [
            (Mutability::Mutable, false, false),
            (Mutability::Immutable, true, true),
            (Mutability::ImmutableExcept(filters.clone()), false, true),
            (Mutability::MutableExcept(filters), true, false),
        ] {
            assert_eq!(mode.is_immutable(&"latest-1".parse().unwrap()), latest, "{mode:?}");
            assert_eq!(mode.is_immutable(&"v1".parse().unwrap()), release, "{mode:?}");
        }
    }
}
