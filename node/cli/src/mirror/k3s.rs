//! Generates `registries.yaml` for k3s and RKE2, which turn it into containerd's hosts.toml when they start.

use super::plan::{Content, File, HEADER_COMMENT, MirrorConfig, MirrorPlan, host};
use crate::error::CliError;

pub(super) const FILE: &str = "registries.yaml";
/// The wildcard that matches every registry.
const ALL: &str = "*";

pub(super) fn plan(config: &MirrorConfig) -> Result<MirrorPlan, CliError> {
    let mut registries = match config.registries.as_slice() {
        [] => vec![ALL],
        registries => registries.iter().map(|registry| host(registry)).collect::<Result<_, _>>()?,
    };
    registries.retain(|registry| !config.ecr_hosts.iter().any(|host| host == registry));
    registries.extend(config.ecr_hosts.iter().map(String::as_str));
    registries.extend(config.nodes_behind_agent().map(crate::Endpoint::authority));
    let mut text = format!("{HEADER_COMMENT}mirrors:\n");
    for registry in registries {
        text.push_str(&format!("  {}:\n    endpoint:\n", quoted(registry)));
        for endpoint in &config.endpoints {
            text.push_str(&format!("      - {}\n", quoted(&endpoint.to_string())));
        }
    }
    let basic = config.authorization.as_ref().and_then(|value| basic(value.expose_str()?));
    if config.authorization.is_some() && basic.is_none() {
        return Err(CliError::Usage("k3s signs in with USER:PASSWORD (Basic) only".into()));
    }
    if basic.is_some() || config.ca.is_some() {
        text.push_str("configs:\n");
        for endpoint in &config.endpoints {
            let ca = config.ca().filter(|_| endpoint.is_tls() || config.agent() != Some(endpoint));
            if basic.is_none() && ca.is_none() {
                continue;
            }
            text.push_str(&format!("  {}:\n", quoted(endpoint.authority())));
            if let Some(login) = basic {
                let shown =
                    if config.print_only { "<from the authorization file; --output puts it in>" } else { login };
                text.push_str(&format!("    auth:\n      auth: {}\n", quoted(shown)));
            }
            if let Some(ca) = ca {
                text.push_str(&format!("    tls:\n      ca_file: {}\n", quoted(&ca)));
            }
        }
    }
    let mut notes = vec!["k3s reads it when it starts: `systemctl restart k3s` (or k3s-agent)".to_owned()];
    if config.fail_closed || !config.ecr_hosts.is_empty() {
        let text = "start k3s with --disable-default-registry-endpoint as well, on every node: without it k3s asks the \
                    registry itself when no mirror answers";
        notes.push(text.to_owned());
    }
    let private = config.authorization.is_some();
    Ok(MirrorPlan { files: vec![File { name: FILE.to_owned(), content: Content::Text(text), private }], notes })
}

fn basic(header: &str) -> Option<&str> {
    let (scheme, value) = header.split_once(' ')?;
    scheme.eq_ignore_ascii_case("basic").then(|| value.trim())
}

/// Quotes a string for YAML. Every JSON string is also a valid YAML string.
fn quoted(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}

#[cfg(test)]
mod tests {
    use super::{
        super::plan::tests::{config_with_agent, mirror_config},
        *,
    };

    #[test]
    fn every_registry_has_every_node_in_order() {
        let text = plan(&mirror_config(&["http://a:5000", "http://b:5000"])).unwrap().files[0].content.standalone();
        assert_eq!(
            text.strip_prefix(HEADER_COMMENT).unwrap(),
            "mirrors:\n  \"*\":\n    endpoint:\n      - \"http://a:5000\"\n      - \"http://b:5000\"\n"
        );
    }

    #[test]
    fn the_agent_comes_first_also_for_a_nodes_own_name() {
        let config = MirrorConfig { ca: Some("/ca.pem".into()), ..config_with_agent(&["https://a:5000"]) };
        let endpoints = "    endpoint:\n      - \"http://127.0.0.1:5000\"\n      - \"https://a:5000\"\n";
        assert_eq!(
            plan(&config).unwrap().files[0].content.standalone().strip_prefix(HEADER_COMMENT).unwrap(),
            format!(
                "mirrors:\n  \"*\":\n{endpoints}  \"a:5000\":\n{endpoints}\
                 configs:\n  \"a:5000\":\n    tls:\n      ca_file: \"/ca.pem\"\n"
            )
        );
    }

    #[test]
    fn logins_and_ca_files_are_configured_per_node() {
        let secret = |text: &str| Some(flotilla_base::Secret::from(text.to_owned()));
        let config = MirrorConfig {
            registries: vec!["docker.io".into()],
            ca: Some("/ca.pem".into()),
            authorization: secret("Basic eA=="),
            fail_closed: true,
            ..mirror_config(&["https://a:5000"])
        };
        let plan = plan(&config).unwrap();
        assert_eq!(
            plan.files[0].content.standalone().strip_prefix(HEADER_COMMENT).unwrap(),
            "mirrors:\n  \"docker.io\":\n    endpoint:\n      - \"https://a:5000\"\nconfigs:\n  \"a:5000\":\n    \
             auth:\n      auth: \"eA==\"\n    tls:\n      ca_file: \"/ca.pem\"\n"
        );
        assert!(plan.files[0].private && plan.notes.iter().any(|note| note.contains("--disable-default")));
        assert!(super::plan(&MirrorConfig { authorization: secret("Bearer x"), ..config }).is_err());
    }
}
