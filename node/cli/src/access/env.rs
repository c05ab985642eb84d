//! `flotilla env`: prints the shell variables for using a local node, as in `flotilla dev & eval "$(flotilla env)"`.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use clap::Args;
use flotilla_base::shell_quote;
use tokio::time::{Instant, sleep};

use crate::{
    client,
    client::transport::{Endpoint, Transport},
    error::CliError,
    options::ClientOptions,
    session::{Report, WARNING},
    settings,
    settings::{DATA_FOLDER, Environment},
};

/// How long to wait for the node to become ready. Starting usually takes a second or two, but can take ten times as
/// long on a busy laptop.
const READY_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Variables to unset, because they would make the AWS tools use another endpoint or other keys.
const CONFLICTING: &[&str] = &[
    "AWS_ACCESS_KEY_ID",
    "AWS_SECRET_ACCESS_KEY",
    "AWS_SESSION_TOKEN",
    "AWS_PROFILE",
    "AWS_DEFAULT_PROFILE",
    "AWS_ENDPOINT_URL_ECR",
    "AWS_ENDPOINT_URL_SIGNER",
    "AWS_ENDPOINT_URL_STS",
    "AWS_IGNORE_CONFIGURED_ENDPOINT_URLS",
];

#[derive(Args, Clone, Debug)]
#[command(after_long_help = "Waits up to 15 s for the node to become ready.\n\nExamples:\n  \
    flotilla dev & eval \"$(flotilla env)\"\n  \
    flotilla env --profile flotilla >> ~/.aws/config     # then: aws --profile flotilla ecr ...")]
pub struct EnvCommand {
    /// Data folder of the node
    #[arg(long, value_name = "DIR", default_value = DATA_FOLDER)]
    pub data: PathBuf,
    /// Instead of shell exports, print a profile called NAME for ~/.aws/config; it includes the keys
    #[arg(long, value_name = "NAME")]
    pub profile: Option<String>,
}

pub(crate) async fn run(
    command: &EnvCommand,
    options: &ClientOptions,
    environment: &Environment,
) -> Result<Report, CliError> {
    if let Some(name) = &command.profile
        && (name.trim() != name || name.is_empty() || name.contains(|c: char| c.is_control() || "[]'\"".contains(c)))
    {
        return Err(CliError::Usage(format!("'{name}' cannot be the name of a profile")));
    }
    let data = environment.path(&command.data);
    let ca_file = environment.ca_file(options.ca_file.as_deref());
    let endpoint = wait_until_ready(options.one_endpoint()?, &data, ca_file.as_ref()).await?;
    let region = environment.region(options.region.as_deref());
    let keys = data.join("credentials");
    let text = match &command.profile {
        None => exports(&endpoint, &region, &keys, ca_file.as_deref(), environment),
        Some(name) => section(name, &endpoint, &region, &keys, ca_file.as_deref())?,
    };
    let is_missing = keys.try_exists().is_ok_and(|exists| !exists);
    let advice = "only a node that created the cluster has root's keys; set AWS_SHARED_CREDENTIALS_FILE to your copy";
    let warning = is_missing.then(|| format!("{WARNING}{} does not exist: {advice}", keys.display()));
    Ok(Report { notes: Vec::from_iter(warning), ..Report::of(text) })
}

async fn wait_until_ready(option: Option<&str>, data: &Path, ca_file: Option<&PathBuf>) -> Result<Endpoint, CliError> {
    let option = option.map(settings::parse_endpoint_option).transpose()?;
    let deadline = Instant::now() + READY_TIMEOUT;
    loop {
        // Read the endpoint file on every attempt. Until the new node has bound its port, the file may still contain
        // the address of an earlier run.
        let endpoint = match &option {
            Some(endpoint) => Some(endpoint.clone()),
            None => settings::read_endpoint_file(data)?,
        };
        if let Some(endpoint) = endpoint {
            let transport = Transport::new(endpoint.clone(), ca_file)?;
            if client::is_ready(&transport).await {
                return Ok(endpoint);
            }
        }
        if Instant::now() >= deadline {
            return Err(CliError::NotReady { data: data.to_path_buf(), waited_s: READY_TIMEOUT.as_secs() });
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Formats the `export` and `unset` lines for `eval` in any POSIX shell.
fn exports(
    endpoint: &Endpoint,
    region: &str,
    keys: &Path,
    ca_file: Option<&Path>,
    environment: &Environment,
) -> String {
    let endpoint = endpoint.to_string();
    let keys = keys.display().to_string();
    let ca_file = ca_file.map(|path| path.display().to_string());
    let variables = [
        ("AWS_ENDPOINT_URL", Some(endpoint.as_str())),
        ("AWS_REGION", Some(region)),
        // Version 1 of the AWS CLI ignores `AWS_REGION` and reads only this variable.
        ("AWS_DEFAULT_REGION", Some(region)),
        ("AWS_SHARED_CREDENTIALS_FILE", Some(&keys)),
        ("AWS_CA_BUNDLE", ca_file.as_deref()),
        ("FLOTILLA_ENDPOINT", Some(&endpoint)),
    ];
    let exported =
        variables.into_iter().filter_map(|(name, value)| Some(format!("export {name}={}\n", shell_quote(value?))));
    let unset = CONFLICTING
        .iter()
        .filter(|name| environment.variables.contains_key(**name))
        .map(|name| format!("unset {name}\n"));
    exported.chain(unset).collect()
}

fn section(
    name: &str,
    endpoint: &Endpoint,
    region: &str,
    keys: &Path,
    ca_file: Option<&Path>,
) -> Result<String, CliError> {
    use std::fmt::Write;

    let credentials = settings::read_credentials(keys, "default")?.ok_or(settings::CredentialsError::None)?;
    let secret = credentials.secret_access_key.expose_str().ok_or(settings::CredentialsError::None)?;
    // The header is `[default]` for the default profile, and `[profile NAME]` for all others.
    let header = if name == "default" { "default".to_owned() } else { format!("profile {name}") };
    let mut text = format!(
        "[{header}]\nregion = {region}\nendpoint_url = {endpoint}\naws_access_key_id = {}\naws_secret_access_key = {secret}\n",
        credentials.access_key_id
    );
    if let Some(path) = ca_file {
        let _ = writeln!(text, "ca_bundle = {}", path.display());
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::{fake_node::FakeNode, settings::tests::environment};

    struct Folder(PathBuf);

    impl Folder {
        fn new(name: &str) -> Self {
            let path = std::env::temp_dir().join(format!("flotilla-cli-env-{name}-{}", std::process::id()));
            fs::create_dir_all(path.join(DATA_FOLDER)).unwrap();
            Self(path)
        }
    }

    impl Drop for Folder {
        fn drop(&mut self) {
            fs::remove_dir_all(&self.0).unwrap();
        }
    }

    fn command(profile: Option<&str>) -> EnvCommand {
        EnvCommand { data: DATA_FOLDER.into(), profile: profile.map(str::to_owned) }
    }

    #[tokio::test]
    async fn exports_the_nodes_variables_and_unsets_conflicting_ones() {
        let folder = Folder::new("exports");
        let node = FakeNode::start(&[]).await;
        fs::write(folder.0.join("flotilla-data/endpoint"), format!("{}\n", node.endpoint())).unwrap();
        let variables = [("AWS_PROFILE", "work"), ("AWS_ACCESS_KEY_ID", ""), ("AWS_REGION", "eu-west-1")];
        let environment = environment(&folder.0, &variables);
        let report = run(&command(None), &ClientOptions::default(), &environment).await.unwrap();
        let (endpoint, home) = (node.endpoint(), folder.0.display());
        assert_eq!(
            report.text,
            format!(
                "export AWS_ENDPOINT_URL={endpoint}\nexport AWS_REGION=eu-west-1\nexport AWS_DEFAULT_REGION=eu-west-1\n\
                 export AWS_SHARED_CREDENTIALS_FILE={home}/flotilla-data/credentials\n\
                 export FLOTILLA_ENDPOINT={endpoint}\nunset AWS_ACCESS_KEY_ID\nunset AWS_PROFILE\n"
            )
        );
    }

    #[tokio::test]
    async fn a_folder_without_keys_is_warned_of() {
        let (folder, node) = (Folder::new("keyless"), FakeNode::start(&[]).await);
        fs::write(folder.0.join("flotilla-data/endpoint"), node.endpoint().to_string()).unwrap();
        let environment = environment(&folder.0, &[]);
        let notes = async || run(&command(None), &ClientOptions::default(), &environment).await.unwrap().notes;
        assert!(notes().await.concat().contains("credentials does not exist"));
        fs::write(folder.0.join("flotilla-data/credentials"), "").unwrap();
        assert_eq!(notes().await, [""; 0]);
    }

    #[tokio::test]
    async fn a_profile_is_a_section_with_keys() {
        let folder = Folder::new("profile");
        let node = FakeNode::start(&[]).await;
        fs::write(folder.0.join("flotilla-data/endpoint"), node.endpoint().to_string()).unwrap();
        let keys = "[default]\naws_access_key_id = AKID\naws_secret_access_key = s/+=\n";
        fs::write(folder.0.join("flotilla-data/credentials"), keys).unwrap();
        let environment = environment(&folder.0, &[]);
        let options = ClientOptions { region: Some("local-1".into()), ..Default::default() };
        let report = run(&command(Some("flotilla")), &options, &environment).await.unwrap();
        assert_eq!(
            report.text,
            format!(
                "[profile flotilla]\nregion = local-1\nendpoint_url = {}\naws_access_key_id = AKID\n\
                 aws_secret_access_key = s/+=\n",
                node.endpoint()
            )
        );
        let report = run(&command(Some("default")), &options, &environment).await.unwrap();
        assert!(report.text.starts_with("[default]\n"));
        for bad in ["", "a]b", "a\nb", " a"] {
            let error = run(&command(Some(bad)), &options, &environment).await.unwrap_err();
            assert_eq!(error.code(), 2, "{bad}");
        }
    }

    #[tokio::test]
    async fn an_explicit_endpoint_overrides_the_file() {
        let folder = Folder::new("option");
        let node = FakeNode::start(&[]).await;
        let options = ClientOptions { endpoint: vec![node.endpoint().to_string()], ..Default::default() };
        let report = run(&command(None), &options, &environment(&folder.0, &[])).await.unwrap();
        assert!(report.text.contains(&format!("export FLOTILLA_ENDPOINT={}", node.endpoint())));
        let options = ClientOptions { endpoint: vec!["x".into()], ..Default::default() };
        assert_eq!(run(&command(None), &options, &environment(&folder.0, &[])).await.unwrap_err().code(), 2);
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_for_a_node_times_out() {
        let folder = Folder::new("waiting");
        let start = Instant::now();
        let error = run(&command(None), &ClientOptions::default(), &environment(&folder.0, &[])).await.unwrap_err();
        assert_eq!(error.code(), 3);
        assert!(start.elapsed() >= READY_TIMEOUT && start.elapsed() < READY_TIMEOUT + Duration::from_secs(1));
    }

    /// This test runs in real time, because a paused clock would run ahead of the sockets.
    #[tokio::test]
    async fn the_endpoint_file_is_reread_while_waiting() {
        let folder = Folder::new("anew");
        let node = FakeNode::start(&[]).await;
        let former = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let file = folder.0.join("flotilla-data/endpoint");
        fs::write(&file, format!("http://{}", former.local_addr().unwrap())).unwrap();
        let environment = environment(&folder.0, &[]);
        let (command, options) = (command(None), ClientOptions::default());
        let (report, ()) = tokio::join!(run(&command, &options, &environment), async {
            // Update the file only after the command has tried the old endpoint, which does not answer like a node.
            let _asked = former.accept().await.unwrap();
            fs::write(&file, node.endpoint().to_string()).unwrap();
        });
        assert!(report.unwrap().text.contains(&node.endpoint().to_string()));
    }

    #[test]
    fn quoting_survives_a_shell() {
        for text in ["", "plain/path", "a b", "it's", "$HOME `x` \"y\" \\ \n;#", "é", "''"] {
            let output = std::process::Command::new("sh")
                .args(["-c", &format!("printf %s {}", shell_quote(text))])
                .output()
                .unwrap();
            assert_eq!(String::from_utf8(output.stdout).unwrap(), text);
        }
        assert_eq!(shell_quote("/plain/path"), "/plain/path");
    }
}
