//! The form of a record on disk and between nodes: one line of JSON. Other releases read these lines, so members may
//! only be added.

use std::{borrow::Cow, io::Write, net::IpAddr};

use flotilla_aws::flotilla::{FailedPullRecord, PullRecord};
use flotilla_base::Timestamp;
use serde::Deserialize;

use super::{buffer::Record, failure::Details};

#[derive(Debug, PartialEq, Eq, Deserialize)]
pub(super) struct Line<'a> {
    /// Milliseconds since the Unix epoch.
    pub time: Timestamp,
    pub number: u64,
    #[serde(borrow)]
    pub principal: Cow<'a, str>,
    pub address: Option<IpAddr>,
    pub repository: &'a str,
    #[serde(borrow)]
    pub tag: Option<&'a str>,
    /// Empty for a failed pull of no known manifest.
    #[serde(default)]
    pub digest: &'a str,
    #[serde(default)]
    pub index: bool,
    pub downloads: u64,
    pub checks: u64,
    pub failure: Option<Details>,
}

impl<'a> Line<'a> {
    pub(super) fn read(line: &'a str) -> Option<Self> {
        serde_json::from_str(line).ok()
    }

    /// Returns a line's time without parsing the rest.
    pub(super) fn time_of(line: &str) -> Option<Timestamp> {
        let rest = line.strip_prefix(r#"{"time":"#)?;
        rest[..rest.bytes().position(|byte| byte == b',')?].parse().ok().map(Timestamp)
    }

    pub(super) fn into_failure_shape(self, node: &str) -> Option<FailedPullRecord> {
        let Details { reason, message, cause, namespace, layer } = self.failure?;
        let known = |text: &str| (!text.is_empty()).then(|| text.to_owned());
        Some(FailedPullRecord {
            time: self.time.seconds(),
            principal: known(&self.principal),
            other_account_id: None,
            source_ip: self.address.map(|address| address.to_string()),
            repository_name: self.repository.to_owned(),
            namespace,
            image_tag: self.tag.map(str::to_owned),
            image_digest: known(self.digest),
            layer_digest: layer,
            image: None,
            reason,
            message,
            cause,
            requests: self.checks,
            node_name: node.to_owned(),
        })
    }

    pub(super) fn into_shape(self, node: &str) -> PullRecord {
        PullRecord {
            time: self.time.seconds(),
            principal: self.principal.into_owned(),
            other_account_id: None,
            source_ip: self.address.map(|address| address.to_string()),
            repository_name: self.repository.to_owned(),
            image_tag: self.tag.map(str::to_owned),
            image_digest: self.digest.to_owned(),
            is_index: self.index,
            downloads: self.downloads,
            checks: self.checks,
            node_name: node.to_owned(),
        }
    }
}

/// Puts lines together by hand, because one may be written for every request. The machines of a rollout pull the same
/// image as the same principal, so those parts are encoded only if they differ from the previous record's.
#[derive(Default)]
pub(super) struct Encoder<'a> {
    previous: Option<&'a Record>,
    /// The members from the principal up to the name of `downloads`.
    shared: Vec<u8>,
}

impl<'a> Encoder<'a> {
    /// Appends the record's line to `text`.
    pub(super) fn write(&mut self, text: &mut Vec<u8>, record: &'a Record) -> std::io::Result<()> {
        let shared = |it: &'a Record| (&it.principal, &it.repository, &it.tag, &it.digest, it.is_index);
        if self.previous.replace(record).map(shared) != Some(shared(record)) {
            self.encode_shared(record)?;
        }
        text.extend_from_slice(br#"{"time":"#);
        serde_json::to_writer(&mut *text, &record.time.0)?;
        text.extend_from_slice(br#","number":"#);
        serde_json::to_writer(&mut *text, &record.number)?;
        text.extend_from_slice(br#","address":"#);
        serde_json::to_writer(&mut *text, &record.address)?;
        text.extend_from_slice(&self.shared);
        serde_json::to_writer(&mut *text, &record.downloads)?;
        text.extend_from_slice(br#","checks":"#);
        serde_json::to_writer(&mut *text, &record.checks)?;
        if let Some(failure) = &record.failure {
            text.extend_from_slice(br#","failure":"#);
            serde_json::to_writer(&mut *text, failure)?;
        }
        text.extend_from_slice(b"}\n");
        Ok(())
    }

    /// Encodes the principal and the image. Only the principal can need escaping.
    fn encode_shared(&mut self, record: &Record) -> std::io::Result<()> {
        let text = &mut self.shared;
        text.clear();
        text.extend_from_slice(br#","principal":"#);
        serde_json::to_writer(&mut *text, &record.principal)?;
        text.extend_from_slice(br#","repository":""#);
        text.extend_from_slice(record.repository.as_str().as_bytes());
        if let Some(tag) = &record.tag {
            text.extend_from_slice(br#"","tag":""#);
            text.extend_from_slice(tag.as_str().as_bytes());
        }
        text.push(b'"');
        if let Some(digest) = &record.digest {
            write!(text, r#","digest":"{digest}""#)?;
        }
        if record.is_index {
            text.extend_from_slice(br#","index":true"#);
        }
        text.extend_from_slice(br#","downloads":"#);
        Ok(())
    }
}
