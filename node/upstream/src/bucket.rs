//! The client for object storage: [`flotilla_runtime::Bucket`] for S3 and its compatibles, Azure and Google.
//!
//! The crate `object_store` speaks the protocols. Its own search for credentials is never used, because that ends at
//! the cloud's metadata address.

mod azure;
mod checksum;
mod client;
mod download;
mod encryption;
mod failure;
mod google;
mod retry;
mod s3;
mod transport;
mod unfinished;
mod upload;
mod url;
mod variables;

use std::{
    fs::File,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use ::url::Url;
use flotilla_base::{ByteLen, causes, text};
use flotilla_runtime::{Bucket, Host, OpenBucket};
use prometheus_client::registry::Registry;

pub(crate) use self::variables::Variables;
use self::{
    client::Client,
    retry::{Retries, SharedHistory},
    transport::Transport,
    url::Provider,
};
pub use self::{
    encryption::ServerSideEncryption, failure::is_bucket_busy, retry::JOB_PATIENCE, s3::BUCKET_KEY_VARIABLES,
    url::BucketUrl,
};
use crate::{AwsConfig, AwsVariables, EnvironmentProxies, UpstreamConfig, Upstreams, net::origin::UrlOrigin};

const SSE_VARIABLES: [&str; 2] = ["FLOTILLA_BUCKET_SSE", "FLOTILLA_BUCKET_SSE_KMS_KEY_ID"];
const CREDENTIALS_FILE_LIMIT: ByteLen = ByteLen::mib(1);

/// How to reach a bucket. The provider's usual environment variables supply what is not set.
#[derive(Clone, Debug, Default)]
pub struct BucketAccess {
    pub endpoint: Option<String>,
    /// Only S3 has regions.
    pub region: Option<String>,
    pub credentials_file: Option<PathBuf>,
    pub sse: ServerSideEncryption,
    /// How long one request waits for a fault to pass. Leave it at zero if a pull may be waiting.
    pub patience: Duration,
}

/// The settings from which each provider's store is built.
struct Settings<'a> {
    upstreams: &'a Upstreams,
    access: &'a BucketAccess,
    variables: &'a Variables,
    transport: Transport,
}

impl BucketAccess {
    /// Checks the values, and that they suit the bucket at `url`.
    ///
    /// # Errors
    /// Returns the key at fault, and what is wrong with it.
    pub fn check(&self, url: Option<&BucketUrl>) -> Result<(), String> {
        self.sse.check(["sse", "sse_kms_key_id"], url)?;
        self.endpoint.as_deref().map(|text| endpoint("endpoint", text)).transpose()?;
        self.region.as_deref().map(|text| s3::region("region", text)).transpose().map(drop)
    }
}

impl Upstreams {
    /// Returns the function that opens buckets with `access` and this process's environment. That function reads the
    /// credentials file of Azure or Google, and so blocks briefly.
    pub fn buckets(&self, access: BucketAccess) -> OpenBucket {
        self.buckets_with(access, Variables::of_process(), None)
    }

    pub(crate) fn buckets_with(
        &self,
        access: BucketAccess,
        variables: Variables,
        advice_if_denied: Option<&'static str>,
    ) -> OpenBucket {
        let (upstreams, (shared, profile)) = (self.clone(), self.unmetered());
        let history = SharedHistory::default();
        Arc::new(move |url| {
            let url: BucketUrl = url.parse()?;
            let (bucket, advice_if_denied) =
                (url.bucket.clone(), advice_if_denied.filter(|_| url.provider == Provider::S3));
            let transport = Transport {
                shared: shared.clone(),
                profile: profile.clone(),
                bucket,
                advice_if_denied,
                identity: None,
                is_for_job: !access.patience.is_zero(),
            };
            let settings = Settings { upstreams: &upstreams, access: &access, variables: &variables, transport };
            let store = match url.provider {
                Provider::S3 => s3::store(&url.bucket, settings)?,
                Provider::Azure => azure::store(&url.bucket, settings)?,
                Provider::Google => google::store(&url.bucket, settings)?,
            };
            let prefix = if url.path().is_empty() { String::new() } else { format!("{}/", url.path()) };
            let retries = Retries::new(access.patience, &history, shared.entropy.clone());
            let client =
                Client { store, prefix, retries, entropy: shared.entropy.clone(), tasks: shared.tasks.clone() };
            Ok(Arc::new(client) as Arc<dyn Bucket>)
        })
    }
}

/// Returns the function with which a command opens buckets. A command has no configuration file, so it reads the
/// variables of a node's keys.
///
/// # Errors
/// Fails if a variable is invalid, or the file of certificate authorities cannot be used.
pub fn command_line_buckets(host: &Host) -> Result<OpenBucket, String> {
    let variables = Variables::of_process();
    let text = |name: &str| variables.get(name).map(str::to_owned);
    let path = |name: &str| variables.get(name).map(PathBuf::from);
    let sse = ServerSideEncryption { method: text(SSE_VARIABLES[0]), kms_key_id: text(SSE_VARIABLES[1]) };
    let access = BucketAccess {
        endpoint: text("FLOTILLA_BUCKET_ENDPOINT"),
        region: text("FLOTILLA_BUCKET_REGION"),
        credentials_file: path("FLOTILLA_BUCKET_CREDENTIALS_FILE"),
        sse: sse.clone(),
        patience: JOB_PATIENCE,
    };
    access.endpoint.as_deref().map(|text| endpoint("FLOTILLA_BUCKET_ENDPOINT", text)).transpose()?;
    access.region.as_deref().map(|text| s3::region("FLOTILLA_BUCKET_REGION", text)).transpose()?;
    let instance_role = variables.get("FLOTILLA_AWS_INSTANCE_ROLE").unwrap_or("false").parse();
    let aws = AwsConfig {
        credentials_file: path("FLOTILLA_AWS_CREDENTIALS_FILE"),
        profile: text("FLOTILLA_AWS_PROFILE"),
        instance_role: instance_role.map_err(|_| "FLOTILLA_AWS_INSTANCE_ROLE: must be true or false")?,
        variables: AwsVariables::from_env(),
        ..AwsConfig::default()
    };
    let ca_file = variables.first(&["FLOTILLA_UPSTREAM_CA_FILE", "AWS_CA_BUNDLE"]).map(|(_, file)| file.into());
    let mut config = UpstreamConfig {
        ca_file,
        aws,
        https_proxy: variables.setting("FLOTILLA_UPSTREAM_HTTPS_PROXY")?.map(Into::into),
        http_proxy: variables.setting("FLOTILLA_UPSTREAM_HTTP_PROXY")?.map(Into::into),
        no_proxy: variables.list("FLOTILLA_UPSTREAM_NO_PROXY")?,
        ..UpstreamConfig::default()
    };
    for warning in EnvironmentProxies::from_env().apply_defaults(&mut config) {
        tracing::warn!("{warning}");
    }
    let upstreams = Upstreams::new(host.clone(), config, &mut Registry::default()).map_err(|error| causes(&error))?;
    let has_own_keys = access.credentials_file.is_some() || variables.get(BUCKET_KEY_VARIABLES[0]).is_some();
    let advice = "if the AWS variables hold Flotilla's keys, put the bucket's in FLOTILLA_BUCKET_ACCESS_KEY_ID and \
                  FLOTILLA_BUCKET_SECRET_ACCESS_KEY";
    let open = upstreams.buckets_with(access, variables, (!has_own_keys).then_some(advice));
    Ok(Arc::new(move |url: &str| sse.check(SSE_VARIABLES, Some(&url.parse()?)).and_then(|()| open(url))))
}

/// Returns an endpoint without a slash at its end. `key` is the setting to name in an error.
fn endpoint(key: &str, text: &str) -> Result<String, String> {
    let url = Url::parse(text.trim()).ok().filter(|url| UrlOrigin::of(url).is_some());
    let url = url.ok_or_else(|| format!("{key}: must be a URL such as https://minio.example:9000"))?;
    if !url.username().is_empty() || url.password().is_some() || url.query().is_some() || url.fragment().is_some() {
        return Err(format!("{key}: must have no user, password or query; the credentials are a separate setting"));
    }
    Ok(url.as_str().trim_end_matches('/').to_owned())
}

fn read_credentials(path: &Path) -> Result<String, String> {
    let bytes = File::open(path).and_then(|file| text::read_bytes(file, CREDENTIALS_FILE_LIMIT));
    let text = bytes.and_then(|bytes| text::decode_secret(&bytes));
    text.map_err(|error| format!("cannot read the bucket's credentials from {}: {error}", path.display()))
}
