use std::{io, time::Duration};

use serde_json::{Value, json};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    sync::watch,
};

use super::{fault::Cut, record::EntryId};
use crate::Content;

/// The maximum size of a request head, which is more than any registry client sends.
const HEAD_LIMIT_BYTES: usize = 64 << 10;
/// The size of each body write: large enough to make system calls negligible, and small enough for many connections.
const STEP_BYTES: u64 = 256 << 10;

pub(super) struct Head {
    pub(super) method: String,
    pub(super) path: String,
    pub(super) query: String,
    pub(super) headers: Vec<(String, String)>,
}

impl Head {
    pub(super) fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|(known, _)| known == name).map(|(_, value)| value.as_str())
    }

    /// Reads the next request and discards its body. Returns `None` if the client has disconnected or the request is
    /// malformed.
    pub(super) async fn read(stream: &mut TcpStream, buffer: &mut Vec<u8>) -> Option<Self> {
        let end = loop {
            if let Some(end) = buffer.windows(4).position(|window| window == b"\r\n\r\n") {
                break end;
            }
            // Close at once if the data is not HTTP, so that a client that tries TLS first can fall back quickly.
            if buffer.first().is_some_and(|byte| !byte.is_ascii_uppercase()) {
                return None;
            }
            if buffer.len() > HEAD_LIMIT_BYTES || stream.read_buf(buffer).await.ok()? == 0 {
                return None;
            }
        };
        let head = Self::parse(std::str::from_utf8(&buffer[..end]).ok()?)?;
        let body = head.header("content-length").map_or(Some(0), |text| text.parse().ok())?;
        while buffer.len() < end + 4 + body {
            if stream.read_buf(buffer).await.ok()? == 0 {
                return None;
            }
        }
        buffer.drain(..end + 4 + body);
        Some(head)
    }

    fn parse(text: &str) -> Option<Self> {
        let mut lines = text.split("\r\n");
        let mut first = lines.next()?.split(' ');
        let (method, target) = (first.next()?, first.next()?);
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let headers = lines.map(|entry| {
            entry.split_once(':').map(|(name, value)| (name.to_ascii_lowercase(), value.trim().to_owned()))
        });
        Some(Self {
            method: method.to_owned(),
            path: path.to_owned(),
            query: query.to_owned(),
            headers: headers.collect::<Option<_>>()?,
        })
    }
}

/// A response to write, with the faults to apply while writing it.
pub(super) struct Answer {
    pub(super) status: u16,
    pub(super) headers: Vec<(&'static str, String)>,
    pub(super) body: Content,
    /// The part of `body` that is sent.
    pub(super) range: std::ops::Range<u64>,
    /// A false `Content-Length` to send instead of the real one.
    pub(super) claimed_length: Option<u64>,
    pub(super) body_mode: BodyMode,
    /// The delay before the head is sent.
    pub(super) delay: Duration,
    /// If set, the whole response is held back until this channel is notified.
    pub(super) hold_until: Option<watch::Receiver<()>>,
    /// If set, the body is held back until this channel is notified.
    pub(super) hold_body_until: Option<watch::Receiver<()>>,
    /// The number of body bytes that `hold_body_until` lets pass.
    pub(super) hold_after_bytes: u64,
}

/// How the body is sent.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum BodyMode {
    Complete,
    CloseAfter,
    Cut { after_bytes: u64, how: Cut },
    Stall { after_bytes: u64 },
    Trickle { step_bytes: u64, every: Duration },
}

/// The connection's next step after a response.
pub(super) enum AfterResponse {
    KeepAlive,
    Close,
    Reset,
    Stall,
}

impl Answer {
    pub(super) fn new(status: u16, body: Content) -> Self {
        let range = 0..body.len();
        let (headers, body_mode, delay) = (Vec::new(), BodyMode::Complete, Duration::ZERO);
        Self {
            status,
            headers,
            body,
            range,
            claimed_length: None,
            body_mode,
            delay,
            hold_until: None,
            hold_body_until: None,
            hold_after_bytes: 0,
        }
    }

    pub(super) fn json(status: u16, value: &Value) -> Self {
        Self::new(status, Content::from_bytes(value.to_string())).with("Content-Type", "application/json")
    }

    pub(super) fn error(status: u16, code: &str) -> Self {
        Self::json(status, &json!({"errors": [{"code": code, "message": "the test said so"}]}))
    }

    pub(super) fn with(mut self, name: &'static str, value: &str) -> Self {
        self.headers.push((name, value.to_owned()));
        self
    }

    /// Writes the response to a `method` request, and calls `on_sent` with the size of each body chunk.
    pub(super) async fn write(
        self,
        stream: &mut TcpStream,
        method: &str,
        entry: EntryId,
        mut on_sent: impl FnMut(EntryId, u64),
    ) -> io::Result<AfterResponse> {
        tokio::time::sleep(self.delay).await;
        if let Some(mut healed) = self.hold_until {
            // An error only means that the upstream was dropped.
            let _ = healed.changed().await;
        }
        let length = self.claimed_length.unwrap_or(self.range.end - self.range.start);
        let mut head = format!("HTTP/1.1 {} Scripted\r\nContent-Length: {length}\r\n", self.status);
        for (name, value) in &self.headers {
            head += &format!("{name}: {value}\r\n");
        }
        head += "\r\n";
        stream.write_all(head.as_bytes()).await?;
        if method == "HEAD" {
            return Ok(AfterResponse::KeepAlive);
        }
        let (limit, end) = match self.body_mode {
            BodyMode::Complete | BodyMode::Trickle { .. } => (u64::MAX, AfterResponse::KeepAlive),
            BodyMode::CloseAfter => (u64::MAX, AfterResponse::Close),
            BodyMode::Cut { after_bytes, how: Cut::Fin } => (after_bytes, AfterResponse::Close),
            BodyMode::Cut { after_bytes, how: Cut::Reset } => (after_bytes, AfterResponse::Reset),
            BodyMode::Stall { after_bytes } => (after_bytes, AfterResponse::Stall),
        };
        let (mut at, stop) = (self.range.start, self.range.end.min(self.range.start.saturating_add(limit)));
        // Ignore a fault whose offset is beyond the end of the body. Stalling after a complete response would swallow
        // the next request.
        let end = if stop == self.range.end && limit != u64::MAX { AfterResponse::KeepAlive } else { end };
        let (step, pause) = match self.body_mode {
            BodyMode::Trickle { step_bytes, every } => (step_bytes, every),
            _ => (STEP_BYTES, Duration::ZERO),
        };
        let mut buffer = vec![0; usize::try_from(step.min(stop.saturating_sub(at))).unwrap_or(0)];
        let (mut hold, hold_at) = (self.hold_body_until, at + self.hold_after_bytes);
        while at < stop {
            if let Some(mut healed) = hold.take_if(|_| at == hold_at) {
                let _ = healed.changed().await;
            }
            if !pause.is_zero() {
                tokio::time::sleep(pause).await;
            }
            let until = if hold.is_some() { stop.min(hold_at) } else { stop };
            let wanted = usize::try_from(until - at).unwrap_or(usize::MAX).min(buffer.len());
            let n = self.body.read_at(at, &mut buffer[..wanted]);
            // Count the bytes before writing them, so that the count always includes everything the client has
            // received.
            on_sent(entry, n as u64);
            stream.write_all(&buffer[..n]).await?;
            at += n as u64;
        }
        Ok(end)
    }
}
