//! Parses image references with docker's rules.

use flotilla_aws::validate::is_repository_name;

/// The host name that cache rules use for Docker Hub.
pub(super) const DOCKER_HUB: &str = "registry-1.docker.io";
const DOCKER_HUB_NAMES: [&str; 3] = ["docker.io", "index.docker.io", DOCKER_HUB];

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Reference {
    pub(super) host: String,
    /// The repository name, including the `library/` that docker adds for official images.
    pub(super) name: String,
    /// The `:tag` and `@digest` suffixes, as written.
    pub(super) version: String,
}

impl Reference {
    /// Parses a reference. Returns `None` if it is invalid or its name contains a variable. A variable in the tag is
    /// allowed.
    pub(super) fn parse(text: &str) -> Option<Self> {
        // A variable may expand to anything, so the name must end before the first `$`.
        let fixed = text.split('$').next().unwrap_or_default();
        let last = fixed.rfind('/').map_or(0, |slash| slash + 1);
        let end = fixed[last..].find([':', '@']).map(|at| last + at);
        let end = match end {
            Some(end) => end,
            None if fixed.len() == text.len() => text.len(),
            None => return None,
        };
        let (name, version) = text.split_at(end);
        // A `/` after the variable means that the colon started a port, as in `host:${PORT}/name`, and not a tag.
        if !is_version(version) || version.rsplit('}').next().is_some_and(|rest| rest.contains('/')) {
            return None;
        }
        let (host, name) = match name.split_once('/') {
            Some((host, rest)) if is_host(host) => (host, rest),
            _ => ("docker.io", name),
        };
        let is_hub = DOCKER_HUB_NAMES.contains(&host);
        let name = if is_hub && !name.contains('/') { format!("library/{name}") } else { name.to_owned() };
        let host = if is_hub { DOCKER_HUB } else { host };
        is_repository_name(&name).then(|| Self { host: host.to_owned(), name, version: version.to_owned() })
    }

    /// Formats the reference in docker's short form, which omits Docker Hub's host and `library/`.
    pub(super) fn familiar(&self) -> String {
        let Self { host, name, version } = self;
        if host != DOCKER_HUB {
            return format!("{host}/{name}{version}");
        }
        let short = name.strip_prefix("library/").filter(|rest| !rest.contains('/')).unwrap_or(name);
        match short.split_once('/') {
            // Keep `docker.io/`, or docker would read the first component as a host.
            Some((first, _)) if is_host(first) => format!("docker.io/{name}{version}"),
            _ => format!("{short}{version}"),
        }
    }
}

/// Returns whether docker treats the first component of a reference as a host rather than as part of the repository
/// name.
pub(crate) fn is_host(text: &str) -> bool {
    let is_of_host = |c: char| c.is_ascii_alphanumeric() || ".-:[]".contains(c);
    let is_named = text.starts_with(|c: char| c.is_ascii_alphanumeric() || c == '[');
    is_named && flotilla_oci::looks_like_host(text) && text.chars().all(is_of_host)
}

/// Returns whether `text` is empty, a `:tag`, an `@digest`, or a tag followed by a digest.
fn is_version(text: &str) -> bool {
    let is_tag = |tag: &str| {
        !tag.is_empty() && (tag.contains('$') || tag.chars().all(|c| c.is_ascii_alphanumeric() || "_.-".contains(c)))
    };
    let (tag, digest) = text.split_once('@').map_or((text, None), |(tag, digest)| (tag, Some(digest)));
    let is_digest = |digest: &str| digest.contains('$') || digest.split_once(':').is_some_and(|(_, hex)| is_tag(hex));
    (tag.is_empty() || tag.strip_prefix(':').is_some_and(is_tag)) && digest.is_none_or(is_digest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn references_are_read_as_docker_reads_them() {
        for (text, host, name, version, familiar) in [
            ("nginx", DOCKER_HUB, "library/nginx", "", "nginx"),
            ("nginx:1.27", DOCKER_HUB, "library/nginx", ":1.27", "nginx:1.27"),
            ("docker.io/nginx", DOCKER_HUB, "library/nginx", "", "nginx"),
            ("index.docker.io/library/nginx@sha256:ab", DOCKER_HUB, "library/nginx", "@sha256:ab", "nginx@sha256:ab"),
            ("bitnami/redis:7@sha256:ab", DOCKER_HUB, "bitnami/redis", ":7@sha256:ab", "bitnami/redis:7@sha256:ab"),
            ("quay.io/a/b/c:1", "quay.io", "a/b/c", ":1", "quay.io/a/b/c:1"),
            ("localhost/ab", "localhost", "ab", "", "localhost/ab"),
            ("127.0.0.1:5000/a/b", "127.0.0.1:5000", "a/b", "", "127.0.0.1:5000/a/b"),
            ("nginx:${TAG:-1/2}", DOCKER_HUB, "library/nginx", ":${TAG:-1/2}", "nginx:${TAG:-1/2}"),
            ("nginx:v$TAG", DOCKER_HUB, "library/nginx", ":v$TAG", "nginx:v$TAG"),
        ] {
            let reference = Reference::parse(text).unwrap_or_else(|| panic!("{text}"));
            assert_eq!((&*reference.host, &*reference.name, &*reference.version), (host, name, version), "{text}");
            assert_eq!(reference.familiar(), familiar);
            assert_eq!(Reference::parse(&reference.familiar()).unwrap(), reference);
        }
        for text in [
            "",
            "a b",
            "http://quay.io/a",
            "Nginx",
            "{{ .Values.image }}",
            "${REGISTRY}/nginx",
            "ng$X",
            "${IMAGE:-nginx:1}",
            "nginx:",
            "nginx@x",
            "nginx:a b",
            "/nginx",
            "./nginx.png",
            "nginx/",
            "quay.io/",
            "-",
        ] {
            assert_eq!(Reference::parse(text), None, "{text}");
        }
    }
}
