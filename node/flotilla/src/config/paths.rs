//! Checks every path that a configuration names, for `flotilla config check`. Files are read with the same code that a
//! node uses, so the results cannot differ. Nothing is created, and no program is run.

use std::{env, error::Error, fs, io, path::Path};

use flotilla_api::TlsConfig;
use flotilla_base::causes;
use flotilla_peer::BootstrapSecret;
use flotilla_recovery::root_keys;
use flotilla_runtime::Host;
use flotilla_scanner::ScanningConfig;
use flotilla_storage::data_folder;
use flotilla_upstream::Upstreams;
use prometheus_client::registry::Registry;
use rustix::fs::{Access, access};

use super::Config;
use crate::{assemble::external_keys, member, passphrase};

impl Config {
    /// Returns one message for each key whose path cannot be used.
    pub(crate) async fn path_problems(&self) -> Vec<String> {
        let host = Host::system();
        let mut problems = Vec::new();
        let mut note = |key: &str, outcome: Result<(), String>| {
            problems.extend(outcome.err().map(|reason| format!("{key}: {reason}")));
        };
        let data_dir = &self.node.data_dir;
        note("node.data_dir", writable_folder(data_dir));
        // Skip a pipe: reading it would consume the passphrase that the node needs.
        let is_pipe = |file: &Path| fs::metadata(file).is_ok_and(|found| !found.is_file() && !found.is_dir());
        if self.node.keyring_passphrase_file.as_deref().is_some_and(|file| !is_pipe(file)) {
            let key = "node.keyring_passphrase_file";
            let outcome = reason(passphrase::read(&self.node).await);
            note(key, outcome.map_err(|reason| reason.replace(&format!("{key}: "), "")));
        }
        if let Some(program) = self.node.keyring_passphrase_command.first() {
            note("node.keyring_passphrase_command", executable(program));
        }
        // Operators delete the token once the node has joined, so check it only before that.
        if self.cluster.join_token_file.is_some() && !data_folder::has_joined(data_dir) {
            note("cluster.join_token_file", reason(member::join_token(&host, self)));
        }
        if let Some(file) = &self.cluster.bootstrap_secret_file {
            note("cluster.bootstrap_secret_file", reason(BootstrapSecret::read(&host, file).await));
        }
        if let Some(file) = self.cluster.root_credentials_file.as_ref().filter(|_| !data_folder::has_joined(data_dir)) {
            // A missing file is created with the cluster. It must not be created here.
            let outcome =
                if file.exists() { reason(root_keys::load_or_generate(&host, file)) } else { writable_file(file) };
            note("cluster.root_credentials_file", outcome);
        }
        if let Some(TlsConfig::Files(files)) = &self.http.tls {
            note("http.tls", reason(files.check()));
        }
        let upstreams = Upstreams::new(host.clone(), self.upstream.clone(), &mut Registry::default());
        if let Ok(upstreams) = &upstreams {
            note("kms.endpoint", external_keys::connect(&host, &self.kms, upstreams).map(drop).map_err(str::to_owned));
        }
        note("upstream", reason(upstreams));
        if let Some(file) = &self.kms.credentials_file {
            note("kms.credentials_file", external_keys::credentials(file).map(drop));
        }
        for issuer in &self.access.oidc {
            note("access.oidc.jwks_file", issuer.check_keys_file(&host));
        }
        if let Some(file) = &self.events.file {
            note("events.file", writable_file(&data_dir.join(file)));
        }
        if self.scanning.enabled && self.scanning.trivy != ScanningConfig::default().trivy {
            note("scanning.trivy", executable(&self.scanning.trivy.to_string_lossy()));
        }
        problems
    }
}

fn reason<T>(outcome: Result<T, impl Error + 'static>) -> Result<(), String> {
    outcome.map(drop).map_err(|error| causes(&error))
}

/// Checks that `folder` is writable. A missing folder is accepted, because the node or its service manager creates it.
fn writable_folder(folder: &Path) -> Result<(), String> {
    match fs::metadata(folder) {
        Ok(found) if found.is_dir() => writable(folder),
        Ok(_) => Err(format!("{} is not a folder", folder.display())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(format!("cannot use {}: {error}", folder.display())),
    }
}

fn writable_file(file: &Path) -> Result<(), String> {
    match fs::metadata(file) {
        Ok(found) if found.is_dir() => Err(format!("{} is a folder, not a file", file.display())),
        Ok(_) => writable(file),
        Err(_) => file.parent().map_or(Ok(()), writable_folder),
    }
}

fn writable(path: &Path) -> Result<(), String> {
    access(path, Access::WRITE_OK).map_err(|error| format!("cannot write to {}: {error}", path.display()))
}

fn executable(program: &str) -> Result<(), String> {
    let runs = |file: &Path| file.is_file() && access(file, Access::EXEC_OK).is_ok();
    let found = if program.contains('/') {
        runs(Path::new(program))
    } else {
        env::split_paths(&env::var_os("PATH").unwrap_or_default()).any(|folder| runs(&folder.join(program)))
    };
    if found { Ok(()) } else { Err(format!("'{program}' is not found, or is not executable")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each configuration key that takes a path, with the TOML that sets it to `PATH`.
    const KEYS: [(&str, &str); 7] = [
        ("node.keyring_passphrase_file", "keyring_passphrase_file = 'PATH'"),
        ("node.keyring_passphrase_command", "keyring_passphrase_command = ['PATH']"),
        ("cluster.join_token_file", "[cluster]\njoin_token_file = 'PATH'"),
        ("http.tls", "[http]\ntls = { cert_file = 'PATH', key_file = 'PATH' }"),
        ("upstream: ca_file", "[upstream]\nca_file = 'PATH'"),
        ("upstream: hosts.a.example.ca_file", "[upstream.hosts.'a.example']\nca_file = 'PATH'"),
        ("access.oidc.jwks_file", "[[access.oidc]]\nissuer = 'https://a.example'\naudience = 'b'\njwks_file = 'PATH'"),
    ];

    async fn problems(data_dir: &Path, rest: &str, path: &Path) -> Vec<String> {
        let rest = rest.replace("PATH", path.to_str().unwrap());
        let config: Config = toml::from_str(&format!("[node]\ndata_dir = '{}'\n{rest}", data_dir.display())).unwrap();
        config.path_problems().await
    }

    #[tokio::test]
    async fn a_file_that_is_missing_empty_or_a_folder_is_named_with_its_key() {
        let folder = tempfile::tempdir().unwrap();
        let at = |name: &str| folder.path().join(name);
        fs::write(at("empty"), "").unwrap();
        for (key, rest) in KEYS {
            for path in [at("missing"), at("empty"), at(".")] {
                let found = problems(&at("data"), rest, &path).await;
                assert!(matches!(&found[..], [one] if one.starts_with(key)), "{key}, {path:?}: {found:?}");
            }
            assert!(problems(&at("data"), rest, &at("missing")).await[0].contains(at("missing").to_str().unwrap()));
        }
        assert!(!at("data").exists());
    }

    #[tokio::test]
    async fn paths_that_the_node_writes_may_be_missing_but_not_of_the_wrong_kind() {
        let folder = tempfile::tempdir().unwrap();
        let at = |name: &str| folder.path().join(name);
        let events = "[events]\nfile = 'PATH'";
        fs::write(at("file"), "").unwrap();
        assert_eq!(problems(&at("new/data"), events, &at("logs/events")).await, [""; 0]);
        for (data_dir, file) in [("file", "."), ("file/data", "file/events")] {
            let found = problems(&at(data_dir), events, &at(file)).await;
            assert!(found[0].starts_with("node.data_dir") && found[1].starts_with("events.file"), "{found:?}");
        }
    }

    #[tokio::test]
    async fn good_files_pass_and_a_node_that_has_joined_needs_no_token() {
        let folder = tempfile::tempdir().unwrap();
        let at = |name: &str| folder.path().join(name);
        fs::create_dir(at("identity")).unwrap();
        fs::write(at("identity/certificates.pem"), "").unwrap();
        fs::write(at("passphrase"), "correct horse\n").unwrap();
        fs::write(at("keys"), r#"{"keys": []}"#).unwrap();
        for (index, path) in [(0, at("passphrase")), (1, "sh".into()), (2, at("deleted")), (6, at("keys"))] {
            assert_eq!(problems(folder.path(), KEYS[index].1, &path).await, [""; 0]);
        }
    }
}
