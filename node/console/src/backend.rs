//! The interface through which the console reaches the node that serves it.

use flotilla_aws::{ErrorCode, Service, validate::InvalidParameter};
use flotilla_base::Timestamp;
use futures_util::future::BoxFuture;
use http::StatusCode;

use crate::SignOn;

/// The node's side of one request. Calls and permission checks apply to the signed-in user.
pub trait Backend: Sync {
    fn sign_in<'a>(&'a self, credential: Credential<'a>) -> BoxFuture<'a, Result<ConsoleSession, ApiError>>;

    fn sign_on(&self) -> &dyn SignOn;

    /// Ends a session, and returns whether the cluster has recorded that.
    fn sign_out<'a>(&'a self, token: &'a str) -> BoxFuture<'a, Result<bool, ApiError>>;

    /// Waits for the earlier saves in an area of the console, and uses up a form's token, given as its id and expiry.
    /// Returns `None` if the token was used before.
    fn admit(&self, area: String, token: (u128, Timestamp)) -> BoxFuture<'_, Result<Option<Turn<'_>>, ApiError>>;

    /// Runs an operation, and returns its output as JSON.
    fn call<'a>(&'a self, call: &'a Call) -> BoxFuture<'a, Result<Vec<u8>, ApiError>>;

    /// Returns whether the user has the permission of an operation. This only decides what a page offers, so a refusal
    /// is not audited.
    fn allows(&self, service: Service, operation: &str, scope: Scope<'_>) -> bool;
}

/// Holds up this node's other saves in the same area until it is dropped.
pub type Turn<'a> = Box<dyn Send + 'a>;

/// The facts about one request that need no permission.
pub struct PageRequest {
    /// The ARN of the signed-in user, if the request has a valid session.
    pub principal: Option<String>,
    /// Whether the connection is safe from eavesdropping: TLS or loopback.
    pub is_private: bool,
    /// The scheme of the URL at which clients reach this node.
    pub scheme: &'static str,
    /// The host and port of that URL.
    pub host: String,
    pub node_name: String,
    pub home_region: String,
    pub account_id: String,
    /// Whether this node is cut off from a majority of the voters.
    pub is_isolated: bool,
    pub now: Timestamp,
    /// A random number that marks the page's own script and style sheet for its content security policy.
    pub nonce: u128,
}

#[derive(Clone, Copy)]
pub enum Credential<'a> {
    Key { id: &'a str, secret: &'a str },
    Link { token: &'a str },
}

pub struct ConsoleSession {
    pub token: String,
    pub expires_at: Timestamp,
}

/// One call of an operation.
pub struct Call {
    pub service: Service,
    pub operation: &'static str,
    /// The input as JSON.
    pub input: Vec<u8>,
    /// The region for which a client would sign the call; `None` means the cluster's home region.
    pub region: Option<&'static str>,
}

/// The resource on which a permission is checked.
#[derive(Clone, Copy)]
pub enum Scope<'a> {
    Cluster,
    Registry,
    Repository(&'a str),
    /// An upstream's credential, by its full name.
    Secret(&'a str),
    SigningProfile(&'a str),
}

/// An error of the AWS API.
#[derive(Debug)]
pub struct ApiError {
    pub code: ErrorCode,
    pub message: String,
    /// Whether the same call may succeed later.
    pub is_temporary: bool,
}

impl ApiError {
    pub fn new(code: ErrorCode, message: impl Into<String>) -> Self {
        Self { code, message: message.into(), is_temporary: false }
    }

    pub(crate) fn is_not_found(&self) -> bool {
        self.code.0.ends_with("NotFoundException")
    }

    /// Returns the status for a page that shows this error. The API itself answers most errors with 400.
    pub(crate) fn status(&self) -> StatusCode {
        match self.code {
            ErrorCode::ACCESS_DENIED => StatusCode::FORBIDDEN,
            ErrorCode::THROTTLING => StatusCode::TOO_MANY_REQUESTS,
            _ if self.is_temporary => StatusCode::SERVICE_UNAVAILABLE,
            _ if self.is_not_found() => StatusCode::NOT_FOUND,
            code => code.status(),
        }
    }
}

impl From<InvalidParameter> for ApiError {
    fn from(error: InvalidParameter) -> Self {
        Self::new(ErrorCode::INVALID_PARAMETER, error.to_string())
    }
}
