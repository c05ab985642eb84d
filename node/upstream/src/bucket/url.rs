//! The URL of a folder in a bucket.

use std::{fmt, str::FromStr};

/// Maximum length of a URL's path. S3 limits names to 1024 bytes, and the names below the path need up to 300.
const MAX_PATH_BYTES: usize = 700;

/// `s3://BUCKET/PATH`, `az://CONTAINER/PATH` or `gs://BUCKET/PATH`. As in the AWS CLI, the path is not percent-encoded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BucketUrl {
    pub(super) provider: Provider,
    pub(super) bucket: String,
    path: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Provider {
    S3,
    Azure,
    Google,
}

impl Provider {
    fn scheme(self) -> &'static str {
        match self {
            Self::S3 => "s3",
            Self::Azure => "az",
            Self::Google => "gs",
        }
    }
}

impl BucketUrl {
    /// Returns whether `text` is meant as a URL and not as a folder. It may still be invalid, or have another scheme.
    pub fn is_url(text: &str) -> bool {
        let is_scheme = |scheme: &str| !scheme.is_empty() && scheme.bytes().all(|c| c.is_ascii_alphanumeric());
        text.trim().split_once("://").is_some_and(|(scheme, _)| is_scheme(scheme))
    }

    /// Returns whether both URLs have the same scheme and bucket. Their paths may differ.
    pub fn is_same_bucket(&self, other: &Self) -> bool {
        self.provider == other.provider && self.bucket == other.bucket
    }

    /// Returns the path, without a slash at either end. It is empty for the whole bucket.
    pub fn path(&self) -> &str {
        &self.path
    }

    /// Returns the URL of `path` in the same bucket.
    #[must_use]
    pub fn with_path(&self, path: &str) -> Self {
        Self { path: path.trim_matches('/').to_owned(), ..self.clone() }
    }
}

impl FromStr for BucketUrl {
    type Err = String;

    /// Parses a URL. No error quotes the text, in which a mistaken user may have put a key.
    fn from_str(text: &str) -> Result<Self, String> {
        let (scheme, rest) = text.trim().split_once("://").unwrap_or_default();
        let mut providers = [Provider::S3, Provider::Azure, Provider::Google].into_iter();
        let Some(provider) = providers.find(|provider| provider.scheme().eq_ignore_ascii_case(scheme)) else {
            return Err("a bucket's URL must be s3://BUCKET/PATH, az://CONTAINER/PATH or gs://BUCKET/PATH; the \
                        server's address is a separate setting, the endpoint"
                .to_owned());
        };
        let (bucket, path) = rest.split_once('/').unwrap_or((rest, ""));
        let is_name = (3..=222).contains(&bucket.len())
            && bucket.starts_with(|c: char| c.is_ascii_alphanumeric())
            && bucket.bytes().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || b".-_".contains(&c));
        if !is_name {
            return Err(format!(
                "{}:// must be followed by the bucket's name, of 3 or more lower-case letters, digits, dots or \
                 hyphens; the server's address and the keys are separate settings",
                provider.scheme()
            ));
        }
        let path = path.trim_end_matches('/');
        if path.contains(|c: char| c.is_control() || "?#".contains(c)) {
            return Err("the path in a bucket's URL must not contain '?', '#' or control characters".to_owned());
        }
        if !path.is_empty() && path.split('/').any(|folder| matches!(folder, "" | "." | "..")) {
            return Err("the path in a bucket's URL must not contain '//', or a folder '.' or '..'".to_owned());
        }
        if path.len() > MAX_PATH_BYTES {
            return Err(format!("the path in a bucket's URL must have at most {MAX_PATH_BYTES} bytes"));
        }
        Ok(Self { provider, bucket: bucket.to_owned(), path: path.to_owned() })
    }
}

impl fmt::Display for BucketUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}://{}", self.provider.scheme(), self.bucket)?;
        if self.path.is_empty() { Ok(()) } else { write!(f, "/{}", self.path) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_printed_in_one_form() {
        for (text, normal) in [
            ("s3://images", "s3://images"),
            (" S3://images/ \r\n", "s3://images"),
            ("az://images/a/b//", "az://images/a/b"),
            ("gs://my.images/Zoë's 100%", "gs://my.images/Zoë's 100%"),
        ] {
            assert_eq!(text.parse::<BucketUrl>().unwrap().to_string(), normal);
        }
        let url: BucketUrl = "s3://images/a".parse().unwrap();
        assert_eq!(url.with_path("/b/c/").to_string(), "s3://images/b/c");
        assert!(url.is_same_bucket(&url.with_path("")) && !url.is_same_bucket(&"gs://images/a".parse().unwrap()));
        assert!(BucketUrl::is_url("https://host/bucket") && !BucketUrl::is_url("./s3://folder"));
    }

    #[test]
    fn a_wrong_url_is_explained_without_being_quoted() {
        for (text, reason) in [
            ("images/hunter2", "must be s3://"),
            ("https://minio:9000/hunter2", "the endpoint"),
            ("s3://", "the bucket's name"),
            ("s3://key:hunter2@images", "the bucket's name"),
            ("s3://minio:9000/images", "the bucket's name"),
            ("az://images/a?sig=hunter2", "'?'"),
            ("s3://images/a/../b", "'..'"),
            ("s3://images//a", "'//'"),
            (&format!("s3://images/{}", "a".repeat(701)), "at most 700"),
        ] {
            let error = text.parse::<BucketUrl>().unwrap_err();
            assert!(error.contains(reason) && !error.contains("hunter2"), "{text}: {error}");
        }
    }
}
