//! Starts a node in this process for the command `flotilla dev`. The rest of that command is in the crate
//! `flotilla-dev`.

use std::net::Ipv4Addr;

use flotilla_dev::{DevArguments, Next, layout, single};
use flotilla_server::BindError;

use crate::{
    Config,
    config::LogFormat,
    node::{self, NodeError, RunOptions},
    serve::{self, ServeArguments},
};

/// Runs `flotilla dev` until it is stopped.
///
/// # Errors
/// Any [`NodeError`].
pub fn run(arguments: &DevArguments, max_level: u16) -> Result<(), NodeError> {
    match flotilla_dev::run(arguments)? {
        Next::Exit => Ok(()),
        Next::RunSingle => run_single(arguments, max_level),
        Next::Serve { config, credentials } => {
            let arguments = ServeArguments {
                config: Some(config),
                file_only: true,
                init: false,
                join: vec![],
                token_file: None,
                credentials: Some(credentials),
                default_rules: false,
                import_by_rule: false,
                until_stdin_ends: false,
            };
            serve::run(&arguments, max_level)
        }
    }
}

fn run_single(arguments: &DevArguments, max_level: u16) -> Result<(), NodeError> {
    let config = config(arguments)?;
    // Remove the file with the URL of an earlier run, so that clients do not use an outdated URL. The node writes a new
    // file once it is serving.
    single::remove_endpoint(&arguments.data);
    let plan =
        RunOptions { credentials: arguments.data.join("credentials"), init: true, ..RunOptions::of(config, max_level) };
    let outcome = node::run(plan, async |ready| {
        let url = ready.addresses.first().map(|address| ready.url(*address)).unwrap_or_default();
        let mirror_urls: Vec<_> = ready.mirror_addresses.iter().map(|address| ready.url(*address)).collect();
        Ok(single::announce(arguments, &ready.local_node(), &url, &mirror_urls, ready.storage_max).await?)
    });
    single::remove_endpoint(&arguments.data);
    match outcome {
        Err(NodeError::Bind(BindError::Busy(address))) => Err(NodeError::Usage(single::port_busy_message(address))),
        outcome => outcome,
    }
}

fn config(arguments: &DevArguments) -> Result<Config, NodeError> {
    let mut config = Config::for_folder(arguments.data.join("n1"));
    config.http.listen = vec![(Ipv4Addr::LOCALHOST, arguments.port).into()];
    config.http.drain_delay_seconds = 0;
    config.mirror.listen = arguments.mirror_port.map(|port| (Ipv4Addr::LOCALHOST, port).into()).into_iter().collect();
    config.storage.max_bytes = Some(arguments.max_bytes);
    config.storage.reserve = Some(layout::RESERVE);
    config.access.anonymous.pull = true;
    if arguments.log_json {
        config.log.format = LogFormat::Json;
    }
    if let Some(seconds) = arguments.tag_ttl_seconds {
        config.pull.revalidate_after_seconds = seconds;
    }
    for (host, url) in layout::upstreams(&arguments.upstream)? {
        config.rules.allowed_upstreams.push(host.clone());
        config.upstream.hosts.entry(host).or_default().base_url = Some(url);
    }
    Ok(config)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use clap::Parser;
    use flotilla_dev::layout::{RESERVE, config_file, plan, write};
    use flotilla_runtime::Host;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        dev: DevArguments,
    }

    fn arguments(data: &Path, more: &[&str]) -> DevArguments {
        let data = data.display().to_string();
        Line::parse_from(["dev", "--data", data.as_str()].iter().chain(more)).dev
    }

    #[test]
    fn each_generated_config_file_is_valid() {
        let dir = tempfile::tempdir().unwrap();
        let more = [
            "--port",
            "0",
            "--mirror-port",
            "0",
            "--upstream",
            "r.example:5=http://127.0.0.1:9/x",
            "--regions",
            "r1,r2",
        ];
        let arguments = arguments(dir.path(), &more);
        let nodes = plan(&arguments, 3).unwrap();
        write(&Host::system(), &arguments, &nodes).unwrap();
        let places: Vec<(&str, &str)> = nodes.iter().map(|node| (node.region.as_str(), node.zone.as_str())).collect();
        assert_eq!(places, [("r1", "a"), ("r2", "a"), ("r1", "b")]);
        for node in &nodes {
            let config = Config::read(Some(&config_file(dir.path(), &node.name))).unwrap();
            assert_eq!((&config.node.name, &config.http.listen), (&node.name, &vec![node.http]));
            assert_eq!(config.cluster.join.len(), if node.name == "n1" { 0 } else { 2 });
            assert_eq!(config.storage.max_bytes, Some(arguments.max_bytes));
            assert_eq!(config.storage.reserve, Some(RESERVE));
            assert_eq!(
                config.upstream.hosts["r.example:5"].base_url.as_ref().unwrap().as_str(),
                "http://127.0.0.1:9/x"
            );
        }
    }
}
