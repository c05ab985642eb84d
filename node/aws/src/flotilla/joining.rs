//! Operations on join tokens and join requests. A token's secret is returned only by the call that creates it.

use std::fmt;

use super::nodes::check_node_name;
use crate::{
    operation::operation,
    shape::shapes,
    validate::{self, Checked, InvalidParameter},
};

/// The default lifetime of a join token. Half an hour is enough to copy it to the new node.
pub const JOIN_TOKEN_SECONDS: u64 = 30 * 60;
/// Maximum lifetime of a join token. A token that is valid for more than a week is likely to be forgotten.
const JOIN_TOKEN_SECONDS_MAX: u64 = 7 * 24 * 60 * 60;
const JOIN_TOKEN_USES_MAX: u32 = 64;
const TOKEN_ID_MAX: usize = 64;

operation!(
    /// Creates a token that admits a new node.
    Flotilla::CreateJoinToken(CreateJoinTokenInput) -> CreateJoinTokenOutput, check = check_create
);
operation!(
    /// Lists the tokens that are valid or were valid recently.
    Flotilla::ListJoinTokens(ListJoinTokensInput) -> ListJoinTokensOutput
);
operation!(
    /// Revokes a token. Nodes that have already joined with it remain members.
    Flotilla::RevokeJoinToken(RevokeJoinTokenInput) -> RevokeJoinTokenOutput,
    check = |input| validate::length("tokenId", &input.token_id, 1, TOKEN_ID_MAX)
);
operation!(
    /// Lists the nodes that are waiting for an operator's approval.
    Flotilla::ListJoinRequests(ListJoinRequestsInput) -> ListJoinRequestsOutput
);
operation!(
    /// Admits a waiting node.
    Flotilla::ApproveJoinRequest(ApproveJoinRequestInput) -> ApproveJoinRequestOutput,
    check = |input| check_fingerprint(&input.fingerprint)
);
operation!(
    /// Rejects a node that is waiting for approval. Its attempt still counts as one use of its join token.
    Flotilla::RefuseJoinRequest(RefuseJoinRequestInput) -> RefuseJoinRequestOutput,
    check = |input| check_fingerprint(&input.fingerprint)
);

shapes! {
    CreateJoinTokenInput {
        + /// If set, the token admits only a node with this name.
        node_name: String,
        + /// If set, the token is accepted only from this network, such as `10.0.0.0/8`.
        network: String,
        + /// The token's lifetime: half an hour by default, and at most a week.
        expires_in_seconds: u64,
        + /// The number of nodes that can join with the token; one by default.
        uses: u32,
        /// Whether a node with this token must wait until an operator calls `ApproveJoinRequest`.
        approve: bool,
    }

    JoinToken {
        /// The token's id, which is not secret.
        token_id: String,
        + /// The only name that the token admits.
        node_name: String,
        + /// The only network from which the token is accepted.
        network: String,
        /// Whether a node must wait for `ApproveJoinRequest`.
        approve: bool,
        /// The number of nodes that can still join with the token.
        uses_left: u32,
        /// The creation time, in seconds since the Unix epoch.
        created_at: f64,
        expires_at: f64,
        expired: bool,
    }

    ListJoinTokensInput {}

    ListJoinTokensOutput {
        join_tokens: Vec<JoinToken>,
    }

    RevokeJoinTokenInput {
        /// The id that `ListJoinTokens` shows.
        token_id: String,
    }

    RevokeJoinTokenOutput {}

    ListJoinRequestsInput {}

    ListJoinRequestsOutput {
        join_requests: Vec<JoinRequest>,
    }

    /// A node that is waiting for an operator's approval.
    JoinRequest {
        /// The SHA-256 of the node's public key in hex. The waiting node prints the same value.
        fingerprint: String,
        node_name: String,
        region: String,
        zone: String,
        /// The `host:port` addresses at which other nodes would reach it.
        peer_addresses: Vec<String>,
        /// The URLs at which clients would reach it.
        http_addresses: Vec<String>,
        /// The address from which the request came.
        source: String,
        /// The time of the request, in seconds since the Unix epoch.
        requested_at: f64,
    }

    ApproveJoinRequestInput {
        /// The request's fingerprint, or a unique prefix of at least eight digits.
        fingerprint: String,
    }

    ApproveJoinRequestOutput {
        node_id: String,
        node_name: String,
    }

    RefuseJoinRequestInput {
        /// The request's fingerprint, or a unique prefix of at least eight digits.
        fingerprint: String,
    }

    RefuseJoinRequestOutput {
        node_name: String,
    }
}

/// A new join token. `Debug` omits `token`, so that it is not logged by accident.
#[derive(Clone, Default, PartialEq)]
pub struct CreateJoinTokenOutput {
    /// The complete token, which is never returned again.
    pub token: String,
    pub join_token: JoinToken,
    /// The `host:port` addresses of existing nodes, through which the new node can join.
    pub peer_addresses: Vec<String>,
}

crate::shape::members!(CreateJoinTokenOutput, "camelCase": token, join_token, peer_addresses);

impl fmt::Debug for CreateJoinTokenOutput {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { join_token, peer_addresses, .. } = self;
        f.debug_struct("CreateJoinTokenOutput")
            .field("join_token", join_token)
            .field("peer_addresses", peer_addresses)
            .finish_non_exhaustive()
    }
}

fn check_create(input: &CreateJoinTokenInput) -> Checked {
    if let Some(name) = &input.node_name {
        check_node_name("nodeName", name)?;
    }
    if let Some(network) = &input.network {
        check_network(network)?;
    }
    if !matches!(input.expires_in_seconds, None | Some(1..=JOIN_TOKEN_SECONDS_MAX)) {
        let why = format!("must be between 1 and {JOIN_TOKEN_SECONDS_MAX}");
        return Err(InvalidParameter::new("expiresInSeconds", why));
    }
    if !matches!(input.uses, None | Some(1..=JOIN_TOKEN_USES_MAX)) {
        return Err(InvalidParameter::new("uses", format!("must be between 1 and {JOIN_TOKEN_USES_MAX}")));
    }
    if input.node_name.is_some() && input.uses.is_some_and(|uses| uses > 1) {
        return Err(InvalidParameter::new("uses", "must be 1 for a token that is for one name"));
    }
    Ok(())
}

fn check_network(network: &str) -> Checked {
    let wrong = || InvalidParameter::new("network", "must be a network such as 10.0.0.0/8 or fd00::/8");
    let (address, bits) = network.split_once('/').ok_or_else(wrong)?;
    let address: std::net::IpAddr = address.parse().map_err(|_| wrong())?;
    let max_bits = if address.is_ipv4() { 32 } else { 128 };
    match bits.parse::<u8>() {
        Ok(bits) if bits <= max_bits => Ok(()),
        _ => Err(wrong()),
    }
}

fn check_fingerprint(fingerprint: &str) -> Checked {
    let is_hex = fingerprint.bytes().all(|c| c.is_ascii_digit() || (b'a'..=b'f').contains(&c));
    if is_hex && (8..=64).contains(&fingerprint.len()) {
        return Ok(());
    }
    Err(InvalidParameter::new("fingerprint", "must satisfy regular expression '[0-9a-f]{8,64}'"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Operation;

    #[test]
    fn token_lifetime_uses_and_network_are_validated() {
        let member = |input: &CreateJoinTokenInput| CreateJoinToken::check(input).map_err(|error| error.member);
        let plain = CreateJoinTokenInput::default();
        assert_eq!(member(&plain), Ok(()));
        for network in ["10.0.0.0/8", "192.0.2.7/32", "fd00::/8", "::/0"] {
            assert_eq!(member(&CreateJoinTokenInput { network: Some(network.into()), ..plain.clone() }), Ok(()));
        }
        for network in ["", "10.0.0.0", "10.0.0.0/33", "fd00::/129", "a/8", "10.0.0.0/-1"] {
            let input = CreateJoinTokenInput { network: Some(network.into()), ..plain.clone() };
            assert_eq!(member(&input), Err("network".into()), "{network}");
        }
        for seconds in [0, JOIN_TOKEN_SECONDS_MAX + 1] {
            let input = CreateJoinTokenInput { expires_in_seconds: Some(seconds), ..plain.clone() };
            assert_eq!(member(&input), Err("expiresInSeconds".into()));
        }
        for uses in [0, 65] {
            assert_eq!(member(&CreateJoinTokenInput { uses: Some(uses), ..plain.clone() }), Err("uses".into()));
        }
        let named = CreateJoinTokenInput { node_name: Some("n2".into()), uses: Some(2), ..plain };
        assert_eq!(member(&named), Err("uses".into()));
    }

    #[test]
    fn fingerprints_are_8_to_64_lower_case_hex_digits() {
        for (fingerprint, is_good) in [
            ("0123abcd", true),
            (&*"a".repeat(64), true),
            ("0123abc", false),
            ("0123ABCD", false),
            (&"a".repeat(65), false),
        ] {
            let input = ApproveJoinRequestInput { fingerprint: fingerprint.to_owned() };
            assert_eq!(ApproveJoinRequest::check(&input).is_ok(), is_good, "{fingerprint}");
        }
    }

    #[test]
    fn debug_shows_no_token() {
        let made = CreateJoinTokenOutput { token: "flt1-hush".into(), ..CreateJoinTokenOutput::default() };
        assert!(!format!("{made:?}").contains("hush"));
    }
}
