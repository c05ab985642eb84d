//! Finds the client behind a proxy, from the headers `Forwarded` (RFC 7239), `X-Forwarded-For` and `X-Forwarded-Proto`.
//!
//! Each proxy appends an address on the right, but a client can forge the entries to the left. So the list is read from
//! right to left, up to the first address that is not a trusted proxy.
//!
//! `X-Forwarded-Host` is ignored. URLs in replies use `public_url` instead, or the Host header if it holds an allowed
//! name.

use std::net::{IpAddr, SocketAddr};

use http::HeaderMap;

const FORWARDED: &str = "forwarded";
const X_FORWARDED_FOR: &str = "x-forwarded-for";
const X_FORWARDED_PROTO: &str = "x-forwarded-proto";

/// The client that sent a request, as far as trusted proxies report it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::http) struct ClientInfo {
    pub(in crate::http) client: IpAddr,
    /// Whether the nearest proxy was reached over TLS; `None` if there is no proxy or it does not say.
    pub(in crate::http) tls: Option<bool>,
}

/// Determines the client of a request. `peer` is the canonical address of the connection's other end.
pub(in crate::http) fn client_info(headers: &HeaderMap, peer: IpAddr, trusts: impl Fn(IpAddr) -> bool) -> ClientInfo {
    if !trusts(peer) {
        return ClientInfo { client: peer, tls: None };
    }
    let elements: Vec<&str> = lines(headers, FORWARDED).flat_map(elements).collect();
    let named = |name| move |element: &&str| parameter(element, name);
    let standard = (!elements.is_empty()).then(|| find_client(elements.iter().map(named("for")), peer, &trusts));
    let hops: Vec<&str> = lines(headers, X_FORWARDED_FOR).flat_map(|line| line.split(',').map(str::trim)).collect();
    let legacy = (!hops.is_empty()).then(|| find_client(hops.iter().map(|hop| Some((*hop).to_owned())), peer, &trusts));
    let client = match (standard, legacy) {
        // A proxy writes only one of the two headers, so the client may have forged the other. There is no telling
        // which, so ignore both if they disagree.
        (Some(standard), Some(legacy)) if standard != legacy => return ClientInfo { client: peer, tls: None },
        (Some(client), _) | (None, Some(client)) => client,
        (None, None) => peer,
    };
    let mut reported = elements.last().and_then(named("proto")).into_iter().collect::<Vec<_>>();
    let protocols = lines(headers, X_FORWARDED_PROTO).flat_map(|line| line.split(','));
    reported.extend(protocols.last().map(|proto| proto.trim().to_owned()));
    let tls = (!reported.is_empty()).then(|| reported.iter().all(|proto| proto.eq_ignore_ascii_case("https")));
    ClientInfo { client, tls }
}

/// Walks the hops from the nearest to the farthest, and returns the first address that is not a trusted proxy. Stops
/// early at a hop that cannot be parsed.
fn find_client(
    hops: impl DoubleEndedIterator<Item = Option<String>>,
    peer: IpAddr,
    trusts: &impl Fn(IpAddr) -> bool,
) -> IpAddr {
    let mut client = peer;
    for hop in hops.rev() {
        let Some(address) = hop.as_deref().and_then(address) else { break };
        client = address;
        if !trusts(client) {
            break;
        }
    }
    client
}

fn lines<'a>(headers: &'a HeaderMap, name: &'static str) -> impl Iterator<Item = &'a str> {
    // Turn a header that is not text into an empty string, instead of skipping it. `find_client` reads the addresses
    // from last to first, and stops at an invalid one. It thus never trusts an address that precedes this header.
    headers.get_all(name).iter().map(|line| line.to_str().unwrap_or_default())
}

/// Splits one `Forwarded` header into its comma-separated elements.
///
/// If a quote is left open, returns a single empty element, which stands for an unreadable header. A client could use
/// an open quote to hide the element that a proxy appends.
fn elements(line: &str) -> Vec<&str> {
    if line.matches('"').count() % 2 == 1 {
        return vec![""];
    }
    outside_quotes(line, ',').map(str::trim).collect()
}

fn parameter(element: &str, name: &str) -> Option<String> {
    outside_quotes(element, ';').find_map(|pair| {
        let (key, value) = pair.split_once('=')?;
        key.trim().eq_ignore_ascii_case(name).then(|| value.trim().trim_matches('"').to_owned())
    })
}

fn outside_quotes(text: &str, separator: char) -> impl Iterator<Item = &str> {
    let mut quoted = false;
    text.split(move |c| {
        quoted ^= c == '"';
        c == separator && !quoted
    })
}

/// Parses an address with optional port and optional IPv6 brackets. Returns `None` for `unknown` and obfuscated names.
fn address(text: &str) -> Option<IpAddr> {
    let bare = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(text);
    let parsed = bare.parse().ok().or_else(|| text.parse::<SocketAddr>().ok().map(|with_port| with_port.ip()));
    parsed.map(|address: IpAddr| address.to_canonical())
}

#[cfg(test)]
mod tests {
    use ipnet::IpNet;
    use proptest::prelude::*;

    use super::*;

    const PROXY: &str = "10.0.0.9";

    fn found(peer: &str, lines: &[(&'static str, &str)]) -> (String, Option<bool>) {
        let mut headers = HeaderMap::new();
        for (name, value) in lines {
            headers.append(*name, value.parse().unwrap());
        }
        let trusted: IpNet = "10.0.0.0/8".parse().unwrap();
        let ClientInfo { client, tls } =
            client_info(&headers, peer.parse().unwrap(), |address| trusted.contains(&address));
        (client.to_string(), tls)
    }

    #[test]
    fn the_client_is_the_last_hop_that_is_not_a_trusted_proxy() {
        for (lines, client, tls) in [
            (&[][..], PROXY, None),
            (&[("x-forwarded-for", "192.0.2.1")], "192.0.2.1", None),
            (&[("x-forwarded-for", "1.1.1.1, 192.0.2.1, 10.3.3.3")], "192.0.2.1", None),
            (&[("x-forwarded-for", "1.1.1.1"), ("x-forwarded-for", "192.0.2.1:99")], "192.0.2.1", None),
            (&[("x-forwarded-for", "10.1.1.1, 10.2.2.2")], "10.1.1.1", None),
            (&[("x-forwarded-for", "192.0.2.1, nonsense, 10.2.2.2")], "10.2.2.2", None),
            (&[("x-forwarded-for", "::ffff:192.0.2.1")], "192.0.2.1", None),
            (&[("forwarded", "for=1.1.1.1, for=192.0.2.1;proto=https;by=10.0.0.9")], "192.0.2.1", Some(true)),
            (&[("forwarded", "For=\"[2001:db8::1]:4711\";proto=http")], "2001:db8::1", Some(false)),
            (&[("forwarded", "for=unknown")], PROXY, None),
            (&[("forwarded", "for=\"a,b\", for=192.0.2.1")], "192.0.2.1", None),
            (&[("x-forwarded-for", "192.0.2.1"), ("x-forwarded-proto", "https")], "192.0.2.1", Some(true)),
            (&[("x-forwarded-proto", "https, http")], PROXY, Some(false)),
            (&[("forwarded", "for=1.1.1.1;by=\", for=192.0.2.1")], PROXY, None),
            // With both headers present, there is no way to know which one the proxy wrote.
            (&[("forwarded", "for=1.1.1.1;proto=https"), ("x-forwarded-for", "192.0.2.1")], PROXY, None),
        ] {
            assert_eq!(found(PROXY, lines), (client.to_owned(), tls), "{lines:?}");
        }
    }

    proptest! {
        #[test]
        fn spoofed_forwarding_headers_are_ignored(text in "[ -~]{0,60}") {
            let spoofed = [("x-forwarded-for", text.as_str()), ("forwarded", &text), ("x-forwarded-proto", "https")];
            prop_assert_eq!(found("192.0.2.7", &spoofed), ("192.0.2.7".to_owned(), None));
            let appended = format!("{text}, 192.0.2.1");
            prop_assert_eq!(found(PROXY, &[("x-forwarded-for", &appended)]).0, "192.0.2.1");
        }
    }
}
