//! Generates a `registries.conf.d` file for podman, buildah, skopeo and CRI-O.
//!
//! When these clients pull from a mirror, they do not say which registry the image comes from. So the file has one
//! entry per registry, which sends its pulls to the prefix of the matching cache rule.

use flotilla_aws::flotilla::CacheRuleOptions;

use super::{
    containerd::quoted,
    plan::{Content, Engine, File, HEADER_COMMENT, MirrorConfig, MirrorPlan, as_in_images, host},
};
use crate::{error::CliError, session::WARNING};

/// The name of the generated file. It starts with 90 so that it is read late, because later files override earlier
/// ones.
pub(super) const FILE: &str = "90-flotilla-mirror.conf";

/// A mapping from an upstream registry to the prefix of the cache rule that mirrors it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Route {
    /// The upstream's host, such as `quay.io`. If the rule covers only one path of that registry, the path follows, as
    /// in `quay.io/prometheus`.
    pub(super) registry: String,
    /// The cache rule's prefix. It is empty for the `ROOT` rule, which covers names without a prefix.
    pub(super) prefix: String,
}

/// Returns whether every `--registry` has the form `HOST=PREFIX`, so that no node has to be asked for its rules.
pub(super) fn are_routes(registries: &[String]) -> bool {
    !registries.is_empty() && registries.iter().all(|registry| registry.contains('='))
}

pub(super) fn parse_routes(registries: &[String]) -> Result<Vec<Route>, CliError> {
    let routes = registries.iter().filter_map(|registry| registry.split_once('='));
    routes
        .map(|(registry, prefix)| {
            let at = registry.split_once('/');
            host(at.map_or(registry, |(host, _)| host))?;
            let path = at.map_or("", |(_, path)| path);
            let prefix = if prefix == "ROOT" { "" } else { prefix.trim_end_matches('/') };
            if !is_path(path) || !is_path(prefix) {
                return Err(CliError::Usage(format!("'{registry}={prefix}' is not HOST=PREFIX")));
            }
            Ok(Route { registry: registry.to_owned(), prefix: prefix.to_owned() })
        })
        .collect()
}

fn is_path(text: &str) -> bool {
    text.bytes().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || b"._-/".contains(&c))
}

/// Builds the routes from the cache rules that have the `mirror` option. If `--registry` names hosts, only their rules
/// are used.
pub(super) fn routes_from_rules(rules: &[CacheRuleOptions], config: &MirrorConfig) -> Result<Vec<Route>, CliError> {
    let registries = Vec::from_iter(config.registries.iter().map(|registry| as_in_images(registry)));
    if let Some(mixed) = registries.iter().find(|registry| registry.contains('=')) {
        let text = format!("give every --registry as HOST=PREFIX, as '{mixed}', or none");
        return Err(CliError::Usage(text));
    }
    let mut routes: Vec<Route> = Vec::new();
    for rule in rules.iter().filter(|rule| rule.mirror) {
        let named = &as_in_images(&rule.upstream_host);
        if !registries.is_empty() && !registries.contains(named) {
            continue;
        }
        let registry = match &rule.upstream_prefix {
            Some(prefix) => format!("{}/{prefix}", host(named)?),
            None => host(named)?.to_owned(),
        };
        let prefix = if rule.ecr_repository_prefix == "ROOT" { "" } else { rule.ecr_repository_prefix.as_str() };
        if let Some(other) = routes.iter().find(|route| route.registry == registry) {
            let text = format!(
                "rules '{}' and '{}' both mirror {registry}: choose with --registry {registry}=PREFIX",
                other.prefix, rule.ecr_repository_prefix
            );
            return Err(CliError::Usage(text));
        }
        routes.push(Route { registry, prefix: prefix.to_owned() });
    }
    let served =
        |wanted: &str| routes.iter().any(|route| route.registry.split('/').next().is_some_and(|host| host == wanted));
    if let Some(missing) = registries.iter().find(|registry| !served(registry)) {
        return Err(CliError::Usage(format!(
            "no cache rule mirrors '{missing}': `flotilla rule update PREFIX --mirror`"
        )));
    }
    if routes.is_empty() && config.ecr_hosts.is_empty() && !config.has_agent {
        return Err(CliError::Usage("no cache rule is a mirror: `flotilla rule update PREFIX --mirror`".into()));
    }
    routes.sort();
    Ok(routes)
}

pub(super) fn plan(config: &MirrorConfig, engine: Engine, routes: &[Route]) -> MirrorPlan {
    let mut text = HEADER_COMMENT.to_owned();
    for route in routes.iter().filter(|route| !config.ecr_hosts.contains(&route.registry)) {
        text.push_str(&registry(&config.endpoints, route, config.fail_closed));
    }
    for host in &config.ecr_hosts {
        // For a host in `--ecr-hosts`, podman must never fall back to AWS (hence `true`). Only the nodes have that
        // host's images.
        text.push_str(&registry(&config.endpoints, &Route { registry: host.clone(), prefix: String::new() }, true));
    }
    for node in config.nodes_behind_agent() {
        // Pushes ignore mirrors, so they still go to the node.
        let endpoints: Vec<_> = config.agent().into_iter().chain([node]).cloned().collect();
        text.push_str(&registry(&endpoints, &Route { registry: registry_host(node), prefix: String::new() }, true));
    }
    let mut notes = Vec::new();
    if !config.ecr_hosts.is_empty() {
        let hosts = config.ecr_hosts.join(", ");
        notes.push(format!("only pulls of {hosts} are redirected to the nodes: push to a node's own name"));
    }
    if let Some(endpoint) = config.endpoints.iter().find(|endpoint| endpoint.authority().starts_with('[')) {
        notes.push(format!("{WARNING}every pull of podman 4.3 fails on the IPv6 address {endpoint}: use a host name"));
    }
    if config.fail_closed {
        notes
            .push("--fail-closed covers the registries in this file only: others are still pulled directly".to_owned());
    }
    let hosts: Vec<String> = config.nodes().iter().map(registry_host).collect();
    if let Some(ca) = config.ca() {
        let to = "/etc/containers/certs.d/HOST/ca.crt";
        notes.push(format!("the certificate authority is read as {to}: copy {ca} there for {}", hosts.join(", ")));
    }
    if config.authorization.is_some() {
        notes.push(format!("a login is kept in auth.json: `podman login {}`", hosts.join(" ")));
    }
    if let Some(agent) = config.agent() {
        let login = format!("podman login --tls-verify=false {}", registry_host(agent));
        notes.push(format!("images that need a login bypass the agent until you run `{login}`"));
    }
    if engine == Engine::Crio {
        notes.push("`systemctl reload crio` makes CRI-O read it".to_owned());
    }
    MirrorPlan { files: vec![File { name: FILE.to_owned(), content: Content::Text(text), private: false }], notes }
}

/// Returns the endpoint's host in the form needed at the start of an image name.
///
/// A bare host such as `cache` gets its default port, as in `cache:443`. Without a dot or a port, the container engine
/// would take it for part of the repository name.
fn registry_host(endpoint: &crate::Endpoint) -> String {
    match endpoint.authority() {
        host if flotilla_oci::looks_like_host(host) => host.to_owned(),
        host => format!("{host}:{}", if endpoint.is_tls() { 443 } else { 80 }),
    }
}

fn registry(endpoints: &[crate::Endpoint], route: &Route, closed: bool) -> String {
    // The container engine tries the mirrors first, and then the address in its `location` setting. That is normally
    // the upstream registry. With `closed`, the upstream must never be contacted, so the last node is written as the
    // `location` instead.
    let (mirrors, last) = match endpoints.split_last() {
        Some((last, others)) if closed => (others, Some(last)),
        _ => (endpoints, None),
    };
    let at = |endpoint: &crate::Endpoint| {
        let location = format!("{}/{}", registry_host(endpoint), route.prefix);
        let insecure = if endpoint.is_tls() { "" } else { "insecure = true\n" };
        format!("location = {}\n{insecure}", quoted(location.trim_end_matches('/')))
    };
    let mut text = format!("\n[[registry]]\nprefix = {}\n", quoted(&route.registry));
    match last {
        Some(last) => text.push_str(&at(last)),
        None => text.push_str(&format!("location = {}\n", quoted(&route.registry))),
    }
    for mirror in mirrors {
        text.push_str(&format!("[[registry.mirror]]\n{}", at(mirror)));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::{
        super::plan::tests::{config_with_agent, mirror_config},
        *,
    };

    fn rule(prefix: &str, host: &str, before: Option<&str>, mirror: bool) -> CacheRuleOptions {
        CacheRuleOptions {
            ecr_repository_prefix: prefix.into(),
            upstream_host: host.into(),
            upstream_prefix: before.map(str::to_owned),
            mirror,
            ..Default::default()
        }
    }

    fn routes(rules: &[CacheRuleOptions], registries: &[&str]) -> Result<Vec<(String, String)>, CliError> {
        let registries: Vec<String> = registries.iter().map(|registry| (*registry).to_owned()).collect();
        let routes = routes_from_rules(rules, &MirrorConfig { registries, ..mirror_config(&["http://a:5000"]) })?;
        Ok(routes.into_iter().map(|route| (route.registry, route.prefix)).collect())
    }

    #[test]
    fn each_rule_that_mirrors_is_a_route() {
        let rules = [
            rule("quay", "quay.io", None, true),
            rule("team", "quay.io", Some("org/team"), true),
            rule("docker-hub", "registry-1.docker.io", None, true),
            rule("ghcr", "ghcr.io", None, false),
            rule("ROOT", "mcr.microsoft.com", None, true),
        ];
        let pair = |a: &str, b: &str| (a.to_owned(), b.to_owned());
        assert_eq!(
            routes(&rules, &[]).unwrap(),
            [
                pair("docker.io", "docker-hub"),
                pair("mcr.microsoft.com", ""),
                pair("quay.io", "quay"),
                pair("quay.io/org/team", "team")
            ]
        );
        for hub in ["docker.io", "registry-1.docker.io"] {
            assert_eq!(routes(&rules, &[hub]).unwrap(), [pair("docker.io", "docker-hub")]);
        }
        assert!(routes(&rules, &["ghcr.io"]).is_err());
        assert!(routes(&[], &[]).is_err());
        let two = [rule("a", "quay.io", None, true), rule("b", "quay.io", None, true)];
        let error = routes(&two, &[]).unwrap_err().to_string();
        assert!(error.contains("'a'") && error.contains("'b'"), "{error}");
    }

    #[test]
    fn routes_can_be_given_on_the_command_line() {
        let registries = ["docker.io=docker-hub".to_owned(), "quay.io/org=ROOT".to_owned()];
        assert!(are_routes(&registries) && !are_routes(&[]) && !are_routes(&["docker.io".to_owned()]));
        let routes = parse_routes(&registries).unwrap();
        assert_eq!((routes[1].registry.as_str(), routes[1].prefix.as_str()), ("quay.io/org", ""));
        for bad in ["=x", "a b=x", "docker.io=UPPER", "docker.io=a\"b"] {
            assert!(parse_routes(&[bad.to_owned()]).is_err(), "{bad}");
        }
    }

    #[test]
    fn the_agent_is_the_first_mirror_also_of_a_nodes_own_name() {
        let config = MirrorConfig { fail_closed: true, ..config_with_agent(&["https://a:5000"]) };
        let route = [Route { registry: "docker.io".into(), prefix: "docker-hub".into() }];
        assert_eq!(
            plan(&config, Engine::Podman, &route).files[0].content.standalone().strip_prefix(HEADER_COMMENT).unwrap(),
            "\n[[registry]]\nprefix = \"docker.io\"\nlocation = \"a:5000/docker-hub\"\n\
             [[registry.mirror]]\nlocation = \"127.0.0.1:5000/docker-hub\"\ninsecure = true\n\
             \n[[registry]]\nprefix = \"a:5000\"\nlocation = \"a:5000\"\n\
             [[registry.mirror]]\nlocation = \"127.0.0.1:5000\"\ninsecure = true\n"
        );
        assert!(routes_from_rules(&[], &config).unwrap().is_empty(), "a node's own name must not need a cache rule");
    }

    #[test]
    fn the_file_names_nodes_before_the_registry_or_instead_of_it() {
        let route = [Route { registry: "docker.io".into(), prefix: "docker-hub".into() }];
        let open = plan(&mirror_config(&["http://a:5000", "https://b:5000"]), Engine::Podman, &route).files[0]
            .content
            .standalone();
        assert_eq!(
            open.strip_prefix(HEADER_COMMENT).unwrap(),
            "\n[[registry]]\nprefix = \"docker.io\"\nlocation = \"docker.io\"\n\
             [[registry.mirror]]\nlocation = \"a:5000/docker-hub\"\ninsecure = true\n\
             [[registry.mirror]]\nlocation = \"b:5000/docker-hub\"\n"
        );
        let closed = MirrorConfig { fail_closed: true, ..mirror_config(&["http://a:5000", "https://b:5000"]) };
        let closed = plan(&closed, Engine::Crio, &route).files[0].content.standalone();
        assert_eq!(
            closed.strip_prefix(HEADER_COMMENT).unwrap(),
            "\n[[registry]]\nprefix = \"docker.io\"\nlocation = \"b:5000/docker-hub\"\n\
             [[registry.mirror]]\nlocation = \"a:5000/docker-hub\"\ninsecure = true\n"
        );
        toml::from_str::<toml::Table>(&closed).unwrap();
        let own = MirrorConfig { ecr_hosts: vec!["1.example".into()], ..mirror_config(&["http://a:5000"]) };
        assert!(routes_from_rules(&[], &own).unwrap().is_empty(), "ECR hosts must not need a cache rule");
        assert_eq!(
            plan(&own, Engine::Podman, &[]).files[0].content.standalone().strip_prefix(HEADER_COMMENT).unwrap(),
            "\n[[registry]]\nprefix = \"1.example\"\nlocation = \"a:5000\"\ninsecure = true\n"
        );
        let short = plan(&mirror_config(&["https://cache"]), Engine::Podman, &route).files[0].content.standalone();
        assert!(short.contains("\"cache:443/docker-hub\""), "{short}");
        assert!(plan(&mirror_config(&["https://[fd00::1]:5000"]), Engine::Podman, &route).notes[0].contains("IPv6"));
        let root = [Route { registry: "docker.io".into(), prefix: String::new() }];
        assert!(
            plan(&mirror_config(&["http://a:5000"]), Engine::Podman, &root).files[0]
                .content
                .standalone()
                .contains("\"a:5000\"")
        );
    }
}
