//! `flotilla mirror`: generates the configuration that makes a container engine pull through the nodes, and checks that
//! pulls arrive there.
//!
//! The files are printed, or written with `--output`. Nothing outside the `--output` folder is touched.

mod ca;
mod check;
mod containerd;
mod docker;
mod fallback;
mod k3s;
mod plan;
mod podman;
#[cfg(test)]
mod tests;
mod write;

use std::{collections::BTreeSet, path::PathBuf};

use clap::{Args, Subcommand};
use flotilla_aws::flotilla::{ListNodes, ListNodesInput};
use serde_json::json;

pub use self::check::CheckOptions;
use self::plan::{Engine, MirrorConfig, MirrorPlan};
use crate::{
    client::transport::Endpoint,
    error::CliError,
    options::ClientOptions,
    registry::rule,
    session,
    session::{Report, Session, WARNING},
    settings::Environment,
};

#[derive(Subcommand, Clone, Debug)]
pub enum MirrorCommand {
    /// Configure docker to pull Docker Hub images through the nodes (`registry-mirrors` in daemon.json)
    #[command(after_long_help = "The endpoint is the mirror's own listener: [mirror] listen (or hosts) in the node's \
        configuration. docker asks its mirrors for Docker Hub's images only, and Docker Hub itself when they fail. \
        It sends its Docker Hub login to a mirror, so use https:// for a node on another machine.\n\n\
        Example:\n  \
        flotilla mirror docker --endpoint https://10.0.0.7:5001 --output /etc/docker")]
    Docker(MirrorOptions),
    /// Configure containerd to pull from every registry through the nodes (certs.d/…/hosts.toml); this also covers
    /// Kubernetes and nerdctl
    #[command(after_long_help = "Examples:\n  \
        flotilla mirror containerd --endpoint https://10.0.0.7:5000 --ca /etc/flotilla/ca.pem\n  \
        flotilla mirror containerd --endpoint http://a:5000 --endpoint http://b:5000 --output \
        /etc/containerd/certs.d\n  \
        flotilla mirror containerd --endpoint https://a.example --fallback-region eu-west-1\n  \
        flotilla mirror containerd --endpoint https://a.example --agent\n  \
        flotilla mirror containerd --registry docker.io --registry quay.io --fail-closed\n  \
        flotilla mirror containerd --ecr-hosts 123456789012.dkr.ecr.eu-west-1.amazonaws.com")]
    Containerd(MirrorOptions),
    /// Configure podman, buildah and skopeo for the registries that cache rules mirror (registries.conf.d)
    #[command(
        after_long_help = "Asks the node for its rules with --mirror, or takes them from --registry HOST=PREFIX.\n\n\
        Examples:\n  \
        flotilla mirror podman --output /etc/containers/registries.conf.d\n  \
        flotilla mirror podman --endpoint http://10.0.0.7:5000 --registry docker.io=docker-hub"
    )]
    Podman(MirrorOptions),
    /// Configure CRI-O, which uses the same file as podman (registries.conf.d)
    Crio(MirrorOptions),
    /// Configure k3s or RKE2 to pull from every registry through the nodes (registries.yaml)
    #[command(after_long_help = "Example:\n  \
        flotilla mirror k3s --endpoint http://10.0.0.7:5000 --output /etc/rancher/k3s")]
    K3s(MirrorOptions),
    /// Check whether containerd on this machine is set up, and whether a pull reaches the nodes
    #[command(after_long_help = "Examples:\n  \
        flotilla mirror check\n  \
        flotilla mirror check --endpoint http://10.0.0.7:5000 --image quay.io/prometheus/node-exporter:latest")]
    Check(CheckOptions),
}

#[derive(Args, Clone, Debug, Default)]
pub struct MirrorOptions {
    /// Pull through this machine's `flotilla agent`, and from the nodes if it fails; default: http://127.0.0.1:5000.
    /// docker needs the agent's --mirror-listen address; default: http://127.0.0.1:5001
    #[arg(long, value_name = "URL")]
    pub agent: Option<Option<Endpoint>>,
    /// Mirror only this registry; may be repeated. For podman and CRI-O you can write HOST=PREFIX, where PREFIX is the
    /// prefix of the cache rule to use
    #[arg(long, value_name = "HOST")]
    pub registry: Vec<String>,
    /// Amazon ECR host names to redirect to the nodes, with no fallback to AWS; each must be in the nodes'
    /// http.ecr_hosts. Separated by commas, or repeated
    #[arg(long, value_name = "HOST", value_delimiter = ',')]
    pub ecr_hosts: Vec<String>,
    /// Fall back to the nodes of this region if no endpoint answers; their addresses are looked up in the cluster. May
    /// be repeated
    #[arg(long, value_name = "REGION")]
    pub fallback_region: Vec<String>,
    /// If no node answers, fail the pull instead of falling back to the upstream registry
    #[arg(long)]
    pub fail_closed: bool,
    /// Path from which the container engine reads the nodes' certificate authority (PEM)
    #[arg(long, value_name = "FILE")]
    pub ca: Option<PathBuf>,
    /// File with the login for the nodes: a key from `key create --output`, USER:PASSWORD, or an Authorization header
    #[arg(long, value_name = "FILE")]
    pub authorization_file: Option<PathBuf>,
    /// Write the files into this folder instead of printing them; a backup of each replaced file is kept next to it
    #[arg(long = "output", short = 'o', value_name = "DIR")]
    pub write: Option<PathBuf>,
    /// Undo an earlier --output, and restore the files that it replaced
    #[arg(long, requires = "write")]
    pub remove: bool,
}

pub(crate) async fn run(
    command: &MirrorCommand,
    options: &ClientOptions,
    environment: &Environment,
) -> Result<Report, CliError> {
    let (engine, mirror) = match command {
        MirrorCommand::Docker(mirror) => (Engine::Docker, mirror),
        MirrorCommand::Containerd(mirror) => (Engine::Containerd, mirror),
        MirrorCommand::Podman(mirror) => (Engine::Podman, mirror),
        MirrorCommand::Crio(mirror) => (Engine::Crio, mirror),
        MirrorCommand::K3s(mirror) => (Engine::K3s, mirror),
        MirrorCommand::Check(check) => return check::run(check, options, environment).await,
    };
    let folder = mirror.write.as_ref().map(|folder| environment.path(folder));
    if let Some(folder) = folder.as_ref().filter(|_| mirror.remove) {
        let removed = write::remove(engine, folder)?;
        let note = (engine == Engine::Docker)
            .then(|| format!("{WARNING}restart docker, because a reload can keep the mirror"));
        return Ok(report(options, removed, Vec::from_iter(note)));
    }
    let mut mirror_config = config(engine, mirror, options, environment)?;
    let ca_warning = check_ca(&mirror_config, options, environment)?;
    // Trust the `--ca` certificate for this command's own requests too. The option is meant for the container engine,
    // but this command connects to the same nodes to fetch rules and regions.
    let usable_ca = mirror_config.ca.clone().filter(|_| ca_warning.is_none());
    let options = &ClientOptions { ca_file: options.ca_file.clone().or(usable_ca), ..options.clone() };
    if !mirror.fallback_region.is_empty() {
        if engine == Engine::Docker {
            let text = "docker needs the mirror listeners, whose addresses nodes do not report: add those of the \
                 other region with --endpoint";
            return Err(CliError::Usage(text.into()));
        }
        add_fallbacks(&mut mirror_config, &mirror.fallback_region, options, environment).await?;
    }
    let plan = match engine {
        Engine::Docker => docker::plan(&mirror_config)?,
        Engine::Containerd => containerd::plan(&mirror_config, folder.as_deref())?,
        Engine::K3s => k3s::plan(&mirror_config)?,
        Engine::Podman | Engine::Crio => {
            let routes = if podman::are_routes(&mirror_config.registries) {
                podman::parse_routes(&mirror_config.registries)?
            } else {
                let rules = call_first_reachable(&mirror_config, options, environment, async |session: &Session| {
                    rule::describe(session, None).await
                });
                podman::routes_from_rules(&rules.await?, &mirror_config)?
            };
            podman::plan(&mirror_config, engine, &routes)
        }
    };
    let MirrorPlan { files, mut notes } = plan;
    if !mirror.fallback_region.is_empty() {
        let regions = mirror.fallback_region.join(", ");
        notes.push(format!("the current nodes of {regions} are listed: run this again when they change"));
    }
    if mirror_config.authorization.is_some() && mirror_config.nodes().iter().any(|node| !node.is_tls()) {
        let text = "nodes refuse logins over http:// from other machines, unless http.allow_plaintext is set";
        notes.push(text.to_owned());
    }
    notes.extend(ca_warning);
    notes.extend(plain_http_warning(&mirror_config, engine));
    match folder {
        Some(folder) => {
            let written = files.iter().map(|file| write::install(&folder, file)).collect::<Result<Vec<_>, _>>()?;
            if engine == Engine::Containerd {
                notes.extend(containerd::open_registries_warning(&mirror_config, &folder));
            }
            Ok(report(options, written, notes))
        }
        None => Ok(show(options, engine, &files, notes)),
    }
}

fn config(
    engine: Engine,
    mirror: &MirrorOptions,
    options: &ClientOptions,
    environment: &Environment,
) -> Result<MirrorConfig, CliError> {
    let mut endpoints: Vec<Endpoint> = Vec::new();
    for text in &options.endpoint {
        let endpoint = crate::settings::parse_endpoint_option(text)?;
        if !endpoints.contains(&endpoint) {
            endpoints.push(endpoint);
        }
    }
    if endpoints.is_empty() {
        endpoints.push(crate::settings::find_endpoint(None, environment)?);
    }
    if let Some(given) = &mirror.agent {
        let agent = given.clone().unwrap_or_else(|| engine.default_agent().parse().expect("a valid URL"));
        if endpoints.contains(&agent) {
            let text = format!("{agent} is both the agent and a node: give the nodes to fall back to with --endpoint");
            return Err(CliError::Usage(text));
        }
        endpoints.insert(0, agent);
    }
    let ecr_hosts = distinct(&mirror.ecr_hosts);
    ecr_hosts.iter().try_for_each(|name| plan::host(name).map(drop))?;
    let mut registries = distinct(&mirror.registry);
    for spelled in mirror.registry.iter().map(|registry| plan::as_in_images(registry)) {
        if registries.iter().all(|registry| registry.split('=').next() != spelled.split('=').next()) {
            registries.push(spelled);
        }
    }
    let authorization = mirror.authorization_file.as_ref().map(|file| plan::authorization(&environment.path(file)));
    Ok(MirrorConfig {
        endpoints,
        has_agent: mirror.agent.is_some(),
        registries,
        ecr_hosts,
        fail_closed: mirror.fail_closed,
        // Make the path absolute, because engines resolve a relative path from their own folder.
        ca: mirror.ca.as_ref().map(|file| environment.path(file)),
        authorization: authorization.transpose()?,
        print_only: mirror.write.is_none(),
    })
}

fn distinct(names: &[String]) -> Vec<String> {
    let mut seen = BTreeSet::new();
    names.iter().filter(|name| seen.insert(*name)).cloned().collect()
}

/// Checks the `--ca` file, and returns a warning to show, if any.
///
/// An unusable file is normally an error. If the configuration is only printed, it is just a warning. The output may be
/// meant for another machine, which has the file.
fn check_ca(
    config: &MirrorConfig,
    options: &ClientOptions,
    environment: &Environment,
) -> Result<Option<String>, CliError> {
    let Some(file) = &config.ca else {
        let is_needed = config.endpoints.iter().any(Endpoint::is_tls);
        let own = environment.ca_file(options.ca_file.as_deref()).filter(|_| is_needed);
        let warning = |file: PathBuf| {
            format!("{WARNING}only this command trusts {}: --ca passes it on to the engine", file.display())
        };
        return Ok(own.map(warning));
    };
    match ca::check(file).map_err(CliError::from) {
        Err(error) if config.print_only => Ok(Some(format!("{WARNING}--ca: {}", error.chain()))),
        checked => checked.map(|()| None),
    }
}

fn plain_http_warning(config: &MirrorConfig, engine: Engine) -> Option<String> {
    let exposed = config.endpoints.iter().filter(|endpoint| !endpoint.is_tls() && !fallback::is_loopback(endpoint));
    let exposed: Vec<String> = exposed.map(ToString::to_string).collect();
    let risk = match engine {
        Engine::Docker => "docker sends its Docker Hub login to a mirror, and anybody on the network can read it",
        _ => "anybody on the network can read logins and images, and replace the image of a tag",
    };
    (!exposed.is_empty()).then(|| format!("{WARNING}plain HTTP to {}: {risk}. Use https://", exposed.join(", ")))
}

/// Adds the nodes in `regions` as fallbacks, by appending them to `config.endpoints`. They are added region by region,
/// in the given order.
async fn add_fallbacks(
    config: &mut MirrorConfig,
    regions: &[String],
    options: &ClientOptions,
    environment: &Environment,
) -> Result<(), CliError> {
    let input = ListNodesInput { include_gone: false };
    let nodes = call_first_reachable(config, options, environment, async |session: &Session| {
        session.call::<ListNodes>(&input).await
    })
    .await?
    .nodes;
    let on_this_machine = config.nodes().iter().all(fallback::is_loopback);
    for region in regions {
        for endpoint in fallback::endpoints(&nodes, region, on_this_machine)? {
            if !config.endpoints.contains(&endpoint) {
                config.endpoints.push(endpoint);
            }
        }
    }
    Ok(())
}

/// Runs `call` against each node in turn, and returns the result from the first one that is reachable.
async fn call_first_reachable<T>(
    config: &MirrorConfig,
    options: &ClientOptions,
    environment: &Environment,
    call: impl AsyncFn(&Session) -> Result<T, CliError>,
) -> Result<T, CliError> {
    let mut unreachable = None;
    for endpoint in config.nodes() {
        let session = Session::with(Some(&endpoint.to_string()), options, environment)?;
        match call(&session).await {
            Err(error) if error.code() == 3 => unreachable = Some(error),
            answer => return answer,
        }
    }
    Err(unreachable.unwrap_or_else(|| CliError::Usage("no endpoint is given".into())))
}

fn report(options: &ClientOptions, lines: Vec<write::FileChange>, notes: Vec<String>) -> Report {
    let text = if options.json {
        let shown: Vec<_> = lines.iter().map(|done| json!({ "file": done.path, "outcome": done.outcome })).collect();
        session::json(&json!({ "files": shown }))
    } else {
        lines.iter().map(|done| format!("{} {}\n", done.outcome, done.path.display())).collect()
    };
    Report { text, notes, outcome: Ok(()) }
}

fn show(options: &ClientOptions, engine: Engine, files: &[plan::File], notes: Vec<String>) -> Report {
    let at = |file: &plan::File| format!("{}/{}", engine.folder(), file.name);
    let text = if options.json {
        let shown: Vec<_> =
            files.iter().map(|file| json!({ "file": at(file), "content": file.content.standalone() })).collect();
        session::json(&json!({ "files": shown }))
    } else {
        let verb = if engine == Engine::Docker { "merge into " } else { "" };
        files.iter().map(|file| format!("# {verb}{}\n{}\n", at(file), file.content.standalone())).collect()
    };
    Report { text, notes, outcome: Ok(()) }
}
