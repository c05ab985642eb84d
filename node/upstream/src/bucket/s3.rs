//! Builds the store for S3 and the servers that speak its protocol.

use std::{fmt, sync::Arc};

use async_trait::async_trait;
use flotilla_base::{Secret, causes};
use object_store::{
    CredentialProvider,
    aws::{AmazonS3Builder, AwsCredential},
};

use super::{
    Settings,
    checksum::ChecksumOnDemand,
    client::Store,
    endpoint,
    failure::{Failure, Kind},
    retry::no_retries,
    transport::Transport,
};
use crate::{
    AwsError, AwsIdentity, AwsKeys,
    aws::{endpoints::Variant, source::standard_profiles},
};

/// The variables that hold a bucket's own key id, secret key and session token. They are no keys of the configuration
/// file, which holds no secrets.
pub const BUCKET_KEY_VARIABLES: [&str; 3] =
    ["FLOTILLA_BUCKET_ACCESS_KEY_ID", "FLOTILLA_BUCKET_SECRET_ACCESS_KEY", "FLOTILLA_BUCKET_SESSION_TOKEN"];

pub(super) fn store(bucket: &str, settings: Settings<'_>) -> Result<Arc<dyn Store>, String> {
    let Settings { upstreams, access, variables, .. } = settings;
    let identity = identity(&settings)?;
    // The chain of credentials reports files that cannot be read.
    let aws = upstreams.aws_config();
    let has_own_keys = access.credentials_file.is_some() || variables.get(BUCKET_KEY_VARIABLES[0]).is_some();
    let profiles = if has_own_keys { None } else { standard_profiles(&aws.variables).ok() };
    let profile = profiles.as_ref().and_then(|profiles| profiles.get(aws.profile_name()));
    let of_profile = |key| Some((key, profile?.get(key)?));

    let given = access.region.as_deref().map(|text| ("region", text));
    let given = given.or(variables.first(&["AWS_REGION", "AWS_DEFAULT_REGION"])).or(of_profile("region"));
    let region = given.map_or(Ok("us-east-1"), |(key, text)| region(key, text))?;
    let given = access.endpoint.as_deref().map(|text| ("endpoint", text));
    let given = given.or(variables.first(&["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"])).or(of_profile("endpoint_url"));
    let (endpoint, names_bucket) = match given {
        Some((key, text)) => (endpoint(key, text)?, false),
        None => amazon_endpoint(bucket, &Variant::read(aws)?.s3_host(region)?),
    };
    let keys = Arc::new(Keys(identity.clone()));
    let connector = ChecksumOnDemand {
        transport: Transport { identity: Some(identity), ..settings.transport },
        keys: keys.clone(),
        region: region.to_owned(),
        blocking: upstreams.blocking(),
        is_demanded: Arc::default(),
    };
    let builder = AmazonS3Builder::new()
        .with_bucket_name(bucket)
        .with_region(region)
        .with_virtual_hosted_style_request(names_bucket)
        // TLS protects the body, and hashing it would hold up the runtime's thread.
        .with_unsigned_payload(endpoint.starts_with("https://"))
        .with_endpoint(endpoint)
        // A plain DELETE is what every compatible server has.
        .with_disable_bulk_delete(true)
        .with_credentials(keys)
        .with_retry(no_retries())
        .with_http_connector(connector);
    Ok(Arc::new(access.sse.apply(builder).build().map_err(|error| Failure::of(&error).text)?))
}

/// Checks a region. `key` is the setting to name in an error.
pub(super) fn region<'a>(key: &str, text: &'a str) -> Result<&'a str, String> {
    let is_name = !text.is_empty() && text.bytes().all(|c| c.is_ascii_alphanumeric() || b"-_".contains(&c));
    if is_name { Ok(text) } else { Err(format!("{key}: must be a name such as eu-west-1")) }
}

/// Returns Amazon's endpoint, and whether its host has the bucket's name. No certificate covers a name with dots.
fn amazon_endpoint(bucket: &str, host: &str) -> (String, bool) {
    match bucket.contains(['.', '_']) {
        true => (format!("https://{host}"), false),
        false => (format!("https://{bucket}.{host}"), true),
    }
}

fn identity(Settings { upstreams, access, variables, .. }: &Settings<'_>) -> Result<AwsIdentity, String> {
    let secret = |text: &str| Secret::from(text.to_owned());
    match (&access.credentials_file, BUCKET_KEY_VARIABLES.map(|name| variables.get(name))) {
        (Some(_), _) | (None, [None, None, None]) => Ok(upstreams.aws_identity(access.credentials_file.as_deref())),
        (None, [Some(id), Some(key), token]) => Ok(AwsIdentity::fixed(AwsKeys {
            access_key_id: id.to_owned(),
            secret_access_key: secret(key),
            session_token: token.map(secret),
        })),
        (None, _) => Err(format!("set both {} and {}, or neither", BUCKET_KEY_VARIABLES[0], BUCKET_KEY_VARIABLES[1])),
    }
}

struct Keys(AwsIdentity);

impl fmt::Debug for Keys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Keys")
    }
}

#[async_trait]
impl CredentialProvider for Keys {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<AwsCredential>> {
        let failed =
            |kind, text| object_store::Error::Generic { store: "S3", source: Box::new(Failure { kind, text }) };
        let keys = self.0.keys().await.map_err(|error| {
            let kind = match error {
                AwsError::Busy(_) => Kind::Busy,
                AwsError::Unavailable(_) => Kind::Unreachable,
                // The token with which the node signs in at STS expires too.
                AwsError::Rejected(_) => Kind::Expired,
                AwsError::Unusable(_) => Kind::BadKeys,
            };
            failed(kind, causes(&error))
        })?;
        let text = |bytes: &[u8]| {
            let text = str::from_utf8(bytes).ok().filter(|text| !text.contains(char::is_control));
            let invalid = || failed(Kind::Denied, "the keys contain a character that cannot be sent".to_owned());
            text.map(str::to_owned).ok_or_else(invalid)
        };
        Ok(Arc::new(AwsCredential {
            key_id: text(keys.access_key_id.as_bytes())?,
            secret_key: text(keys.secret_access_key.expose())?,
            token: keys.session_token.as_ref().map(|token| text(token.expose())).transpose()?,
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bucket_is_named_in_the_host_unless_its_name_has_a_dot() {
        assert_eq!(amazon_endpoint("images", "s3.test"), ("https://images.s3.test".into(), true));
        assert_eq!(amazon_endpoint("my.images", "s3.test"), ("https://s3.test".into(), false));
    }
}
