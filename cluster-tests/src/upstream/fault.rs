use crate::Content;
use std::time::Duration;

use super::wire::Head;

/// Selects the requests that a fault applies to.
#[derive(Clone, Debug)]
pub struct On {
    method: Option<&'static str>,
    needs_range: bool,
    path: Path,
}

#[derive(Clone, Debug)]
enum Path {
    Any,
    /// Matches paths that contain this text, such as `/blobs/`.
    Contains(String),
    Ends(String),
}

/// The number of matching requests that a fault applies to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Times {
    Once,
    N(usize),
    Always,
}

/// How a connection ends in the middle of a body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cut {
    Fin,
    Reset,
}

/// A way for the upstream to misbehave.
#[derive(Clone, Debug)]
pub enum Fault {
    /// Responds with this status, these headers and an OCI error body.
    Status(u16, Vec<(&'static str, String)>),
    /// Sends the correct headers and `after_bytes` of the body, then closes the connection.
    CutBody { after_bytes: u64, how: Cut },
    /// Sends the correct headers and `after_bytes` of the body, then stays silent with the connection open.
    Stall { after_bytes: u64 },
    /// Sends the correct headers and `after_bytes` of the body, and holds back the rest until the test calls `heal`.
    Pause { after_bytes: u64 },
    /// Sends `step_bytes` of the body after each pause of `every`.
    Trickle { step_bytes: u64, every: Duration },
    /// Delays the response headers by this time.
    DelayHead(Duration),
    /// Holds back the whole response until the test calls `heal`.
    HoldHead,
    /// Sends the headers at once, and holds back the body until the test calls `heal`.
    HoldBody,
    /// Sends wrong bytes of the correct length.
    WrongBytes,
    /// Like [`Fault::WrongBytes`], but holds back the body until the test calls `heal`.
    WrongBytesLater,
    /// Serves other content, and holds back all that follows `after_bytes` until the test calls `heal`.
    OtherContent { content: Content, after_bytes: u64 },
    /// Adds this offset to `Content-Length`, sends the real body, and closes the connection.
    WrongLength(i64),
    /// Responds with 200 and an HTML sign-in page, like a captive portal.
    Html,
    /// Closes the connection without an answer.
    HangUp,
    /// Responds with 405, like a registry that does not support HEAD.
    NoHead,
    /// Ignores `Range` and responds with 200 and the full body.
    NoRange,
}

impl Fault {
    /// Returns a fault that responds with 429 and `Retry-After`.
    pub fn too_many(retry_after_seconds: u64) -> Self {
        Self::Status(429, vec![("Retry-After", retry_after_seconds.to_string())])
    }

    pub const fn status(status: u16) -> Self {
        Self::Status(status, Vec::new())
    }
}

impl On {
    pub const fn any() -> Self {
        Self { method: None, needs_range: false, path: Path::Any }
    }

    pub fn manifests() -> Self {
        Self { method: None, needs_range: false, path: Path::Contains("/manifests/".into()) }
    }

    pub fn manifest(reference: &str) -> Self {
        Self { method: None, needs_range: false, path: Path::Ends(format!("/manifests/{reference}")) }
    }

    pub fn blobs() -> Self {
        Self { method: None, needs_range: false, path: Path::Contains("/blobs/".into()) }
    }

    pub fn blob(digest: &str) -> Self {
        Self { method: None, needs_range: false, path: Path::Ends(format!("/blobs/{digest}")) }
    }

    pub fn referrers() -> Self {
        Self { method: None, needs_range: false, path: Path::Contains("/referrers/".into()) }
    }

    pub fn referrers_of(digest: &str) -> Self {
        Self { method: None, needs_range: false, path: Path::Ends(format!("/referrers/{digest}")) }
    }

    pub fn tags() -> Self {
        Self { method: None, needs_range: false, path: Path::Contains("/tags/list".into()) }
    }

    pub fn token() -> Self {
        Self { method: None, needs_range: false, path: Path::Ends("/token".into()) }
    }

    /// Restricts the match to requests with `method`.
    pub const fn by(mut self, method: &'static str) -> Self {
        self.method = Some(method);
        self
    }

    /// Restricts the match to requests with a `Range` header.
    pub const fn with_range(mut self) -> Self {
        self.needs_range = true;
        self
    }

    fn matches(&self, head: &Head) -> bool {
        let path = match &self.path {
            Path::Any => true,
            Path::Contains(part) => head.path.contains(part.as_str()),
            Path::Ends(end) => head.path.ends_with(end.as_str()),
        };
        path && self.method.is_none_or(|method| method == head.method)
            && (!self.needs_range || head.header("range").is_some())
    }
}

#[derive(Default)]
pub(super) struct Script(Vec<(On, Times, Fault)>);

impl Script {
    pub(super) fn add(&mut self, on: On, times: Times, fault: Fault) {
        self.0.push((on, times, fault));
    }

    /// Returns the first fault that matches the request, and decrements its remaining count.
    pub(super) fn take(&mut self, head: &Head) -> Option<Fault> {
        let at = self.0.iter().position(|(on, times, _)| *times != Times::N(0) && on.matches(head))?;
        let (_, times, fault) = &mut self.0[at];
        *times = match *times {
            Times::Always => Times::Always,
            Times::Once => Times::N(0),
            Times::N(n) => Times::N(n - 1),
        };
        Some(fault.clone())
    }
}
