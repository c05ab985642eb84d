//! Sets up the client for an external key service.

use flotilla_service::{ExternalKeys, KmsConfig};
use flotilla_upstream::Upstreams;

/// Returns the client that `config` describes, or `None` if it names no service.
///
/// # Errors
/// Returns what is wrong with `kms.endpoint`.
pub(crate) fn connect(config: &KmsConfig, upstreams: &Upstreams) -> Result<Option<ExternalKeys>, &'static str> {
    let KmsConfig { endpoint: Some(endpoint), region: Some(region), credentials_file, .. } = config else {
        return Ok(None);
    };
    let service = upstreams.key_service(endpoint, region, upstreams.aws_identity(credentials_file.as_deref()))?;
    Ok(Some(ExternalKeys::new(service, config)))
}
