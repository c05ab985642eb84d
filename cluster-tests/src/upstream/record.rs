/// A recorded request, with the status and size of its response.
#[derive(Clone, Debug)]
pub struct Request {
    pub method: String,
    /// The path without the query.
    pub path: String,
    pub query: String,
    /// The headers, with lower-case names.
    pub headers: Vec<(String, String)>,
    /// The response status. It is 0 until a response is chosen, and stays 0 if the connection is closed without one.
    pub status: u16,
    pub sent_bytes: u64,
}

impl Request {
    /// Returns whether the request is for an image's referrers, or for a tag such as `sha256-<hex>.sig`. A request
    /// for `/v2/` counts too, because a node sends one after the first 404.
    pub fn looks_for_signatures(&self) -> bool {
        self.path == "/v2/" || self.path.contains("/referrers/") || self.path.contains("/manifests/sha256-")
    }

    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|(known, _)| known == name).map(|(_, value)| value.as_str())
    }
}

#[derive(Default)]
pub(super) struct RequestLog {
    requests: Vec<Request>,
    /// The number of [`RequestLog::clear`] calls. It keeps a response that began before a clear from updating a later
    /// request's entry.
    generation: usize,
}

/// Identifies one request's entry in the log.
#[derive(Clone, Copy)]
pub(super) struct EntryId {
    generation: usize,
    index: usize,
}

impl RequestLog {
    pub(super) fn begin(&mut self, request: Request) -> EntryId {
        self.requests.push(request);
        EntryId { generation: self.generation, index: self.requests.len() - 1 }
    }

    pub(super) fn set_status(&mut self, entry: EntryId, status: u16) {
        if let Some(request) = self.get_mut(entry) {
            request.status = status;
        }
    }

    pub(super) fn add_sent_bytes(&mut self, entry: EntryId, bytes: u64) {
        if let Some(request) = self.get_mut(entry) {
            request.sent_bytes += bytes;
        }
    }

    pub(super) fn requests(&self) -> Vec<Request> {
        self.requests.clone()
    }

    pub(super) fn clear(&mut self) {
        self.requests.clear();
        self.generation += 1;
    }

    fn get_mut(&mut self, entry: EntryId) -> Option<&mut Request> {
        if entry.generation != self.generation {
            return None;
        }
        self.requests.get_mut(entry.index)
    }
}
