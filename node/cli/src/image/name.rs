use std::fmt;

use flotilla_oci::Digest;

use crate::error::CliError;

/// A repository name with an optional tag and an optional digest.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ImageName {
    pub(crate) repository: String,
    pub(crate) tag: Option<String>,
    pub(crate) digest: Option<Digest>,
}

impl ImageName {
    /// Parses an image name in the form that `docker pull` accepts. `authority` is the node's own host and port. If the
    /// name begins with it, that part is removed.
    pub(crate) fn parse(text: &str, authority: &str) -> Result<Self, CliError> {
        let name = text.strip_prefix(authority).and_then(|rest| rest.strip_prefix('/')).unwrap_or(text);
        Self::read(name).ok_or_else(|| CliError::Usage(format!("'{text}' is not an image: REPOSITORY[:TAG|@DIGEST]")))
    }

    /// Parses a name without a host. Returns `None` if it is invalid.
    pub(crate) fn read(name: &str) -> Option<Self> {
        let (name, digest) = match name.split_once('@') {
            Some((name, digest)) => (name, Some(digest.parse().ok()?)),
            None => (name, None),
        };
        let (repository, tag) = match name.rsplit_once(':') {
            Some((repository, tag)) if !tag.contains('/') => (repository, Some(tag)),
            _ => (name, None),
        };
        // Validate the repository and tag, because they become part of request paths.
        let is_tag = |tag: &str| {
            let is_letter = |c: u8| c.is_ascii_alphanumeric() || b"_.-".contains(&c);
            (1..=128).contains(&tag.len()) && tag.bytes().all(is_letter)
        };
        let is_name = flotilla_aws::validate::is_repository_name(repository) && tag.is_none_or(is_tag);
        is_name.then(|| Self { repository: repository.to_owned(), tag: tag.map(str::to_owned), digest })
    }

    /// Returns the reference for a manifest request: the digest, or else the tag, or else `latest`.
    pub(super) fn reference(&self) -> String {
        let tag = self.tag.as_deref().unwrap_or("latest");
        self.digest.map_or_else(|| tag.to_owned(), |digest| digest.to_string())
    }

    /// Formats the name for an archive: `repository:tag`, or `repository@digest` if there is only a digest.
    pub(super) fn full(&self) -> String {
        match (&self.tag, &self.digest) {
            (None, Some(digest)) => format!("{}@{digest}", self.repository),
            (tag, _) => format!("{}:{}", self.repository, tag.as_deref().unwrap_or("latest")),
        }
    }
}

impl fmt::Display for ImageName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.repository)?;
        self.tag.iter().try_for_each(|tag| write!(f, ":{tag}"))?;
        self.digest.iter().try_for_each(|digest| write!(f, "@{digest}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn image_names_are_parsed_like_pull_references() {
        let digest = format!("sha256:{}", "ab".repeat(32));
        let by_digest = format!("hub/a@{digest}");
        for (text, repository, reference, full) in [
            ("hub/a", "hub/a", "latest", "hub/a:latest"),
            ("h:5000/hub/a:v1", "hub/a", "v1", "hub/a:v1"),
            (&by_digest, "hub/a", &digest, &by_digest),
            (&format!("hub/a:v1@{digest}"), "hub/a", &digest, "hub/a:v1"),
        ] {
            let image = ImageName::parse(text, "h:5000").unwrap();
            assert_eq!((&*image.repository, &*image.reference(), &*image.full()), (repository, reference, full));
        }
        for bad in ["", "hub/a:", "hub/a@sha256:0", "Hub/a", "hub/../a", "hub/a:v1?x", "other:5000/hub/a"] {
            assert_eq!(ImageName::parse(bad, "h:5000").unwrap_err().code(), 2, "{bad}");
        }
    }
}
