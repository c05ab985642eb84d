//! The server-side encryption that writes to S3 ask for.
//!
//! It is a setting and is not guessed after a refusal: the header overrides the bucket's default, so a guess could
//! store objects under another key than the operator has chosen.

use object_store::aws::AmazonS3Builder;

use super::{BucketUrl, url::Provider};

/// The keys `sse` and `sse_kms_key_id`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServerSideEncryption {
    pub method: Option<String>,
    pub kms_key_id: Option<String>,
}

impl ServerSideEncryption {
    /// Checks that the values fit each other, and the bucket if it is known. `keys` are their names, for the error.
    pub(super) fn check(&self, keys: [&str; 2], url: Option<&BucketUrl>) -> Result<(), String> {
        let [method_key, id_key] = keys;
        let is_id = |id: &str| !id.is_empty() && id.bytes().all(|c| c.is_ascii_graphic());
        match (self.header(), self.kms_key_id.as_deref()) {
            (Some(method), _) if !["AES256", "aws:kms", "aws:kms:dsse"].contains(&method) => {
                Err(format!("{method_key}: must be AES256, aws:kms, aws:kms:dsse or default"))
            }
            (Some(_), _) if url.is_some_and(|url| url.provider != Provider::S3) => {
                Err(format!("{method_key}: applies only to s3:// buckets; set it to 'default'"))
            }
            (None | Some("AES256"), Some(_)) => Err(format!("{id_key}: set {method_key} to aws:kms or aws:kms:dsse")),
            (_, Some(id)) if !is_id(id) => Err(format!("{id_key}: must be a key's ARN, id or alias")),
            _ => Ok(()),
        }
    }

    pub(super) fn apply(&self, mut builder: AmazonS3Builder) -> AmazonS3Builder {
        for (key, value) in [("server_side_encryption", self.header()), ("sse_kms_key_id", self.kms_key_id.as_deref())]
        {
            if let Some(value) = value {
                builder = builder.with_config(key.parse().expect("object_store has this key"), value);
            }
        }
        builder
    }

    fn header(&self) -> Option<&str> {
        self.method.as_deref().filter(|method| *method != "default")
    }
}
