//! Builds the store for Google Cloud Storage.

use std::{path::PathBuf, sync::Arc};

use object_store::gcp::GoogleCloudStorageBuilder;

use super::{Settings, client::Store, endpoint, failure::Failure, read_credentials, retry::no_retries};

/// Where `gcloud auth application-default login` puts its file, below the home folder.
const GCLOUD_FILE: &str = ".config/gcloud/application_default_credentials.json";

pub(super) fn store(bucket: &str, settings: Settings<'_>) -> Result<Arc<dyn Store>, String> {
    let Settings { upstreams, access, variables, transport } = settings;
    let mut builder = GoogleCloudStorageBuilder::new()
        .with_bucket_name(bucket)
        .with_disable_bulk_delete(true)
        .with_retry(no_retries())
        .with_http_connector(transport);
    if let Some(text) = &access.endpoint {
        builder = builder.with_base_url(&endpoint("endpoint", text)?);
    }
    let named = access.credentials_file.clone().or(variables.get("GOOGLE_APPLICATION_CREDENTIALS").map(PathBuf::from));
    let of_gcloud = || Some(PathBuf::from(variables.get("HOME")?).join(GCLOUD_FILE)).filter(|file| file.exists());
    let Some(file) = named.or_else(of_gcloud) else {
        if !upstreams.aws_config().instance_role {
            return Err(
                "there are no credentials for Google: name a service account's JSON key in credentials_file or \
                        GOOGLE_APPLICATION_CREDENTIALS. For the machine's own account or GKE's workload identity, set \
                        aws.instance_role = true"
                    .to_owned(),
            );
        }
        return Ok(Arc::new(builder.build().map_err(|error| Failure::of(&error).text)?));
    };
    let text = read_credentials(&file)?;
    // The parser's message could quote the key.
    let unusable = || format!("{} is not the JSON key of a Google service account or user", file.display());
    let json: serde_json::Value = serde_json::from_str(&text).map_err(|_| unusable())?;
    let builder = match json["type"].as_str() {
        Some("authorized_user") => builder.with_application_credentials(file.to_string_lossy()),
        _ => builder.with_service_account_key(text),
    };
    Ok(Arc::new(builder.build().map_err(|_| unusable())?))
}
