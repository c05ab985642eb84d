//! Types that all engines share: the requested mirror configuration and the files generated from it.

use std::path::{Path, PathBuf};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use flotilla_base::Secret;

use super::docker;
use crate::{client::transport::Endpoint, error::CliError, files::input, settings::ini};

/// The first line of every generated file whose format allows comments. It identifies files that this command wrote.
pub(super) const HEADER_COMMENT: &str =
    "# Written by `flotilla mirror`; the same command with --remove puts back what was here before.\n";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Engine {
    Docker,
    Containerd,
    Podman,
    Crio,
    K3s,
}

impl Engine {
    /// Returns the default of `--agent`. docker does not name the registry, so it needs the agent's mirror listener.
    pub(super) const fn default_agent(self) -> &'static str {
        match self {
            Self::Docker => "http://127.0.0.1:5001",
            _ => "http://127.0.0.1:5000",
        }
    }

    /// Returns the container engine's default configuration folder. It is only shown to the user: files are written
    /// only to the folder given with `--output`.
    pub(super) const fn folder(self) -> &'static str {
        match self {
            Self::Docker => "/etc/docker",
            Self::Containerd => "/etc/containerd/certs.d",
            Self::Podman | Self::Crio => "/etc/containers/registries.conf.d",
            Self::K3s => "/etc/rancher/k3s",
        }
    }
}

/// The mirror configuration that the command's options request.
pub(super) struct MirrorConfig {
    /// The agent, if any, and then at least one node, in the order in which the engine should try them.
    pub(super) endpoints: Vec<Endpoint>,
    /// Whether the first endpoint is this machine's agent.
    pub(super) has_agent: bool,
    /// The values of `--registry`. If empty, all registries are mirrored.
    pub(super) registries: Vec<String>,
    /// Amazon ECR host names whose pulls should go to the nodes instead of to AWS.
    pub(super) ecr_hosts: Vec<String>,
    pub(super) fail_closed: bool,
    pub(super) ca: Option<PathBuf>,
    /// The value of the `Authorization` header to send to the nodes.
    pub(super) authorization: Option<Secret>,
    /// Whether the files are printed rather than written.
    pub(super) print_only: bool,
}

impl MirrorConfig {
    pub(super) fn agent(&self) -> Option<&Endpoint> {
        self.endpoints.first().filter(|_| self.has_agent)
    }

    pub(super) fn nodes(&self) -> &[Endpoint] {
        &self.endpoints[usize::from(self.has_agent)..]
    }

    /// Returns the nodes whose own image names, such as `NODE/team/app`, need an entry that leads to the agent.
    pub(super) fn nodes_behind_agent(&self) -> impl Iterator<Item = &Endpoint> {
        let has_entry = |node: &Endpoint| {
            let mut named = self.registries.iter().chain(&self.ecr_hosts);
            named.any(|registry| registry.split('=').next() == Some(node.authority()))
        };
        self.nodes().iter().filter(move |node| self.has_agent && !has_entry(node))
    }

    /// Returns the `Authorization` value, or a placeholder if the files are printed, so that the secret never reaches
    /// the terminal.
    pub(super) fn authorization(&self) -> Option<&str> {
        let value = self.authorization.as_ref()?.expose_str()?;
        Some(if self.print_only { "<from the authorization file; --output puts it in>" } else { value })
    }

    pub(super) fn ca(&self) -> Option<String> {
        self.ca.as_ref().map(|file| file.display().to_string())
    }
}

#[derive(Debug)]
pub(super) struct MirrorPlan {
    pub(super) files: Vec<File>,
    /// Warnings and manual steps to show to the user.
    pub(super) notes: Vec<String>,
}

#[derive(Debug)]
pub(super) struct File {
    /// The path relative to the engine's configuration folder.
    pub(super) name: String,
    pub(super) content: Content,
    /// Whether only the file's owner may read it.
    pub(super) private: bool,
}

#[derive(Debug)]
pub(super) enum Content {
    Text(String),
    /// The `registry-mirrors` to merge into daemon.json. Its other keys are kept.
    DockerMirrors(Vec<String>),
}

impl Content {
    /// Returns the content of the file when there is no existing file to merge with.
    pub(super) fn standalone(&self) -> String {
        match self {
            Self::Text(text) => text.clone(),
            Self::DockerMirrors(mirrors) => docker::render(serde_json::Map::new(), mirrors),
        }
    }
}

/// Validates a host with an optional port, which is then safe to use as a folder name.
pub(super) fn host(text: &str) -> Result<&str, CliError> {
    let plain = |c: u8| c.is_ascii_alphanumeric() || b".-:[]".contains(&c);
    let begins = text.bytes().next().is_some_and(|c| c.is_ascii_alphanumeric() || c == b'[');
    if begins && text.len() <= 261 && text.bytes().all(plain) {
        Ok(text)
    } else {
        Err(CliError::Usage(format!("'{text}' is not a registry's host")))
    }
}

/// Spells `registry` as the names of images do. Docker Hub is `docker.io` there, whereas rules show the host of its
/// API. A following `/PATH` or `=PREFIX` is kept.
pub(super) fn as_in_images(registry: &str) -> String {
    match registry.split_at(registry.find(['/', '=']).unwrap_or(registry.len())) {
        ("registry-1.docker.io" | "index.docker.io", rest) => format!("docker.io{rest}"),
        _ => registry.to_owned(),
    }
}

/// Reads the `Authorization` value from `file`, or builds it from the `USER:PASSWORD` or access key in that file.
pub(super) fn authorization(file: &Path) -> Result<Secret, CliError> {
    let read = input::secret(file, input::DOCUMENT_LIMIT)?;
    let key = access_key(&read);
    let line = key.as_deref().unwrap_or(read.trim());
    let printable = !line.is_empty() && line.bytes().all(|c| (b' '..=b'~').contains(&c));
    let value = match line.split_once(' ') {
        _ if !printable => None,
        Some((scheme, _)) if ["basic", "bearer"].contains(&scheme.to_ascii_lowercase().as_str()) => {
            Some(line.to_owned())
        }
        None if line.contains(':') => Some(format!("Basic {}", BASE64_STANDARD.encode(line))),
        _ => None,
    };
    let wrong = || {
        let text = format!("{} holds neither an access key, USER:PASSWORD nor an Authorization header", file.display());
        CliError::Usage(text)
    };
    value.map(Secret::from).ok_or_else(wrong)
}

/// Returns `ID:SECRET` from an AWS credentials file, such as one written by `flotilla key create --output`.
fn access_key(text: &str) -> Option<String> {
    let profile = ini::section(text, "default")?;
    Some(format!("{}:{}", ini::value(&profile, "aws_access_key_id")?, ini::value(&profile, "aws_secret_access_key")?))
}

#[cfg(test)]
pub(super) mod tests {
    use std::fs;

    use super::*;

    pub(crate) fn mirror_config(endpoints: &[&str]) -> MirrorConfig {
        MirrorConfig {
            endpoints: endpoints.iter().map(|endpoint| endpoint.parse().unwrap()).collect(),
            has_agent: false,
            registries: Vec::new(),
            ecr_hosts: Vec::new(),
            fail_closed: false,
            ca: None,
            authorization: None,
            print_only: false,
        }
    }

    pub(crate) fn config_with_agent(nodes: &[&str]) -> MirrorConfig {
        MirrorConfig { has_agent: true, ..mirror_config(&[&["http://127.0.0.1:5000"], nodes].concat()) }
    }

    #[test]
    fn host_names_that_look_like_paths_are_rejected() {
        for good in ["docker.io", "registry.example:5000", "[::1]:5000", "10.0.0.1"] {
            assert!(host(good).is_ok(), "{good}");
        }
        for bad in ["", "..", ".", "a/b", "../x", "-x", "a b", "_default", "a\u{0}b"] {
            assert!(host(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn an_authorization_file_holds_a_login_or_a_header() {
        let folder = super::super::write::tests::Folder::new("authorization");
        let read = |text: &str| {
            let file = folder.path("a");
            fs::write(&file, text).unwrap();
            authorization(&file).ok().and_then(|secret| secret.expose_str().map(str::to_owned))
        };
        assert_eq!(read("AWS:token\n").as_deref(), Some("Basic QVdTOnRva2Vu"));
        assert_eq!(read("Bearer abc").as_deref(), Some("Bearer abc"));
        let key = "[default]\naws_access_key_id = AWS\naws_secret_access_key = token\n";
        assert_eq!(read(key).as_deref(), Some("Basic QVdTOnRva2Vu"));
        for bad in ["", "word", "[default]\naws_access_key_id = AWS\n", "Digest x", "a:b\nc:d"] {
            assert_eq!(read(bad), None, "{bad}");
        }
    }
}
