//! A *ticket* lets one agent get one blob from one partner. A node seals it with the partner's own secret. The partner
//! therefore needs no key of the cluster to check it, and cannot use it at any other agent.
//!
//! A signature of the cluster would also need clocks that agree.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{Key, Member};

/// How long a ticket can start a download. A download that has started may take longer, as one from a node may.
pub const TICKET_LIFETIME: Duration = Duration::from_secs(60);

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Ticket {
    /// The encoded [`Terms`]. The holder passes them on unread, so it may be older than the node and the partner.
    terms: String,
    seal: Key,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Terms {
    pub digest: String,
    /// As [`Answer::unproven_for`](crate::Answer::unproven_for), for the holder's pull.
    pub unproven_for: Option<String>,
    pub holder: Member,
    /// Whether the holder has been reported, so that nothing should be asked of it.
    pub is_avoided: bool,
    /// The partner's uptime at which the ticket expires.
    pub expires_ms: u64,
}

fn seal(secret: &Key, terms: &str) -> blake3::Hash {
    blake3::keyed_hash(&blake3::derive_key("flotilla agent ticket", &secret.0), terms.as_bytes())
}

impl Ticket {
    pub fn new(secret: &Key, terms: &Terms) -> Self {
        // These types always encode. An empty text would only make the partner refuse the ticket.
        let terms = serde_json::to_string(terms).unwrap_or_default();
        Self { seal: Key(seal(secret, &terms).into()), terms }
    }

    /// Returns the terms, if the ticket was made with `secret`. It may have expired.
    pub fn open(&self, secret: &Key) -> Option<Terms> {
        // BLAKE3 compares hashes in constant time.
        (seal(secret, &self.terms) == self.seal.0).then(|| serde_json::from_str(&self.terms).ok())?
    }
}
