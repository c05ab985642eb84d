//! Image references that operators type into `explain`, `cache warm` and `rule check`, and those of pods.
//!
//! The host in a reference is either a name of this cluster (`cache.internal:5000/docker-hub/library/nginx`) or the
//! registry that the image comes from (`docker.io/library/nginx`). In the second case, the cache rule that mirrors that
//! registry determines the repository.

mod resolve;

use flotilla_aws::validate::InvalidParameter;
use flotilla_oci::{Name, Reference, looks_like_host};
use flotilla_registry::{mapping::Namespace, upstream};
use flotilla_service::PodImageName;

use super::{Call, Failure, repository};

/// An image reference without its tag or digest.
pub(super) struct ImageName {
    /// The registry's host in canonical form, if the image belongs to another registry. `None` if `name` is a
    /// repository of this cluster.
    registry: Option<String>,
    pub(super) name: Name,
}

impl ImageName {
    /// Parses the host and name of an image reference.
    ///
    /// # Errors
    /// Fails if the name is invalid (`member` names the input in the error), or if the state cannot be read.
    pub(super) fn parse(call: Call<'_>, member: &'static str, text: &str) -> Result<Self, Failure> {
        let (host, name) = split_host(text);
        let name = repository(member, name)?;
        let other = host.filter(|host| !is_own(call, host));
        let registry = match other.and_then(upstream::parse_host) {
            Some(host) if call.services().pull.is_other_registry(&host, &name)? => Some(host),
            _ => None,
        };
        Ok(Self { registry, name })
    }

    pub(super) fn namespace(&self) -> Namespace<'_> {
        self.registry.as_deref().map_or(Namespace::Own, Namespace::Other)
    }
}

/// Parses the image of a Kubernetes container, in which a name without a host is one of Docker Hub.
pub(super) fn of_pod(call: Call<'_>, image: &str) -> Option<PodImageName> {
    let (host, name) = split_host(image);
    let host = match host.unwrap_or(upstream::DOCKER_HUB) {
        host if is_own(call, host) => None,
        host => upstream::parse_host(host),
    };
    Some(PodImageName { host, name: name.parse().ok()?, reference: reference(image).ok()? })
}

fn is_own(call: Call<'_>, host: &str) -> bool {
    call.context.public_url.authority.eq_ignore_ascii_case(host) || call.context.ecr_hosts.contains(host)
}

/// Splits a reference into its host, if it has one, and its name without tag and digest.
fn split_host(reference: &str) -> (Option<&str>, &str) {
    let reference = reference.split('@').next().unwrap_or_default();
    let name = match reference.rsplit_once(':') {
        Some((name, tag)) if !tag.contains('/') => name,
        _ => reference,
    };
    match name.split_once('/') {
        Some((host, rest)) if looks_like_host(host) => (Some(host), rest),
        _ => (None, name),
    }
}

/// Returns the digest or tag of an image reference, or `latest` if it has neither.
pub(super) fn reference(image: &str) -> Result<Reference, InvalidParameter> {
    let last = image.rsplit('/').next().unwrap_or_default();
    let text = match (last.split_once('@'), last.split_once(':')) {
        (Some((_, digest)), _) => digest,
        (None, Some((_, tag))) => tag,
        (None, None) => "latest",
    };
    text.parse().map_err(|_| InvalidParameter::new("image", "has an invalid tag or digest"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn references_split_into_host_and_name() {
        for (reference, host, name) in [
            ("docker-hub/library/nginx", None, "docker-hub/library/nginx"),
            ("127.0.0.1:5000/docker-hub/library/nginx:latest", Some("127.0.0.1:5000"), "docker-hub/library/nginx"),
            ("registry.example/a/b@sha256:00", Some("registry.example"), "a/b"),
            ("localhost/a/b:1@sha256:00", Some("localhost"), "a/b"),
            ("a:1", None, "a"),
            ("[::1]:5000/a/b", Some("[::1]:5000"), "a/b"),
            ("", None, ""),
        ] {
            assert_eq!(split_host(reference), (host, name), "{reference}");
        }
    }

    #[test]
    fn a_reference_prefers_digest_to_tag_and_defaults_to_latest() {
        let digest = format!("sha256:{}", "0".repeat(64));
        for (image, wanted) in [
            ("a/b:1", "1".to_owned()),
            ("host:5000/a/b", "latest".to_owned()),
            ("host:5000/a/b:v1", "v1".to_owned()),
            (&*format!("a/b@{digest}"), digest.clone()),
            (&*format!("a/b:v1@{digest}"), digest),
        ] {
            assert_eq!(reference(image).map(|found| found.to_string()).ok(), Some(wanted), "{image}");
        }
        assert!(reference("a/b:").is_err() && reference("a/b@sha256:1").is_err());
    }
}
