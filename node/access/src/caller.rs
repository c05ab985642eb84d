use std::{net::IpAddr, sync::Arc};

use flotilla_base::RequestId;
use flotilla_registry::{access::PrincipalArn, document::Requester};
use flotilla_upstream::Priority;

use crate::{RetryKey, SignedIn};

/// The authenticated caller of a request, as established by the API layer.
#[derive(Clone, Debug)]
pub struct Caller {
    pub principal: PrincipalArn,
    /// The access key that signed the call; `None` for tokens and anonymous callers.
    pub access_key: Option<String>,
    /// The policy of the session that signed the call. It caps the caller's permissions.
    pub session_policy: Option<Arc<str>>,
    pub source_ip: Option<IpAddr>,
    /// Whether the connection is safe from eavesdropping.
    pub private: bool,
    pub request: RequestId,
    /// The AWS region that the request was signed for. It is used only in responses and in policy conditions. `None`
    /// for requests to the OCI API (`/v2`).
    pub region: Option<String>,
    /// Identifies this call across its retries, so that a retry does not repeat the change.
    pub idempotency: Option<RetryKey>,
    /// The temporary session whose keys signed the call, if any.
    pub session: Option<Arc<SignedIn>>,
}

impl Caller {
    /// Creates a caller for a request that originates inside this process. It has no access key and counts as a secure
    /// connection.
    pub fn internal(principal: PrincipalArn, request: RequestId) -> Self {
        Self {
            principal,
            access_key: None,
            session_policy: None,
            source_ip: None,
            private: true,
            request,
            region: None,
            idempotency: None,
            session: None,
        }
    }

    /// Creates the caller for a background job that `by` has set up.
    pub fn on_behalf_of(by: &Requester, request: RequestId) -> Self {
        Self {
            session_policy: by.session_policy.as_deref().map(Arc::from),
            source_ip: by.source_ip,
            private: by.private,
            region: by.region.clone(),
            ..Self::internal(by.principal.clone(), request)
        }
    }

    /// Returns the details of this caller that a background job keeps.
    pub fn requester(&self) -> Requester {
        Requester {
            principal: self.principal.clone(),
            session_policy: self.session_policy.as_deref().map(str::to_owned),
            source_ip: self.source_ip,
            private: self.private,
            region: self.region.clone(),
        }
    }

    /// Returns the priority to use when this node asks an upstream on behalf of this caller.
    pub fn priority(&self) -> Priority {
        if self.principal.is_anonymous() { Priority::Anonymous } else { Priority::Authenticated }
    }
}
