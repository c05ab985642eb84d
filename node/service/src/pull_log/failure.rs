//! Records the pulls that failed.

use std::net::IpAddr;

use flotilla_oci::{Digest, Name, Reference};
use flotilla_registry::access::PrincipalArn;
use serde::{Deserialize, Serialize};

use super::{PullLog, buffer::Request};

/// Maximum number of bytes that are kept of a message or a cause. An upstream can choose parts of them.
const MAX_TEXT_BYTES: usize = 800;

/// The request of a pull that failed.
#[derive(Clone, Debug)]
pub struct FailedPull {
    /// `None` if the client could not sign in.
    pub principal: Option<PrincipalArn>,
    pub address: Option<IpAddr>,
    pub repository: Name,
    /// The mirrored registry, if `repository` is one of its names that maps to no repository.
    pub namespace: Option<String>,
    pub manifest: Option<Reference>,
    pub layer: Option<Digest>,
}

/// The reason why a pull failed.
#[derive(Clone, Debug)]
pub struct PullFailure {
    pub reason: &'static str,
    /// The text that the client may read.
    pub message: String,
    /// The text for operators, which may name rules, secrets and files.
    pub cause: Option<String>,
}

/// The members that only the line of a failed pull has.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) struct Details {
    pub reason: String,
    pub message: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cause: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub namespace: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub layer: Option<String>,
}

impl PullLog {
    /// Records a failed pull, unless it only asked whether an image has a signature or another attachment.
    pub fn record_failure(&self, pull: FailedPull, failure: PullFailure) {
        let tag = pull.manifest.as_ref().and_then(Reference::tag);
        if tag.is_some_and(|tag| tag.subject().is_some()) {
            return;
        }
        // With the tag's digest, a search for an image also finds the refusals of its tags.
        let stored = || {
            let (view, tag) = (self.view.load(), tag.filter(|_| pull.namespace.is_none())?);
            view.tables().tag(&pull.repository, tag).ok()?.map(|record| record.digest)
        };
        let digest = pull.manifest.as_ref().and_then(Reference::digest).copied().or_else(stored);
        let details = Details {
            reason: failure.reason.to_owned(),
            message: shortened(&failure.message),
            cause: failure.cause.as_deref().map(shortened),
            namespace: pull.namespace,
            layer: pull.layer.map(|digest| digest.to_string()),
        };
        self.add(Request {
            principal: pull.principal.as_ref().map_or("", |principal| &principal.0),
            address: pull.address,
            repository: &pull.repository,
            tag,
            digest: digest.as_ref(),
            is_index: false,
            is_download: false,
            failure: Some(&details),
        });
    }
}

fn shortened(text: &str) -> String {
    let end = text.char_indices().map(|(at, _)| at).find(|at| *at >= MAX_TEXT_BYTES);
    text[..end.unwrap_or(text.len())].replace(char::is_control, " ") + end.map_or("", |_| "…")
}
