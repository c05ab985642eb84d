use serde_json::json;

use super::{
    Fault, Shared,
    stream_limit::SIGNED_PATH,
    wire::{Answer, BodyMode, Head},
};
use crate::Content;

/// Returns the response to a request, with any matching fault applied. `None` means to close the connection without a
/// response.
pub(super) fn decide(shared: &Shared, head: &Head) -> Option<Answer> {
    // Subscribe before looking up the fault. `heal` removes the faults and then notifies, so this order cannot miss the
    // notification.
    let healed = shared.healed.subscribe();
    let fault = shared.faults.lock().take(head);
    match fault {
        Some(Fault::HangUp) => None,
        Some(Fault::Status(status, headers)) => {
            let mut answer = Answer::error(status, if status == 429 { "TOOMANYREQUESTS" } else { "UNKNOWN" });
            answer.headers.extend(headers);
            Some(answer)
        }
        Some(Fault::Html) => {
            let page =
                Content::from_bytes("<!doctype html><title>Sign in</title><p>Please sign in to the hotel's network.");
            Some(Answer::new(200, page).with("Content-Type", "text/html; charset=utf-8"))
        }
        Some(Fault::NoHead) => Some(Answer::error(405, "UNSUPPORTED")),
        Some(Fault::NoRange) => Some(normal_answer(shared, head, false)),
        Some(Fault::HoldHead) => Some(Answer { hold_until: Some(healed), ..normal_answer(shared, head, true) }),
        Some(Fault::Pause { after_bytes }) => Some(Answer {
            hold_body_until: Some(healed),
            hold_after_bytes: after_bytes,
            ..normal_answer(shared, head, true)
        }),
        Some(Fault::HoldBody) => Some(Answer { hold_body_until: Some(healed), ..normal_answer(shared, head, true) }),
        Some(Fault::OtherContent { content, after_bytes }) => {
            Some(Answer { hold_body_until: Some(healed), hold_after_bytes: after_bytes, ..Answer::new(200, content) })
        }
        Some(Fault::WrongBytesLater) => Some(Answer {
            hold_body_until: Some(healed),
            ..apply_fault(normal_answer(shared, head, true), Fault::WrongBytes)
        }),
        None => Some(normal_answer(shared, head, true)),
        Some(fault) => Some(apply_fault(normal_answer(shared, head, true), fault)),
    }
}

fn apply_fault(mut answer: Answer, fault: Fault) -> Answer {
    match fault {
        Fault::CutBody { after_bytes, how } => answer.body_mode = BodyMode::Cut { after_bytes, how },
        Fault::Stall { after_bytes } => answer.body_mode = BodyMode::Stall { after_bytes },
        Fault::Trickle { step_bytes, every } => answer.body_mode = BodyMode::Trickle { step_bytes, every },
        Fault::DelayHead(delay) => answer.delay = delay,
        Fault::WrongBytes => answer.body = Content::seeded(0x0bad, answer.body.len()),
        Fault::WrongLength(off) => {
            let length = answer.range.end - answer.range.start;
            answer.claimed_length = Some(length.saturating_add_signed(off));
            answer.body_mode = BodyMode::CloseAfter;
        }
        Fault::Status(..)
        | Fault::Html
        | Fault::HangUp
        | Fault::NoHead
        | Fault::NoRange
        | Fault::HoldHead
        | Fault::HoldBody
        | Fault::Pause { .. }
        | Fault::OtherContent { .. }
        | Fault::WrongBytesLater => {
            unreachable!("these faults make answers of their own")
        }
    }
    answer
}

/// Returns the response of a registry without faults. `ranges` is whether to honor `Range` headers.
fn normal_answer(shared: &Shared, head: &Head, ranges: bool) -> Answer {
    if let Some((site, role)) = &shared.site {
        return site.answer(*role, head);
    }
    if head.path == "/token" {
        return shared.auth.lock().token(head);
    }
    if let Some(digest) = head.path.strip_prefix("/cdn/blobs/") {
        let content = shared.store.lock().cdn(digest);
        return content.map_or_else(|| Answer::error(403, "DENIED"), |content| blob(head, content, ranges));
    }
    let mut stream_limit = shared.stream_limit.lock();
    if let Some(limit) = stream_limit.as_mut().filter(|_| head.path.starts_with(SIGNED_PATH)) {
        return limit.signed_blob(head);
    }
    let Some(rest) = head.path.strip_prefix("/v2/") else {
        return Answer::error(404, "NOT_FOUND");
    };
    let route = Route::parse(rest);
    let origin = head.header("host").unwrap_or_default();
    if let Some(refusal) = shared.auth.lock().refuse(head, route.repository(), origin) {
        return refusal;
    }
    let store = shared.store.lock();
    match route {
        Route::Ping => Answer::json(200, &json!({})),
        Route::Manifest(repository, reference) => {
            let Some((media_type, content)) = store.manifest(repository, reference) else {
                return Answer::error(404, "MANIFEST_UNKNOWN");
            };
            let digest = content.digest().to_owned();
            Answer::new(200, content).with("Content-Type", media_type).with("Docker-Content-Digest", &digest)
        }
        Route::Blob(repository, digest) => match store.blob(repository, digest) {
            None => Answer::error(404, "BLOB_UNKNOWN"),
            Some(content) if let Some(limit) = stream_limit.as_mut() => limit.blob(head, content),
            Some(content) => match store.redirect(&content) {
                Some(location) => Answer::new(307, Content::from_bytes("")).with("Location", &location),
                None => blob(head, content, ranges),
            },
        },
        Route::Tags(repository) => match store.tags(repository) {
            None => Answer::error(404, "NAME_UNKNOWN"),
            Some(tags) => Answer::json(200, &json!({"name": repository, "tags": tags})),
        },
        Route::Other => Answer::error(404, "NOT_FOUND"),
    }
}

pub(super) fn blob(head: &Head, content: Content, ranges: bool) -> Answer {
    let (length, digest) = (content.len(), content.digest().to_owned());
    let mut answer = Answer::new(200, content)
        .with("Content-Type", "application/octet-stream")
        .with("Docker-Content-Digest", &digest)
        .with("Accept-Ranges", if ranges { "bytes" } else { "none" });
    let Some(wanted) = head.header("range").filter(|_| ranges) else { return answer };
    let Some((start, end)) = parse_range(wanted, length) else {
        return Answer::error(416, "RANGE_INVALID").with("Content-Range", &format!("bytes */{length}"));
    };
    answer.status = 206;
    answer.range = start..end;
    answer.with("Content-Range", &format!("bytes {start}-{}/{length}", end - 1))
}

/// Parses a `Range` header with a single range. Returns its start and its exclusive end.
fn parse_range(text: &str, length: u64) -> Option<(u64, u64)> {
    let (start, end) = text.strip_prefix("bytes=")?.split_once('-')?;
    let (start, end) = match (start, end) {
        ("", last) => (length.saturating_sub(last.parse().ok()?), length),
        (start, "") => (start.parse().ok()?, length),
        (start, end) => (start.parse().ok()?, end.parse::<u64>().ok()?.saturating_add(1).min(length)),
    };
    (start < end).then_some((start, end))
}

enum Route<'a> {
    Ping,
    Manifest(&'a str, &'a str),
    Blob(&'a str, &'a str),
    Tags(&'a str),
    Other,
}

impl<'a> Route<'a> {
    fn parse(rest: &'a str) -> Self {
        if rest.is_empty() {
            return Self::Ping;
        }
        if let Some(repository) = rest.strip_suffix("/tags/list") {
            return Self::Tags(repository);
        }
        if let Some((repository, reference)) = rest.rsplit_once("/manifests/") {
            return Self::Manifest(repository, reference);
        }
        rest.rsplit_once("/blobs/").map_or(Self::Other, |(repository, digest)| Self::Blob(repository, digest))
    }

    const fn repository(&self) -> Option<&'a str> {
        match self {
            Self::Manifest(repository, _) | Self::Blob(repository, _) | Self::Tags(repository) => Some(repository),
            Self::Ping | Self::Other => None,
        }
    }
}
