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
    /// A private registry of Amazon ECR: see [`EcrHost`].
    Ecr,
}

/// The forms of ECR's hosts: the service label, the domain, and the same two parts of the API's host.
const ECR_FORMS: [[&str; 4]; 7] = [
    ["dkr.ecr", "amazonaws.com", "api.ecr", "amazonaws.com"],
    ["dkr.ecr-fips", "amazonaws.com", "api.ecr-fips", "amazonaws.com"],
    ["dkr-ecr", "on.aws", "ecr", "api.aws"],
    ["dkr-ecr-fips", "on.aws", "ecr-fips", "api.aws"],
    ["dkr.ecr", "amazonaws.com.cn", "api.ecr", "amazonaws.com.cn"],
    ["dkr-ecr", "on.amazonwebservices.com.cn", "ecr", "api.amazonwebservices.com.cn"],
    ["dkr.ecr", "amazonaws.eu", "api.ecr", "amazonaws.eu"],
];

/// The host of a private ECR registry, such as `<account>.dkr.ecr.<region>.amazonaws.com`, or its dual-stack, FIPS,
/// China or European Sovereign Cloud form.
///
/// Applying a command depends on which hosts parse, so a further form needs a new level.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EcrHost<'a> {
    pub region: &'a str,
    /// The host of the API that issues the registry's passwords.
    pub api_host: String,
}

impl<'a> EcrHost<'a> {
    pub fn parse(host: &'a str) -> Option<Self> {
        let (_, rest) = host.split_once('.').filter(|(account, _)| is_account(account))?;
        ECR_FORMS.into_iter().find_map(|[service, domain, api_service, api_domain]| {
            let region = rest.strip_prefix(service)?.strip_suffix(domain)?.strip_prefix('.')?.strip_suffix('.')?;
            is_region(region).then(|| Self { region, api_host: format!("{api_service}.{region}.{api_domain}") })
        })
    }
}

fn is_account(text: &str) -> bool {
    text.len() == 12 && text.bytes().all(|c| c.is_ascii_digit())
}

/// Returns whether `text` looks like `eu-west-1`. A label such as `s3` or `s3-eu-west-1` does not, and must not:
/// anybody can create names below those.
fn is_region(text: &str) -> bool {
    let consists_of = |part: &str, fits: fn(&u8) -> bool| !part.is_empty() && part.as_bytes().iter().all(fits);
    text.rsplit_once('-').is_some_and(|(name, number)| {
        let is_name = name.contains('-') && name.split('-').all(|word| consists_of(word, u8::is_ascii_lowercase));
        is_name && consists_of(number, u8::is_ascii_digit)
    })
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
    // Registries' manuals often give the URL of the API's root.
    let is_api_root = path == "v2" && rest != url;
    let prefix = if path.is_empty() || is_api_root { None } else { Some(path.parse().map_err(|_| invalid())?) };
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
pub fn is_allowed_by_default(host: &str) -> bool {
    known(host).is_some() || ALSO_ALLOWED.contains(&host)
}

/// Returns whether `host`, unlike an operator-added one, can prove a blob by answering a HEAD request
/// (`docs/protocols.md#fills`).
///
/// Applying a command depends on the answer, so all releases must agree on it. That leaves out ECR's other forms.
pub fn is_built_in(host: &str) -> bool {
    is_allowed_by_default(host) && (is_classic_ecr(host) || !HostPattern::Ecr.matches(host))
}

fn is_classic_ecr(host: &str) -> bool {
    match host.split('.').collect::<Vec<_>>()[..] {
        [account, "dkr", "ecr", region, "amazonaws", "com"] => is_account(account) && !region.is_empty(),
        _ => false,
    }
}

impl HostPattern {
    pub fn matches(self, host: &str) -> bool {
        match self {
            Self::Exact(name) => host == name,
            Self::Below(suffix) => {
                host.strip_suffix(suffix).is_some_and(|name| !name.is_empty() && !name.contains('.'))
            }
            Self::Ecr => is_classic_ecr(host) || EcrHost::parse(host).is_some(),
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
            ("https://quay.io/v2/", "quay.io", None, false),
            ("quay.io/v2", "quay.io", Some("v2"), false),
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
            ("123456789012.dkr-ecr.eu-west-1.on.aws", Some("ecr")),
            ("1.dkr.ecr.eu-west-1.amazonaws.com", None),
            ("mcr.microsoft.com", None),
            ("evil.quay.io", None),
        ] {
            assert_eq!(known(host).map(|registry| registry.id), id, "{host}");
        }
        assert!(is_built_in("mcr.microsoft.com") && !is_built_in("example.com"));
    }

    #[test]
    fn every_form_of_an_ecr_host_names_its_region_and_its_api() {
        for (form, region, api_host) in [
            ("dkr.ecr.eu-west-1.amazonaws.com", "eu-west-1", "api.ecr.eu-west-1.amazonaws.com"),
            ("dkr.ecr-fips.us-gov-west-1.amazonaws.com", "us-gov-west-1", "api.ecr-fips.us-gov-west-1.amazonaws.com"),
            ("dkr-ecr.eu-west-1.on.aws", "eu-west-1", "ecr.eu-west-1.api.aws"),
            ("dkr-ecr-fips.us-east-1.on.aws", "us-east-1", "ecr-fips.us-east-1.api.aws"),
            ("dkr.ecr.cn-north-1.amazonaws.com.cn", "cn-north-1", "api.ecr.cn-north-1.amazonaws.com.cn"),
            (
                "dkr-ecr.cn-north-1.on.amazonwebservices.com.cn",
                "cn-north-1",
                "ecr.cn-north-1.api.amazonwebservices.com.cn",
            ),
            ("dkr.ecr.eusc-de-east-1.amazonaws.eu", "eusc-de-east-1", "api.ecr.eusc-de-east-1.amazonaws.eu"),
        ] {
            let host = format!("123456789012.{form}");
            assert_eq!(EcrHost::parse(&host), Some(EcrHost { region, api_host: api_host.to_owned() }));
            assert!(is_allowed_by_default(&host), "{host}");
            assert_eq!(is_built_in(&host), form == "dkr.ecr.eu-west-1.amazonaws.com", "releases must agree on {host}");
        }
        for form in [
            "dkr.ecr.s3.amazonaws.com",
            "dkr.ecr.s3-eu-west-1.amazonaws.com",
            "dkr-ecr.lambda-url.eu-west-1.on.aws",
            "dkr-ecr.eu-west-1.on.aws.example",
            "dkr-ecr.eu-west-1.on.aws:8443",
            "dkr-ecr.eu-west-1.xon.aws",
            "dkr.ecr.amazonaws.com",
        ] {
            assert_eq!(EcrHost::parse(&format!("123456789012.{form}")), None, "{form}");
        }
    }
}
