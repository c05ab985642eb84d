//! The built-in upstream registries (those that ECR supports, and a few more), and parsing of upstream URLs.

use std::borrow::Cow;

use flotilla_oci::Name;

/// An upstream registry that ECR supports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KnownRegistry {
    /// The value of `upstreamRegistry` in the AWS API.
    pub id: &'static str,
    pub host: HostPattern,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HostPattern {
    Exact(&'static str),
    /// Exactly one label followed by this suffix, such as `<name>.azurecr.io`.
    Below(&'static str),
    /// `<account>.dkr.ecr.<region>.amazonaws.com`.
    Ecr,
}

pub const DOCKER_HUB: &str = "registry-1.docker.io";

pub const KNOWN: [KnownRegistry; 9] = [
    KnownRegistry { id: "ecr-public", host: HostPattern::Exact("public.ecr.aws") },
    KnownRegistry { id: "quay", host: HostPattern::Exact("quay.io") },
    KnownRegistry { id: "k8s", host: HostPattern::Exact("registry.k8s.io") },
    KnownRegistry { id: "docker-hub", host: HostPattern::Exact(DOCKER_HUB) },
    KnownRegistry { id: "github-container-registry", host: HostPattern::Exact("ghcr.io") },
    KnownRegistry { id: "gitlab-container-registry", host: HostPattern::Exact("registry.gitlab.com") },
    KnownRegistry { id: "azure-container-registry", host: HostPattern::Below(".azurecr.io") },
    KnownRegistry { id: "chainguard", host: HostPattern::Exact("cgr.dev") },
    KnownRegistry { id: "ecr", host: HostPattern::Ecr },
];

/// Hosts that ECR does not support, but that are allowed by default in addition to [`KNOWN`].
pub const ALSO_ALLOWED: [&str; 6] =
    ["mcr.microsoft.com", "registry.access.redhat.com", "registry.redhat.io", "gcr.io", "nvcr.io", "lscr.io"];

/// A parsed upstream URL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UpstreamUrl {
    /// The canonical host, with its port if one was given.
    pub host: String,
    /// The URL's path, which is prepended to every name.
    pub prefix: Option<Name>,
    /// Whether the URL uses `http://`, which the operator must explicitly allow.
    pub plain: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("'{0}' is not a registry host with an optional repository path")]
pub struct InvalidUpstreamUrl(pub String);

pub fn is_docker_hub(host: &str) -> bool {
    host == DOCKER_HUB
}

/// Returns the full name of a repository at `host`. Docker Hub's single-segment names get the prefix `library/`.
pub fn full_name<'a>(host: &str, name: &'a str) -> Cow<'a, str> {
    if is_docker_hub(host) && !name.contains('/') { format!("library/{name}").into() } else { name.into() }
}

/// Maps Docker Hub's aliases to the host that serves its API. Other hosts are unchanged.
pub fn canonical_host(host: &str) -> &str {
    match host {
        "docker.io" | "index.docker.io" => DOCKER_HUB,
        other => other,
    }
}

/// Parses `host[:port]` and returns its canonical form.
pub fn parse_host(text: &str) -> Option<String> {
    let host = text.to_ascii_lowercase();
    is_host(&host).then(|| canonical_host(&host).to_owned())
}

/// Parses `host[:port][/path]`, optionally preceded by `https://` or `http://`.
///
/// # Errors
/// Fails for user info, a query, a fragment, an invalid port, a missing host, or a path that is not a repository name.
pub fn parse_url(url: &str) -> Result<UpstreamUrl, InvalidUpstreamUrl> {
    let invalid = || InvalidUpstreamUrl(url.to_owned());
    let (plain, rest) = match (url.strip_prefix("http://"), url.strip_prefix("https://")) {
        (Some(rest), _) => (true, rest),
        (None, Some(rest)) => (false, rest),
        (None, None) => (false, url),
    };
    let (host, path) = match rest.split_once('/') {
        Some((host, path)) => (host, path.strip_suffix('/').unwrap_or(path)),
        None => (rest, ""),
    };
    let host = host.to_ascii_lowercase();
    if !is_host(&host) {
        return Err(invalid());
    }
    let prefix = if path.is_empty() { None } else { Some(path.parse().map_err(|_| invalid())?) };
    Ok(UpstreamUrl { host: canonical_host(&host).to_owned(), prefix, plain })
}

/// Returns whether `host` is a DNS name, an IPv4 address or a bracketed IPv6 address, with an optional port.
fn is_host(host: &str) -> bool {
    let (name, port) = match host.strip_prefix('[') {
        Some(rest) => match rest.split_once(']') {
            Some((address, tail)) if address.parse::<std::net::Ipv6Addr>().is_ok() => {
                return tail.is_empty() || tail.strip_prefix(':').is_some_and(is_port);
            }
            _ => return false,
        },
        None => match host.split_once(':') {
            Some((name, port)) => (name, Some(port)),
            None => (host, None),
        },
    };
    let label = |label: &str| {
        (1..=63).contains(&label.len())
            && label.bytes().all(|c| c.is_ascii_alphanumeric() || c == b'-')
            && !label.starts_with('-')
            && !label.ends_with('-')
    };
    name.len() <= 253 && name.split('.').all(label) && port.is_none_or(is_port)
}

fn is_port(port: &str) -> bool {
    port.len() <= 5 && port.bytes().all(|c| c.is_ascii_digit()) && port.parse::<u16>().is_ok_and(|port| port > 0)
}

/// Returns the ECR-supported registry that `host` belongs to.
pub fn known(host: &str) -> Option<KnownRegistry> {
    KNOWN.into_iter().find(|registry| registry.host.matches(host))
}

/// Returns whether `host` is a well-known registry, which may be used as an upstream without configuration.
///
/// Unlike an operator-added host, such a registry can prove a blob by answering a HEAD request
/// (`docs/protocols.md#fills`).
pub fn is_built_in(host: &str) -> bool {
    known(host).is_some() || ALSO_ALLOWED.contains(&host)
}

impl HostPattern {
    pub fn matches(self, host: &str) -> bool {
        match self {
            Self::Exact(name) => host == name,
            Self::Below(suffix) => {
                host.strip_suffix(suffix).is_some_and(|name| !name.is_empty() && !name.contains('.'))
            }
            Self::Ecr => {
                let Some(rest) = host.strip_suffix(".amazonaws.com") else { return false };
                let mut labels = rest.split('.');
                let account = labels.next().unwrap_or_default();
                let twelve_digits = account.len() == 12 && account.bytes().all(|c| c.is_ascii_digit());
                twelve_digits
                    && labels.next() == Some("dkr")
                    && labels.next() == Some("ecr")
                    && labels.next().is_some_and(|region| !region.is_empty())
                    && labels.next().is_none()
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_hosts_with_an_optional_path() {
        for (url, host, prefix, plain) in [
            ("registry-1.docker.io", DOCKER_HUB, None, false),
            ("docker.io", DOCKER_HUB, None, false),
            ("Index.Docker.IO", DOCKER_HUB, None, false),
            ("public.ecr.aws/docker/library", "public.ecr.aws", Some("docker/library"), false),
            ("https://quay.io/", "quay.io", None, false),
            ("http://127.0.0.1:5001", "127.0.0.1:5001", None, true),
            ("[::1]:5000/x", "[::1]:5000", Some("x"), false),
        ] {
            let read = parse_url(url).unwrap();
            assert_eq!(read.prefix.as_ref().map(Name::as_str), prefix, "{url}");
            assert_eq!((read.host.as_str(), read.plain), (host, plain), "{url}");
        }
        for bad in [
            "",
            "http://",
            "a b",
            "user@host",
            "host:",
            "host:0",
            "host:99999",
            "host/UPPER",
            "host?x",
            "host/a?x=y",
            "ftp://host",
            "-a.b",
            "a..b",
            "[::1",
            "host/../x",
            "host#x",
        ] {
            assert!(parse_url(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn known_hosts_map_to_their_aws_registry_ids() {
        for (host, id) in [
            ("quay.io", Some("quay")),
            ("team.azurecr.io", Some("azure-container-registry")),
            ("a.b.azurecr.io", None),
            ("123456789012.dkr.ecr.eu-west-1.amazonaws.com", Some("ecr")),
            ("1.dkr.ecr.eu-west-1.amazonaws.com", None),
            ("mcr.microsoft.com", None),
            ("evil.quay.io", None),
        ] {
            assert_eq!(known(host).map(|registry| registry.id), id, "{host}");
        }
        assert!(is_built_in("mcr.microsoft.com") && !is_built_in("example.com"));
    }
}
