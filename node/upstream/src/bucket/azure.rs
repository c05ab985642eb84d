//! Builds the store for Azure Blob Storage.

use std::{path::Path, sync::Arc};

use object_store::azure::{AzureConfigKey as Key, MicrosoftAzureBuilder};

use super::{Settings, Variables, client::Store, endpoint, failure::Failure, read_credentials, retry::no_retries};

const CONNECTION_STRING: &str = "AZURE_STORAGE_CONNECTION_STRING";

/// The names of each setting: in a connection string, and as the variables of Azure's tools and of `object_store`.
const ACCOUNT: &[&str] = &["AccountName", "AZURE_STORAGE_ACCOUNT", "AZURE_STORAGE_ACCOUNT_NAME"];
const ENDPOINT: &[&str] = &["BlobEndpoint", "AZURE_STORAGE_SERVICE_ENDPOINT", "AZURE_STORAGE_ENDPOINT"];
const CREDENTIALS: [(Key, &[&str]); 7] = [
    (Key::AccessKey, &["AccountKey", "AZURE_STORAGE_KEY", "AZURE_STORAGE_ACCOUNT_KEY"]),
    (Key::SasKey, &["SharedAccessSignature", "AZURE_STORAGE_SAS_TOKEN"]),
    (Key::ClientId, &["AZURE_CLIENT_ID"]),
    (Key::AuthorityId, &["AZURE_TENANT_ID"]),
    (Key::ClientSecret, &["AZURE_CLIENT_SECRET"]),
    (Key::FederatedTokenFile, &["AZURE_FEDERATED_TOKEN_FILE"]),
    (Key::AuthorityHost, &["AZURE_AUTHORITY_HOST"]),
];

pub(super) fn store(container: &str, settings: Settings<'_>) -> Result<Arc<dyn Store>, String> {
    let Settings { upstreams, access, variables, transport } = settings;
    let file = access.credentials_file.as_deref().map(read_file).transpose()?;
    // A file replaces the variables, so that two sets of credentials are never mixed.
    let named = file.as_ref().unwrap_or(variables);
    let connection = named.get(CONNECTION_STRING).map(|text| pairs(text.split(';')));
    let named = connection.as_ref().unwrap_or(named);

    let given = access.endpoint.as_deref().map(|text| ("endpoint", text)).or(named.first(ENDPOINT));
    let given = given.map(|(key, text)| endpoint(key, text)).transpose()?;
    let of_host = given.as_deref().and_then(|url| Some(url.split_once("://")?.1.split_once(".blob.")?.0));
    let account = named.first(ACCOUNT).or(variables.first(ACCOUNT)).map(|(_, account)| account).or(of_host);
    let account = account.filter(|account| account.bytes().all(|c| c.is_ascii_alphanumeric())).ok_or(
        "an az:// bucket needs the name of its storage account, of letters and digits: set AZURE_STORAGE_ACCOUNT or \
         AZURE_STORAGE_CONNECTION_STRING",
    )?;
    let suffix = named.get("EndpointSuffix").unwrap_or("core.windows.net");
    let usual = || endpoint("EndpointSuffix", &format!("https://{account}.blob.{suffix}"));
    let mut builder = MicrosoftAzureBuilder::new()
        .with_account(account)
        .with_endpoint(given.clone().map_or_else(usual, Ok)?)
        .with_container_name(container)
        .with_retry(no_retries())
        .with_http_connector(transport);
    for (key, names) in CREDENTIALS {
        if let Some((_, value)) = named.first(names) {
            builder = builder.with_config(key, value.trim_end_matches(|c| c == '/' && key == Key::AuthorityHost));
        }
    }
    let has = |key| builder.get_config_value(&key).is_some();
    let is_application = has(Key::ClientId) && has(Key::AuthorityId);
    let kind = match () {
        () if has(Key::AccessKey) => "access_key",
        () if has(Key::SasKey) => "sas_token",
        () if is_application && has(Key::ClientSecret) => "client_secret",
        () if is_application && has(Key::FederatedTokenFile) => "workload_identity",
        () if file.is_none() && upstreams.aws_config().instance_role => "managed_identity",
        () => return Err(no_credentials(access.credentials_file.as_deref())),
    };
    let built = builder.with_credential_type(kind).build();
    Ok(Arc::new(built.map_err(|error| match kind {
        // The library's message would quote a part of the secret.
        "access_key" => "the key of the Azure storage account is not valid Base64".to_owned(),
        "sas_token" => "Azure's SAS token is not a query string".to_owned(),
        _ => Failure::of(&error).text,
    })?))
}

/// Reads a file that has a connection string, or variables as `NAME=value` lines.
fn read_file(path: &Path) -> Result<Variables, String> {
    let text = read_credentials(path)?;
    let lines = text.lines().map(str::trim).filter(|line| !line.starts_with('#'));
    Ok(pairs(lines.flat_map(|line| {
        let line = line.strip_prefix("export ").unwrap_or(line);
        let line = [" #", "\t#"].into_iter().fold(line, |line, mark| line.split(mark).next().unwrap_or(line));
        line.splitn(if line.starts_with("AZURE_") { 1 } else { usize::MAX }, ';')
    })))
}

fn pairs<'a>(items: impl Iterator<Item = &'a str>) -> Variables {
    let unquoted = |(name, value): (&'a str, &'a str)| (name, value.trim().trim_matches(['"', '\'']));
    items.filter_map(|item| item.split_once('=')).map(unquoted).collect()
}

fn no_credentials(file: Option<&Path>) -> String {
    let usual = "AZURE_STORAGE_CONNECTION_STRING, AZURE_STORAGE_KEY, AZURE_STORAGE_SAS_TOKEN, or AZURE_CLIENT_ID and \
                 AZURE_TENANT_ID with AZURE_CLIENT_SECRET or AZURE_FEDERATED_TOKEN_FILE";
    match file {
        Some(file) => format!("{} has no credentials for Azure: it needs a line for {usual}", file.display()),
        None => format!(
            "there are no credentials for Azure: set {usual}. For the machine's managed identity, set \
             aws.instance_role = true"
        ),
    }
}
