//! A mock upstream registry that serves the content a test has put into it and records the requests. One server acts as
//! several hosts, selected by the first path segment.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, MutexGuard},
};

use bytes::Bytes;
use flotilla_oci::{Digest, MediaType};
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
    net::{TcpListener, TcpStream},
    sync::watch,
};

use super::bench::digest_of;

/// A hop id that the mock treats as its own: requests that carry it get 508 (Loop Detected).
pub(super) const FORGED_HOP: &str = "forged";

#[derive(Clone)]
pub(super) struct Upstream {
    pub port: u16,
    state: Arc<Mutex<State>>,
    open: watch::Sender<bool>,
    /// Requests whose path contains this text are not answered until it is cleared.
    held_back: watch::Sender<Option<&'static str>>,
}

#[derive(Default)]
struct State {
    /// The content type, digest and bytes for each path.
    content: HashMap<String, (String, Digest, Bytes)>,
    /// If set, the status of every response.
    status: Option<u16>,
    /// The remaining and total rate limit quota, reported in every response.
    quota: Option<(u64, u64)>,
    /// Whether HEAD responses omit `Content-Length`.
    hides_len: bool,
    /// If set, the response to every HEAD request, from the status code to the last header.
    head_answer: Option<String>,
    requests: Vec<String>,
}

impl Upstream {
    pub(super) async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let upstream =
            Self { port, state: Arc::default(), open: watch::Sender::new(true), held_back: watch::Sender::new(None) };
        let server = upstream.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let server = server.clone();
                tokio::spawn(async move { server.serve(stream).await });
            }
        });
        upstream
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    /// Adds a manifest under its tag and its digest.
    pub(super) fn put_manifest(&self, host: &str, name: &str, tag: &str, bytes: &Bytes) -> Digest {
        self.put_manifest_as(MediaType::OCI_MANIFEST, host, name, tag, bytes)
    }

    pub(super) fn put_manifest_as(&self, media_type: &str, host: &str, name: &str, tag: &str, bytes: &Bytes) -> Digest {
        let digest = digest_of(bytes);
        for reference in [tag, &digest.to_string()] {
            let path = format!("/{host}/v2/{name}/manifests/{reference}");
            let entry = (media_type.to_owned(), digest, bytes.clone());
            self.state().content.insert(path, entry);
        }
        digest
    }

    /// Adds a blob under `digest`, which need not match `bytes`.
    pub(super) fn put_blob(&self, host: &str, name: &str, digest: Digest, bytes: &Bytes) {
        let path = format!("/{host}/v2/{name}/blobs/{digest}");
        self.state().content.insert(path, ("application/octet-stream".to_owned(), digest, bytes.clone()));
    }

    /// Serves `document` at `path` below `/v2/`.
    pub(super) fn put_document(&self, host: &str, path: &str, document: &serde_json::Value) {
        let bytes = Bytes::from(document.to_string());
        let entry = ("application/json".to_owned(), digest_of(&bytes), bytes);
        self.state().content.insert(format!("/{host}/v2/{path}"), entry);
    }

    pub(super) fn clear(&self) {
        self.state().content.clear();
    }

    pub(super) fn answer_all_with(&self, status: Option<u16>) {
        self.state().status = status;
    }

    pub(super) fn set_quota(&self, remaining: u64, limit: u64) {
        self.state().quota = Some((remaining, limit));
    }

    pub(super) fn answer_heads_with(&self, answer: &str) {
        self.state().head_answer = Some(answer.to_owned());
    }

    pub(super) fn hide_len(&self) {
        self.state().hides_len = true;
    }

    /// Pauses or resumes the mock. While it is not open, requests are recorded but not answered.
    pub(super) fn set_open(&self, open: bool) {
        self.open.send_replace(open);
    }

    /// Like [`Upstream::set_open`], but pauses only requests whose path contains `part`. `None` resumes them.
    pub(super) fn hold_back(&self, part: Option<&'static str>) {
        self.held_back.send_replace(part);
    }

    /// Returns the method and path of every recorded request, and clears the record.
    pub(super) fn take_requests(&self) -> Vec<String> {
        std::mem::take(&mut self.state().requests)
    }

    /// Counts the recorded requests whose path contains `part`.
    pub(super) fn count_matching(&self, part: &str) -> usize {
        self.state().requests.iter().filter(|asked| asked.contains(part)).count()
    }

    /// Waits until `times` recorded requests contain `part`.
    pub(super) async fn wait_for_matching(&self, part: &str, times: usize) {
        while self.count_matching(part) < times {
            tokio::task::yield_now().await;
        }
    }

    pub(super) fn count(&self, method: &str) -> usize {
        self.take_requests().iter().filter(|asked| asked.starts_with(method)).count()
    }

    /// Waits for a request whose method and path start with `prefix`.
    pub(super) async fn wait_for_request(&self, prefix: &str) {
        while !self.state().requests.iter().any(|asked| asked.starts_with(prefix)) {
            tokio::task::yield_now().await;
        }
    }

    async fn serve(&self, stream: TcpStream) {
        let mut stream = BufReader::new(stream);
        loop {
            let mut head = Vec::new();
            loop {
                let mut line = String::new();
                if stream.read_line(&mut line).await.unwrap_or(0) == 0 {
                    return;
                }
                match line.trim_end() {
                    "" => break,
                    line => head.push(line.to_owned()),
                }
            }
            let mut words = head[0].split(' ');
            let (method, path) = (words.next().unwrap().to_owned(), words.next().unwrap().to_owned());
            self.state().requests.push(format!("{method} {path}"));
            let _ = self.open.subscribe().wait_for(|open| *open).await;
            let is_free = |part: &Option<&str>| part.is_none_or(|part| !path.contains(part));
            let _ = self.held_back.subscribe().wait_for(is_free).await;
            let range = head.iter().find_map(|line| {
                let (name, value) = line.split_once(':')?;
                let from = value.trim().strip_prefix("bytes=")?.strip_suffix('-')?;
                name.eq_ignore_ascii_case("range").then(|| from.parse::<usize>().unwrap())
            });
            let is_loop = head.iter().any(|line| line.starts_with("flotilla-hop:") && line.contains(FORGED_HOP));
            let (mut head, body) = self.answer(&path, range, is_loop);
            if let Some((remaining, limit)) = self.state().quota {
                let quota_headers =
                    format!("\r\nratelimit-limit: {limit};w=21600\r\nratelimit-remaining: {remaining};w=21600\r\n\r\n");
                head = head.replace("\r\n\r\n", &quota_headers);
            }
            if method == "HEAD" && self.state().hides_len {
                head = head.replace("content-length", "x-length");
            }
            if let Some(answer) = self.state().head_answer.as_ref().filter(|_| method == "HEAD") {
                head = format!("HTTP/1.1 {answer}\r\n\r\n");
            }
            if stream.write_all(head.as_bytes()).await.is_err() {
                return;
            }
            if method != "HEAD" && stream.write_all(&body).await.is_err() {
                return;
            }
        }
    }

    fn answer(&self, path: &str, range: Option<usize>, is_loop: bool) -> (String, Bytes) {
        let state = self.state();
        let status = |status: u16| {
            let wait = if status == 429 { "retry-after: 30\r\n" } else { "" };
            (format!("HTTP/1.1 {status} X\r\n{wait}content-length: 0\r\n\r\n"), Bytes::new())
        };
        match (state.status, state.content.get(path)) {
            _ if is_loop => status(508),
            (Some(code), _) => status(code),
            (None, None) => status(if path.ends_with("/v2/") { 200 } else { 404 }),
            (None, Some((media_type, digest, bytes))) => {
                let (code, extra, body) = match range {
                    Some(from) => {
                        let range = format!("content-range: bytes {from}-{}/{}\r\n", bytes.len() - 1, bytes.len());
                        (206, range, bytes.slice(from..))
                    }
                    None => (200, String::new(), bytes.clone()),
                };
                let head = format!(
                    "HTTP/1.1 {code} X\r\ncontent-type: {media_type}\r\ndocker-content-digest: {digest}\r\n{extra}\
                     content-length: {}\r\n\r\n",
                    body.len()
                );
                (head, body)
            }
        }
    }
}
