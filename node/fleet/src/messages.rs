//! The messages between an agent and a node. They are JSON, and both sides ignore unknown members, so that either may
//! be the newer one. A new member needs a default.

use std::{fmt, net::SocketAddr};

use base64::{Engine, prelude::BASE64_STANDARD_NO_PAD};
use flotilla_base::{ByteLen, NodeId};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error};

use crate::{Member, Progress, Selection, Ticket};

/// The header that adds an [`Ask`] to a request for a blob. A node that does not understand it sends the blob.
pub const ASK_HEADER: &str = "flotilla-agent";
/// The header that marks a request to an agent's mirror port. The node answers as its own mirror port would.
pub const MIRROR_HEADER: &str = "flotilla-mirror";
/// The header of an answer whose token lets later asks sign in after the caller's own token has expired.
pub const RESUME_HEADER: &str = "flotilla-resume";
/// The media type of an [`Answer`].
pub const ANSWER_TYPE: &str = "application/vnd.flotilla.agent.v1+json";
/// The media type of the streams that answer [`Ask::Blocks`] and [`Ask::Follow`].
pub const FEED_TYPE: &str = "application/vnd.flotilla.units.v1";

/// A blob up to this size is sent as to any client. A place and a handshake would cost a good part of that.
pub const MAX_UNSHARED: ByteLen = ByteLen::kib(32);
/// Maximum number of agents that one ask names as skipped.
pub const MAX_SKIPPED: usize = 32;
/// Maximum number of downloads in one ask. Proxies allow a header about 8 KiB.
pub const MAX_REPORTED_DOWNLOADS: usize = 10;
/// Maximum length of an agent's zone, version or obstacle.
pub const MAX_LABEL_BYTES: usize = 64;
/// Maximum number of piece hashes in one answer.
pub(crate) const MAX_HASHES: usize = 4_096;
/// Maximum size of an encoded answer.
pub const MAX_ANSWER_BYTES: usize = 512 << 10;

/// An agent's request concerning one blob. Every ask carries the credentials of the agent's caller.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Ask {
    /// Begins a pull. Without a contact, the agent needs no place. It has the hashes of `known` pieces. `range` is its
    /// client's header, which a proxy would apply to the answer if it were sent as one.
    Join { contact: Option<Contact>, known: usize, range: Option<String> },
    /// Asks for a place among the agents that want the blob from the offset `from` on.
    Partners { contact: Contact, from: u64, skipped: Vec<Skip> },
    /// Asks for all hashes from the piece `from` on, as they arrive. Each batch starts with its count in two bytes, and
    /// may be empty. The node declines if its hashes before those are not `earlier`.
    Follow { from: usize, earlier: Key },
    /// Waits for one batch of hashes, for a proxy that holds back an unfinished response.
    Hashes { from: usize },
    /// Asks for a feed. A node sends only a few `is_optional` ones at a time, and declines others.
    Blocks { selection: Selection, is_optional: bool },
    /// Asks for the feed from the offset `from` on. An agent of 0.3.0 thus finishes what it began with an older node.
    Feed { from: u64 },
    /// Asks for the blob as any client gets it, after a `Join` that has already counted the request.
    Pass {},
    /// Reports where the bytes of the last pulls came from, and why the agent cannot share, if it cannot.
    Done {
        contact: Contact,
        received: Received,
        obstacle: Option<String>,
        /// The progress of the agent's downloads from this request's repository.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        downloads: Vec<Progress>,
    },
}

impl Ask {
    /// Parses the value of [`ASK_HEADER`]. Returns `None` if it is malformed or exceeds a limit.
    pub fn parse(header: &[u8]) -> Option<Self> {
        let is_short = |contact: &Contact| contact.zone.len().max(contact.version.len()) <= MAX_LABEL_BYTES;
        serde_json::from_slice(header).ok().filter(|ask| match ask {
            Self::Join { contact, .. } => contact.as_ref().is_none_or(is_short),
            Self::Partners { contact, skipped, .. } => is_short(contact) && skipped.len() <= MAX_SKIPPED,
            Self::Done { contact, obstacle, downloads, .. } => {
                is_short(contact)
                    && obstacle.as_ref().is_none_or(|text| text.len() <= MAX_LABEL_BYTES)
                    && downloads.len() <= MAX_REPORTED_DOWNLOADS
            }
            Self::Follow { .. } | Self::Hashes { .. } | Self::Blocks { .. } | Self::Feed { .. } | Self::Pass {} => true,
        })
    }
}

/// An agent's description of itself, which no node can check.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Contact {
    /// A random value for the life of the agent's process. Nodes make the tickets for this agent with it.
    pub secret: Key,
    pub address: SocketAddr,
    /// The BLAKE3 hash of the agent's TLS certificate.
    pub fingerprint: Key,
    pub zone: String,
    pub version: String,
    /// The agent's own clock, in which its tickets expire. No two machines' clocks are ever compared.
    pub uptime_ms: u64,
}

impl Contact {
    /// Returns the agent's id in rollouts. It is derived from the secret, so that no agent can claim another's.
    pub fn id(&self) -> NodeId {
        let derived = blake3::derive_key("flotilla agent id", &self.secret.0);
        NodeId(u64::from_le_bytes(std::array::from_fn(|at| derived[at])).max(1))
    }
}

/// A partner that an agent has given up.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Skip {
    pub agent: NodeId,
    pub reason: SkipReason,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SkipReason {
    /// The partner has stopped, or does not have the same download. That is no reason to avoid its machine.
    Gone,
    /// The partner took requests, and sent nothing.
    Slow,
    /// The partner sent bytes that do not match their hashes.
    Wrong,
}

/// Blob bytes, by where an agent got them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Received {
    pub agents: u64,
    pub nodes: u64,
    pub cache: u64,
}

/// A node's answer to [`Ask::Join`], [`Ask::Partners`] and [`Ask::Hashes`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Answer {
    pub len: ByteLen,
    /// Whether the agent must encrypt its copy.
    pub is_encrypted: bool,
    /// The repository whose operator-added host is still sending the blob as its proof. The caller may then get only
    /// bytes that came from that host (invariant 6).
    pub unproven_for: Option<String>,
    /// The hashes of the pieces that the node has, from the requested one on. The last piece's hash is included only
    /// once the blob has matched its digest.
    pub hashes: Vec<Key>,
    /// The [`Key::of_all`] of the hashes before those. It differs if the node's download has started over.
    pub earlier: Key,
    pub place: Option<Place>,
    /// Always `false`. An agent of 0.3.0 needs the member.
    pub is_busy: bool,
    /// Whether the node's download is still running.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_growing: bool,
}

/// An agent's place in a rollout.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Place {
    pub member: Member,
    pub partners: Vec<Partner>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Partner {
    pub member: Member,
    pub address: SocketAddr,
    pub fingerprint: Key,
    pub ticket: Ticket,
    /// Whether the partner's own pull was allowed so recently that it may take blocks in return.
    pub may_take: bool,
}

/// A hash or a secret, encoded as Base64.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Key(pub [u8; 32]);

impl Key {
    pub fn of_all(hashes: &[[u8; 32]]) -> Self {
        Self(blake3::hash(hashes.as_flattened()).into())
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Key(..)")
    }
}

impl Serialize for Key {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&BASE64_STANDARD_NO_PAD.encode(self.0))
    }
}

impl<'de> Deserialize<'de> for Key {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let bytes = BASE64_STANDARD_NO_PAD.decode(String::deserialize(deserializer)?).ok();
        bytes
            .and_then(|bytes| bytes.try_into().ok())
            .map(Self)
            .ok_or_else(|| D::Error::custom("not 32 bytes in Base64"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: &str = "AQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQE";

    fn contact(zone: &str) -> String {
        let rest = r#""address":"10.0.0.7:5002","version":"0.3.0","uptime_ms":5"#;
        format!(r#"{{"secret":"{KEY}","fingerprint":"{KEY}","zone":"{zone}",{rest},"later":true}}"#)
    }

    /// Released agents and nodes send these texts, so they must never change.
    #[test]
    fn the_first_format_is_understood_even_with_unknown_members() {
        let contact = contact("a");
        for ask in [
            format!(r#"{{"join":{{"contact":{contact},"known":0,"later":1}}}}"#),
            format!(r#"{{"done":{{"contact":{contact},"received":{{"agents":1,"nodes":2,"cache":3}}}}}}"#),
            r#"{"hashes":{"from":3}}"#.to_owned(),
            r#"{"pass":{}}"#.to_owned(),
            r#"{"feed":{"from":0,"insists":false,"wait_ms":0}}"#.to_owned(),
        ] {
            assert!(Ask::parse(ask.as_bytes()).is_some(), "{ask}");
        }
        let rest = r#""place":null,"is_busy":false"#;
        let answer = format!(
            r#"{{"len":9,"is_encrypted":false,"unproven_for":null,"hashes":["{KEY}"],"earlier":"{KEY}",{rest}}}"#
        );
        let parsed: Answer = serde_json::from_str(&answer).unwrap();
        assert_eq!(serde_json::to_string(&parsed).unwrap(), answer);
    }

    #[test]
    fn an_unknown_or_oversized_ask_is_no_ask() {
        let long = format!(r#"{{"join":{{"contact":{},"known":0}}}}"#, contact(&"z".repeat(MAX_LABEL_BYTES + 1)));
        for ask in [&long, r#"{"later":{}}"#, r#"{"feed":{"from":-1,"insists":false,"wait_ms":0}}"#, ""] {
            assert!(Ask::parse(ask.as_bytes()).is_none(), "{ask}");
        }
    }
}
