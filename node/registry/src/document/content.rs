//! Operators' settings about content: the options of a cache rule, image blocks, and quotas.

use std::collections::BTreeMap;

use flotilla_base::ByteLen;
use flotilla_oci::{Name, Reference};
use serde::{Deserialize, Serialize};

use crate::{Prefix, access::PrincipalArn};

/// Options for the repositories that a cache rule covers. They are deleted together with the rule.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CacheRuleContent {
    pub prefix: Prefix,
    /// Whether images may be pushed next to the cached ones. Their tags are not validated against the upstream.
    pub allow_push: bool,
    /// Whether only cached content is served, without contacting the upstream.
    pub offline: bool,
    pub on_upstream_missing: OnUpstreamMissing,
    /// Maximum size of the rule's cached blobs on each node.
    pub max_bytes: Option<ByteLen>,
}

impl CacheRuleContent {
    /// Returns the default options for a rule.
    pub fn defaults(prefix: Prefix) -> Self {
        let on_upstream_missing = OnUpstreamMissing::default();
        Self { prefix, allow_push: false, offline: false, on_upstream_missing, max_bytes: None }
    }
}

/// Whether a cached tag is still served after its upstream has deleted it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum OnUpstreamMissing {
    #[default]
    Serve,
    Hide,
}

/// An operator's ban that prevents an image or a whole repository from being pulled or imported.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Block {
    /// The blocked reference: `repository`, `repository:tag` or `repository@digest`.
    pub what: String,
    pub repository: Name,
    pub reason: String,
    pub by: PrincipalArn,
}

impl Block {
    /// Returns the name that identifies a block: `repository:tag` or `repository@digest`. If `reference` is `None`, the
    /// whole repository is blocked, and the name is just `repository`.
    pub fn name_of(repository: &Name, reference: Option<&Reference>) -> String {
        match reference {
            None => repository.to_string(),
            Some(Reference::Tag(tag)) => format!("{repository}:{tag}"),
            Some(Reference::Digest(digest)) => format!("{repository}@{digest}"),
        }
    }

    /// Returns the blocked tag or digest, or `None` if the entire repository is blocked.
    pub fn reference(&self) -> Option<Reference> {
        self.what.strip_prefix(self.repository.as_str())?.get(1..)?.parse().ok()
    }
}

/// The limits that an operator has set, by quota name. Other quotas have their defaults.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Quotas {
    pub limits: BTreeMap<String, u64>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_of_a_block_encodes_its_repository_and_reference() {
        let repository: Name = "hub/a".parse().unwrap();
        let digest = format!("sha256:{}", "ab".repeat(32));
        for (reference, what) in [
            (None, "hub/a".to_owned()),
            (Some("v1"), "hub/a:v1".to_owned()),
            (Some(digest.as_str()), format!("hub/a@{digest}")),
        ] {
            let reference: Option<Reference> = reference.map(|text| text.parse().unwrap());
            assert_eq!(Block::name_of(&repository, reference.as_ref()), what);
            let (reason, by) = (String::new(), PrincipalArn::system());
            assert_eq!(Block { what, repository: repository.clone(), reason, by }.reference(), reference);
        }
    }
}
