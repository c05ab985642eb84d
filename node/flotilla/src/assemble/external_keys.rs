//! Sets up the client for an external key service.

use std::{path::Path, sync::Arc};

use flotilla_base::causes;
use flotilla_runtime::Host;
use flotilla_service::{ExternalKeys, KmsConfig};
use flotilla_upstream::{AwsKeys, Upstreams};

/// Returns the client that `config` describes, or `None` if it names no service.
///
/// # Errors
/// Returns what is wrong with `kms.endpoint`.
pub(crate) fn connect(
    host: &Host,
    config: &KmsConfig,
    upstreams: &Upstreams,
) -> Result<Option<ExternalKeys>, &'static str> {
    let KmsConfig { endpoint: Some(endpoint), region: Some(region), credentials_file: Some(file), .. } = config.clone()
    else {
        return Ok(None);
    };
    let service = upstreams.key_service(&endpoint, &region)?;
    Ok(Some(ExternalKeys::new(host.clone(), service, Arc::new(move || credentials(&file)), config)))
}

/// Reads the access key that signs calls to the service.
pub(crate) fn credentials(file: &Path) -> Result<AwsKeys, String> {
    let found = flotilla_cli::read_credentials(file, "default").map_err(|error| causes(&error))?;
    found.ok_or_else(|| format!("{} has no profile [default]", file.display()))
}
