//! Generates the mirror configuration for containerd. It also applies to nerdctl and Kubernetes, which use containerd.
//!
//! The result is either one `certs.d/HOST/hosts.toml` per registry, or a single `_default` file for all registries.

use std::{fs, path::Path};

use toml::{Table, Value};

use super::{
    plan::{Content, File, HEADER_COMMENT, MirrorConfig, MirrorPlan, host},
    write,
};
use crate::{client::transport::Endpoint, error::CliError, files::input, session::WARNING};

pub(super) const FILE: &str = "hosts.toml";
const DEFAULT: &str = "_default";
/// The capabilities of a mirror. `push` is omitted so that pushes go to the upstream registry.
const MIRROR_CAPABILITIES: &str = r#"["pull", "resolve"]"#;
const REGISTRY_CAPABILITIES: &str = r#"["pull", "resolve", "push"]"#;
const EMPTY_HOSTS: &str =
    "\n# containerd 1.x ignores a file without this table, and asks the registry itself.\n[host]\n";

/// `output` is the folder whose files will be replaced, if any.
pub(super) fn plan(config: &MirrorConfig, output: Option<&Path>) -> Result<MirrorPlan, CliError> {
    let folders = match config.registries.as_slice() {
        [] => vec![DEFAULT],
        registries => registries.iter().map(|registry| host(registry)).collect::<Result<_, _>>()?,
    };
    let file = |folder: &str, text: String, has_login: bool| File {
        name: format!("{folder}/{FILE}"),
        content: Content::Text(text),
        private: has_login || config.authorization.is_some(),
    };
    let mut files = Vec::from_iter(folders.into_iter().map(|folder| {
        let upstream = upstream(folder, output);
        let text = hosts(config, (!config.fail_closed).then_some(&upstream), MIRROR_CAPABILITIES);
        file(folder, text, upstream.contains_key("header"))
    }));
    // `--ecr-hosts` lists Amazon ECR host names whose images are stored on the Flotilla nodes instead of at AWS. So
    // configure these hosts to allow pushes, and never to fall back to AWS.
    files.extend(config.ecr_hosts.iter().map(|host| file(host, hosts(config, None, REGISTRY_CAPABILITIES), false)));
    for node in config.nodes_behind_agent() {
        files.push(file(host(node.authority())?, node_hosts(config, node), false));
    }
    let mut notes = vec![
        "containerd reads these files for every pull, without a restart, if its config_path names the folder: \
         `flotilla mirror check`"
            .to_owned(),
    ];
    notes.extend(check_ipv6(config)?);
    Ok(MirrorPlan { files, notes })
}

/// Checks for endpoints that are IPv6 addresses. containerd 1.x cannot parse such an address in a `[host]` table. It
/// then ignores the whole file and pulls directly from the upstream registry.
///
/// This is an error with `--fail-closed` or `--ecr-hosts`, which must prevent direct pulls. Otherwise it is only a
/// warning, because containerd 2 accepts the file.
fn check_ipv6(config: &MirrorConfig) -> Result<Option<String>, CliError> {
    let problem = |closed| {
        let endpoint = split(config, closed).0.iter().find(|endpoint| endpoint.authority().starts_with('['))?;
        Some(format!(
            "containerd 1.x ignores a hosts.toml with the IPv6 address {endpoint} among its hosts, and asks the registry \
             itself: give the node a host name"
        ))
    };
    match problem(true).filter(|_| config.fail_closed || !config.ecr_hosts.is_empty()) {
        Some(problem) => Err(CliError::Usage(problem)),
        None => Ok(problem(config.fail_closed).map(|problem| format!("{WARNING}{problem}"))),
    }
}

/// Returns a warning if containerd could still pull directly from some registries despite `--fail-closed`.
///
/// The option is written only to containerd's `_default` configuration. A registry with its own subfolder in `folder`
/// does not use that configuration, so the option does not cover it.
pub(super) fn open_registries_warning(config: &MirrorConfig, folder: &Path) -> Option<String> {
    if !config.fail_closed || !config.registries.is_empty() {
        return None;
    }
    // Recognizes a file that never lets pulls fall back to the upstream. This command writes such files for
    // `--fail-closed`, `--ecr-hosts` and the nodes' own names. Only they have an unindented `capabilities` line,
    // outside the `[host]` tables.
    let is_closed =
        |text: String| text.starts_with(HEADER_COMMENT) && text.contains("\ncapabilities") && text.contains("\n[host");
    let folders = fs::read_dir(folder).ok()?.flatten().filter(|entry| entry.path().is_dir());
    let open =
        folders.filter(|entry| !input::file(&entry.path().join(FILE), input::DOCUMENT_LIMIT).is_ok_and(is_closed));
    let mut open: Vec<String> = open.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect();
    open.sort();
    (!open.is_empty()).then(|| {
        format!(
            "{WARNING}--fail-closed does not cover {}: a registry's own folder takes precedence over {DEFAULT}. Delete it, or \
             run this again with --registry",
            open.join(", ")
        )
    })
}

/// Splits the endpoints into those written as `[host]` tables and the one written as `server`.
///
/// containerd tries `server` last, and by default that is the upstream registry. `closed` means that pulls must never
/// fall back to the upstream. In that case the last endpoint becomes the `server`.
fn split(config: &MirrorConfig, closed: bool) -> (&[Endpoint], Option<&Endpoint>) {
    match config.endpoints.split_last() {
        Some((last, others)) if closed => (others, Some(last)),
        _ => (&config.endpoints, None),
    }
}

/// Returns the settings with which containerd reaches the registry itself. A fallback may need an authority or a client
/// certificate, so what the operator's own file says about this host is kept. Its other hosts are former mirrors.
fn upstream(folder: &str, output: Option<&Path>) -> Table {
    let own = output.and_then(|output| write::operators_text(&output.join(folder).join(FILE)));
    let mut settings: Table = own.and_then(|text| text.parse().ok()).unwrap_or_default();
    let (hosts, registry) = (settings.remove("host"), registry(folder));
    let is_registry = |url: &str| authority(url).eq_ignore_ascii_case(authority(&registry));
    if settings.get("server").is_some_and(|server| !server.as_str().is_some_and(is_registry)) {
        settings.clear();
    }
    let mut hosts = hosts.iter().filter_map(Value::as_table).flatten();
    if let Some((url, Value::Table(of_host))) = hosts.find(|(url, _)| is_registry(url)) {
        settings.extend(of_host.clone());
        settings.insert("server".to_owned(), url.as_str().into());
    }
    if folder != DEFAULT {
        settings.entry("server").or_insert(registry.into());
    }
    // The operator's file may have allowed pushes in another table than the one that is kept.
    settings.remove("capabilities");
    settings
}

/// Returns the host and port of one of containerd's addresses, whose scheme is optional.
fn authority(url: &str) -> &str {
    let authority = url.split_once("://").map_or(url, |(_, rest)| rest).split('/').next().unwrap_or_default();
    authority.strip_suffix(":443").unwrap_or(authority)
}

/// Without an `upstream`, pulls never fall back.
fn hosts(config: &MirrorConfig, upstream: Option<&Table>, capabilities: &str) -> String {
    let mut text = HEADER_COMMENT.to_owned();
    let (hosts, server) = split(config, upstream.is_none());
    match server {
        Some(server) => {
            let settings = settings(config, server, capabilities, "");
            text.push_str(&format!("server = {}\n{settings}", quoted(&server.to_string())));
            text.push_str(&header(config, "header", ""));
        }
        None => text.extend(upstream.map(Table::to_string)),
    }
    if hosts.is_empty() {
        text.push_str(EMPTY_HOSTS);
    }
    text + &host_tables(config, hosts, capabilities)
}

/// Returns the file for images that name `node` itself. Pulls go to the agent first, and pushes go to the node.
///
/// The `server` gets no login: a robot's would be refused a push, and containerd would not try the user's own then.
fn node_hosts(config: &MirrorConfig, node: &Endpoint) -> String {
    let (server, settings) = (quoted(&node.to_string()), settings(config, node, REGISTRY_CAPABILITIES, ""));
    let tables = host_tables(config, &config.endpoints, MIRROR_CAPABILITIES);
    format!("{HEADER_COMMENT}server = {server}\n{settings}{tables}")
}

fn host_tables(config: &MirrorConfig, hosts: &[Endpoint], capabilities: &str) -> String {
    let mut text = String::new();
    for endpoint in hosts {
        let capabilities = if config.agent() == Some(endpoint) { MIRROR_CAPABILITIES } else { capabilities };
        let table = format!("host.{}", quoted(&endpoint.to_string()));
        text.push_str(&format!("\n[{table}]\n{}", settings(config, endpoint, capabilities, "  ")));
        text.push_str(&header(config, &format!("{table}.header"), "  "));
    }
    text
}

fn settings(config: &MirrorConfig, endpoint: &Endpoint, capabilities: &str, indent: &str) -> String {
    let mut text = format!("{indent}capabilities = {capabilities}\n");
    if let Some(ca) = config.ca().filter(|_| endpoint.is_tls()) {
        text.push_str(&format!("{indent}ca = {}\n", quoted(&ca)));
    }
    text
}

fn header(config: &MirrorConfig, table: &str, indent: &str) -> String {
    let line = |value| format!("{indent}[{table}]\n{indent}  authorization = {}\n", quoted(value));
    config.authorization().map(line).unwrap_or_default()
}

/// Returns the URL of a registry's API. Docker Hub is the only registry whose API host differs from the host in image
/// names.
fn registry(host: &str) -> String {
    format!("https://{}", if host == "docker.io" { "registry-1.docker.io" } else { host })
}

pub(super) fn quoted(text: &str) -> String {
    Value::from(text).to_string()
}

#[cfg(test)]
mod tests {
    use super::{
        super::plan::tests::{config_with_agent, mirror_config},
        *,
    };

    fn text(config: &MirrorConfig) -> Vec<(String, String)> {
        let plan = plan(config, None).unwrap();
        plan.files.into_iter().map(|file| (file.name.clone(), file.content.standalone())).collect()
    }

    fn after_mark(text: &str) -> &str {
        text.strip_prefix(HEADER_COMMENT).unwrap()
    }

    #[test]
    fn the_default_names_every_node_in_order_and_falls_back() {
        let files = text(&mirror_config(&["http://a:5000", "https://b:5000"]));
        assert_eq!(files[0].0, "_default/hosts.toml");
        assert_eq!(
            after_mark(&files[0].1),
            "\n[host.\"http://a:5000\"]\n  capabilities = [\"pull\", \"resolve\"]\n\
             \n[host.\"https://b:5000\"]\n  capabilities = [\"pull\", \"resolve\"]\n"
        );
    }

    #[test]
    fn a_named_registry_gets_its_own_file_with_its_server() {
        let registries = vec!["docker.io".to_owned(), "quay.io".to_owned()];
        let files = text(&MirrorConfig { registries, ..mirror_config(&["http://a:5000"]) });
        let names: Vec<&str> = files.iter().map(|(name, _)| name.as_str()).collect();
        assert_eq!(names, ["docker.io/hosts.toml", "quay.io/hosts.toml"]);
        assert!(after_mark(&files[0].1).starts_with("server = \"https://registry-1.docker.io\"\n"));
        assert!(after_mark(&files[1].1).starts_with("server = \"https://quay.io\"\n"));
        assert!(
            plan(&MirrorConfig { registries: vec!["../x".into()], ..mirror_config(&["http://a:5000"]) }, None).is_err()
        );
    }

    #[test]
    fn ecr_hosts_point_only_at_the_nodes_and_allow_pushes() {
        let files = text(&MirrorConfig {
            ecr_hosts: vec!["1.example".into()],
            ..mirror_config(&["http://a:5000", "https://b:5000"])
        });
        let names: Vec<&str> = files.iter().map(|(name, _)| name.as_str()).collect();
        assert_eq!(names, ["_default/hosts.toml", "1.example/hosts.toml"]);
        assert_eq!(
            after_mark(&files[1].1),
            "server = \"https://b:5000\"\ncapabilities = [\"pull\", \"resolve\", \"push\"]\n\
             \n[host.\"http://a:5000\"]\n  capabilities = [\"pull\", \"resolve\", \"push\"]\n"
        );
    }

    #[test]
    fn the_agent_comes_first_for_every_name_and_gets_no_push() {
        let files = text(&MirrorConfig {
            ecr_hosts: vec!["1.example".into()],
            fail_closed: true,
            ..config_with_agent(&["https://a:5000", "https://b"])
        });
        let names: Vec<&str> = files.iter().map(|(name, _)| name.as_str()).collect();
        assert_eq!(names, ["_default/hosts.toml", "1.example/hosts.toml", "a:5000/hosts.toml", "b/hosts.toml"]);
        for ((_, text), server) in files.iter().zip(["b", "b", "a:5000", "b"]) {
            let (top, tables) = after_mark(text).split_once("\n[host.").unwrap();
            assert!(top.starts_with(&format!("server = \"https://{server}\"\n")), "{text}");
            let agent = "\"http://127.0.0.1:5000\"]\n  capabilities = [\"pull\", \"resolve\"]\n";
            assert!(tables.starts_with(agent), "{text}");
        }
    }

    #[test]
    fn a_push_to_a_nodes_own_name_does_not_carry_the_login_for_pulls() {
        let files = text(&MirrorConfig {
            ca: Some("/ca.pem".into()),
            authorization: Some(flotilla_base::Secret::from("Basic eA==".to_owned())),
            ..config_with_agent(&["https://a:5000"])
        });
        let expected = toml::toml! {
            server = "https://a:5000"
            capabilities = ["pull", "resolve", "push"]
            ca = "/ca.pem"
            [host."http://127.0.0.1:5000"]
            capabilities = ["pull", "resolve"]
            header = { authorization = "Basic eA==" }
            [host."https://a:5000"]
            capabilities = ["pull", "resolve"]
            ca = "/ca.pem"
            header = { authorization = "Basic eA==" }
        };
        assert_eq!(toml::from_str::<Table>(&files[1].1).unwrap(), expected);
    }

    #[test]
    fn with_fail_closed_the_last_node_replaces_the_registry() {
        let secret = flotilla_base::Secret::from("Basic eA==".to_owned());
        let config = MirrorConfig {
            fail_closed: true,
            ca: Some("/ca.pem".into()),
            authorization: Some(secret),
            ..mirror_config(&["http://a:5000", "https://b:5000"])
        };
        let files = text(&config);
        assert_eq!(
            after_mark(&files[0].1),
            "server = \"https://b:5000\"\ncapabilities = [\"pull\", \"resolve\"]\nca = \"/ca.pem\"\n\
             [header]\n  authorization = \"Basic eA==\"\n\
             \n[host.\"http://a:5000\"]\n  capabilities = [\"pull\", \"resolve\"]\n  \
             [host.\"http://a:5000\".header]\n    authorization = \"Basic eA==\"\n"
        );
        toml::from_str::<Table>(&files[0].1).unwrap();
        assert!(plan(&config, None).unwrap().files[0].private);
        let printed = text(&MirrorConfig { print_only: true, ..config });
        assert!(!printed[0].1.contains("eA=="), "a secret goes into a file, not to a terminal");
    }
}
