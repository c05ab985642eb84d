//! Reads the hosts.toml files below containerd's `config_path`.

use std::path::{Path, PathBuf};

use flotilla_base::Secret;
use toml::{Table, Value};

use crate::{client::transport::Endpoint, files::input};

/// How containerd connects to one node: the endpoint, the certificate authority to trust, and the login.
#[derive(Clone, Debug)]
pub(super) struct Target {
    pub(super) endpoint: Endpoint,
    pub(super) ca_file: Option<PathBuf>,
    pub(super) authorization: Option<Secret>,
}

/// Returns the hosts.toml that containerd uses for `host`, and the nodes that it lists, in order.
pub(super) fn targets(folders: &[PathBuf], host: &str) -> Result<(PathBuf, Vec<Target>), String> {
    let names = [host.replace(':', "_") + "_", host.to_owned(), "_default".to_owned()];
    let candidates =
        folders.iter().flat_map(|folder| names.iter().map(move |name| folder.join(name).join("hosts.toml")));
    let Some(file) = candidates.into_iter().find(|file| file.is_file()) else {
        let folders: Vec<String> = folders.iter().map(|folder| folder.display().to_string()).collect();
        let text = "neither _default/hosts.toml nor";
        return Err(format!(
            "{}: {text} {host}/hosts.toml exists: `flotilla mirror containerd --output` creates it",
            folders.join(":")
        ));
    };
    let hosts = read(&file)?;
    if !hosts.contains_key("host") {
        return Err(format!(
            "{} has no [host] table, so containerd 1.x ignores it and asks the registry itself: run `flotilla mirror \
             containerd --output` again",
            file.display()
        ));
    }
    let folder = file.parent().unwrap_or(Path::new("/")).to_owned();
    let tables = hosts.get("host").and_then(Value::as_table).into_iter().flatten();
    let mut targets: Vec<Target> = tables.filter_map(|(url, table)| target(url, table.as_table(), &folder)).collect();
    // The `server` key normally names the upstream registry, which is not checked. With `--fail-closed` or
    // `--ecr-hosts`, `flotilla mirror` writes a Flotilla node there instead, so check that node too. A top-level
    // `capabilities` key marks this case. A `server` that is also among the hosts is there for pushes.
    if let Some(url) = hosts.get("server").and_then(Value::as_str).filter(|_| hosts.contains_key("capabilities")) {
        let server = target(url, Some(&hosts), &folder);
        let server = server.filter(|server| targets.iter().all(|host| host.endpoint != server.endpoint));
        targets.extend(server);
    }
    if targets.is_empty() {
        return Err(format!("{} names no host", file.display()));
    }
    Ok((file, targets))
}

fn target(url: &str, table: Option<&Table>, folder: &Path) -> Option<Target> {
    let endpoint = url.parse().ok()?;
    let ca = table.and_then(|table| match table.get("ca")? {
        Value::Array(files) => files.first()?.as_str(),
        file => file.as_str(),
    });
    let header = table.and_then(|table| {
        let header = table.get("header")?.as_table()?;
        let (_, value) = header.iter().find(|(name, _)| name.eq_ignore_ascii_case("authorization"))?;
        match value {
            Value::Array(values) => values.first()?.as_str(),
            value => value.as_str(),
        }
    });
    Some(Target {
        endpoint,
        ca_file: ca.map(|file| folder.join(file)),
        authorization: header.map(|value| Secret::from(value.to_owned())),
    })
}

pub(super) fn read(file: &Path) -> Result<Table, String> {
    let text = input::file(file, input::DOCUMENT_LIMIT).map_err(|error| format!("{}: {error}", file.display()))?;
    // Report only the error message, not the offending line, which may contain an authorization header.
    toml::from_str(&text).map_err(|error| format!("{} is not TOML: {}", file.display(), error.message()))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::{super::super::write::tests::Folder, *};

    #[test]
    fn the_registrys_own_file_comes_before_the_default() {
        let folder = Folder::new("targets");
        let put = |name: &str, text: &str| {
            fs::create_dir_all(folder.path(name)).unwrap();
            fs::write(folder.path(name).join("hosts.toml"), text).unwrap();
        };
        let folders = [folder.path("")];
        assert!(targets(&folders, "quay.io").unwrap_err().contains("_default/hosts.toml"));
        put(
            "_default",
            "server = \"https://b\"\ncapabilities = [\"pull\"]\n[host.\"http://a:5000\"]\nca = \"x.pem\"\n[host.\"http://a:5000\".header]\nAuthorization = \"Basic eA==\"",
        );
        put("docker.io", "server = \"https://registry-1.docker.io\"\n[host.\"http://c:5000\"]");
        let (file, found) = targets(&folders, "quay.io").unwrap();
        assert!(file.ends_with("_default/hosts.toml"));
        let named: Vec<String> = found.iter().map(|target| target.endpoint.to_string()).collect();
        assert_eq!(named, ["http://a:5000", "https://b"]);
        assert_eq!(found[0].ca_file.as_deref(), Some(folder.path("_default/x.pem").as_path()));
        assert_eq!(found[0].authorization.as_ref().unwrap().expose(), b"Basic eA==");
        let (_, found) = targets(&folders, "docker.io").unwrap();
        assert_eq!((found.len(), found[0].endpoint.authority()), (1, "c:5000"));
        put("ghcr.io", "server = \"https://b\"\ncapabilities = [\"pull\"]\n");
        assert!(targets(&folders, "ghcr.io").unwrap_err().contains("no [host] table"));
    }
}
