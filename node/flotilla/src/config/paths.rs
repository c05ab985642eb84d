//! Checks a configuration against this machine: its files, folders and addresses. `flotilla config check` and a
//! starting node both run these checks, which read files with the code that uses them later. Nothing is created, and no
//! program is run.

use std::{
    env,
    error::Error,
    fs, io,
    net::{SocketAddr, UdpSocket},
    path::{Path, PathBuf},
};

use flotilla_base::causes;
use flotilla_cli::is_special_file;
use flotilla_peer::BootstrapSecret;
use flotilla_recovery::root_keys;
use flotilla_runtime::Host;
use flotilla_scanner::ScanningConfig;
use flotilla_server::TlsConfig;
use flotilla_storage::data_folder;
use flotilla_upstream::{BUCKET_KEY_VARIABLES, BucketUrl, Upstreams};
use prometheus_client::registry::Registry;
use rustix::fs::{Access, access};

use super::Config;
use crate::{assemble::external_keys, member, passphrase};

/// The keys without which a node cannot start. It needs the others only for some work, and reads them again then.
const REQUIRED_KEYS: [&str; 6] = [
    "node.data_dir",
    "node.keyring_passphrase_file",
    "node.keyring_passphrase_command",
    "http.tls",
    "upstream",
    "kms.endpoint",
];

/// The reason why a key cannot be used on this machine.
#[derive(Debug)]
pub(crate) struct Problem {
    /// The key and the reason.
    pub(crate) text: String,
    pub(crate) stops_node: bool,
}

impl Config {
    /// Returns every path in the configuration, with its key.
    pub(super) fn paths(&self) -> Vec<(&'static str, &PathBuf)> {
        let tls = if let Some(TlsConfig::Files(files)) = &self.http.tls { Some(files) } else { None };
        let keys = [
            ("node.data_dir", Some(&self.node.data_dir)),
            ("node.keyring_passphrase_file", self.node.keyring_passphrase_file.as_ref()),
            ("cluster.join_token_file", self.cluster.join_token_file.as_ref()),
            ("cluster.bootstrap_secret_file", self.cluster.bootstrap_secret_file.as_ref()),
            ("cluster.root_credentials_file", self.cluster.root_credentials_file.as_ref()),
            ("http.tls.cert_file", tls.map(|files| &files.cert_file)),
            ("http.tls.key_file", tls.map(|files| &files.key_file)),
            ("upstream.ca_file", self.upstream.ca_file.as_ref()),
            ("events.file", self.events.file.as_ref()),
            ("scanning.trivy", Some(&self.scanning.trivy)),
            ("scanning.memory_dir", Some(&self.scanning.memory_dir)),
            ("kms.credentials_file", self.kms.credentials_file.as_ref()),
            ("bucket.credentials_file", self.bucket.credentials_file.as_ref()),
            ("backup.passphrase_file", self.backup.passphrase_file.as_ref()),
            ("backup.credentials_file", self.backup.credentials_file.as_ref()),
            ("aws.credentials_file", self.aws.credentials_file.as_ref()),
        ];
        let hosts = self.upstream.hosts.values().map(|host| ("upstream.hosts.*.ca_file", host.ca_file.as_ref()));
        let issuers = self.access.oidc.iter().map(|issuer| ("access.oidc.jwks_file", issuer.jwks_file.as_ref()));
        let secrets = self.access.oidc.iter().map(|issuer| issuer.client_secret_file.as_ref());
        let issuers = issuers.chain(secrets.map(|file| ("access.oidc.client_secret_file", file)));
        keys.into_iter().chain(hosts).chain(issuers).filter_map(|(key, path)| Some((key, path?))).collect()
    }

    /// Returns whether the files of `key`, or of the keys below it, can be read for a check. Reading a pipe would
    /// consume what the node needs.
    fn can_read_twice(&self, key: &str) -> bool {
        let is_pipe = |file: &Path| fs::metadata(file).is_ok_and(|found| !found.is_file() && !found.is_dir());
        !self.paths().iter().any(|(name, path)| name.starts_with(key) && is_pipe(path))
    }

    /// Checks the credentials of each section that needs some, without sending a request. Returns the outcomes by key.
    async fn check_credentials(&self, upstreams: &Upstreams) -> Vec<(&'static str, Result<(), String>)> {
        let check = async |file: Option<&Path>| reason(upstreams.aws_identity(file).check().await);
        let mut outcomes = Vec::new();
        if self.kms.endpoint.is_some() {
            let file = self.kms.credentials_file.as_deref();
            outcomes.push((if file.is_some() { "kms.credentials_file" } else { "kms" }, check(file).await));
        }
        let aws = &self.aws;
        if aws.credentials_file.is_some() || aws.profile.is_some() || !aws.allowed_roles.is_empty() {
            outcomes.push(("aws", check(None).await));
        }
        let has_bucket_keys = env::var_os(BUCKET_KEY_VARIABLES[0]).is_some_and(|id| !id.is_empty());
        let backups = self.backup.to.clone().filter(|to| BucketUrl::is_url(to));
        for (key, url, access) in
            [("bucket", self.bucket.normal_url(), self.bucket.access()), ("backup", backups, self.backup_access())]
        {
            let Some(url) = url.filter(|_| self.can_read_twice("bucket") && self.can_read_twice(key)) else { continue };
            let file = access.credentials_file.clone();
            // Opening a bucket reads the credentials of every provider but AWS.
            let opened = upstreams.buckets(access)(&url).map(drop);
            let uses_aws = opened.is_ok() && url.starts_with("s3://") && (file.is_some() || !has_bucket_keys);
            outcomes.push((key, if uses_aws { check(file.as_deref()).await } else { opened }));
        }
        outcomes
    }

    /// Returns a warning if the node can start only after somebody else has created its data folder.
    pub(crate) fn missing_folder_warning(&self) -> Option<String> {
        let folder = std::path::absolute(&self.node.data_dir).ok().filter(|folder| !folder.exists())?;
        let is_creatable = folder.ancestors().find(|above| above.exists()).is_some_and(|above| writable(above).is_ok());
        let folder = folder.display();
        (!is_creatable)
            .then(|| format!("{folder} is missing, and this user cannot create it: the service manager must"))
    }

    /// Returns a warning if backups cannot be written. That is no error, because only the node may have their volume.
    pub(crate) fn backup_folder_warning(&self) -> Option<String> {
        let folder = Path::new(self.backup.to.as_ref().filter(|to| !BucketUrl::is_url(to))?);
        let reason = writable_folder(folder.ancestors().find(|above| above.exists())?).err()?;
        Some(format!("backup.to: backups to {} would fail: {reason}", folder.display()))
    }

    /// Logs the problems with which a node can start.
    ///
    /// # Errors
    /// Returns the other problems.
    pub(crate) async fn check_for_start(&self) -> Result<(), String> {
        let mut fatal = Vec::new();
        for Problem { text, stops_node } in self.problems().await {
            match stops_node {
                true => fatal.push(text),
                false => tracing::warn!("{text}"),
            }
        }
        if fatal.is_empty() { Ok(()) } else { Err(fatal.join("; ")) }
    }

    /// Returns the problems of all keys.
    pub(crate) async fn problems(&self) -> Vec<Problem> {
        let host = Host::system();
        let mut problems = Vec::new();
        let mut note = |key: &str, outcome: Result<(), String>| {
            let stops_node = REQUIRED_KEYS.contains(&key);
            problems.extend(outcome.err().map(|reason| Problem { text: format!("{key}: {reason}"), stops_node }));
        };
        note("log.level", names_a_level(&self.log.level));
        let data_dir = &self.node.data_dir;
        note("node.data_dir", writable_folder(data_dir).and_then(|()| writable_content(data_dir)));
        let key = "node.keyring_passphrase_file";
        if self.node.keyring_passphrase_file.is_some() && self.can_read_twice(key) {
            let outcome = reason(passphrase::read(&self.node).await);
            note(key, outcome.map_err(|reason| reason.replace(&format!("{key}: "), "")));
        }
        if let Some(program) = self.node.keyring_passphrase_command.first() {
            note("node.keyring_passphrase_command", executable(program));
        }
        // Operators delete the token and root's keys once the node has joined, so check them only before that.
        let is_new = !data_folder::has_joined(data_dir);
        let key = "cluster.join_token_file";
        if self.cluster.join_token_file.is_some() && is_new && self.can_read_twice(key) {
            note(key, reason(member::join_token(&host, self)));
        }
        let key = "cluster.bootstrap_secret_file";
        if let Some(file) = self.cluster.bootstrap_secret_file.as_ref().filter(|_| self.can_read_twice(key)) {
            note(key, reason(BootstrapSecret::read(&host, file).await));
        }
        let key = "cluster.root_credentials_file";
        if let Some(file) = self.cluster.root_credentials_file.as_ref().filter(|_| is_new && self.can_read_twice(key)) {
            // A missing file is created with the cluster. It must not be created here.
            let exists = file.exists();
            note(
                key,
                if exists { reason(root_keys::load_or_generate(&host, file)) } else { creatable(file, data_dir) },
            );
        }
        if let Some(TlsConfig::Files(files)) = self.http.tls.as_ref().filter(|_| self.can_read_twice("http.tls")) {
            note("http.tls", reason(files.check()));
        }
        if self.can_read_twice("upstream") {
            let upstreams = Upstreams::new(host.clone(), self.upstream_with_plain_hosts(), &mut Registry::default());
            if let Ok(upstreams) = &upstreams {
                let connected = external_keys::connect(&self.kms, upstreams);
                note("kms.endpoint", connected.map(drop).map_err(str::to_owned));
                for (key, outcome) in self.check_credentials(upstreams).await {
                    note(key, outcome);
                }
            }
            note("upstream", reason(upstreams));
        }
        if self.can_read_twice("backup.passphrase_file") {
            note("backup.passphrase_file", self.backup.check_passphrase());
        }
        for issuer in self.access.oidc.iter().filter(|_| self.can_read_twice("access.oidc")) {
            note("access.oidc.jwks_file", issuer.check_keys_file(&host));
            note("access.oidc.client_secret_file", issuer.check_secret_file(&host));
        }
        let event_file = self.events.file.as_ref().map(|file| data_dir.join(file));
        if let Some(file) = &event_file {
            note("events.file", writable_file(file));
        }
        if self.scanning.enabled && self.scanning.trivy != ScanningConfig::default().trivy {
            note("scanning.trivy", executable(&self.scanning.trivy.to_string_lossy()));
        }
        for address in self.tcp_addresses().iter().chain(&self.peer.listen) {
            note("listen", own_address(*address));
        }
        if let Some(file) = event_file.filter(|file| is_special_file(file)) {
            let text = format!("events.file: {} is not a regular file, and rotation would rename it", file.display());
            problems.push(Problem { text, stops_node: true });
        }
        problems
    }
}

/// Finds a mistyped level. The filter would take it for the name of a module, and log nothing else.
fn names_a_level(filter: &str) -> Result<(), String> {
    let is_level = |word: &str| word.parse::<tracing::level_filters::LevelFilter>().is_ok();
    let words = || filter.split(',').map(str::trim).filter(|word| !word.is_empty() && !word.contains(['=', '[']));
    match words().find(|word| !word.starts_with("flotilla")) {
        Some(word) if !words().any(is_level) => Err(format!("'{word}' is not error, warn, info, debug or trace")),
        _ => Ok(()),
    }
}

/// Checks that this machine has the IP address of `address`. Its port is not tried, because the node may be using it.
fn own_address(mut address: SocketAddr) -> Result<(), String> {
    address.set_port(0);
    UdpSocket::bind(address).map(drop).map_err(|error| format!("cannot listen on {}: {error}", address.ip()))
}

/// Checks that the missing `file` can be created. Of its folders, the node creates only those that lead to `data_dir`.
fn creatable(file: &Path, data_dir: &Path) -> Result<(), String> {
    match file.parent().filter(|folder| !data_dir.starts_with(folder) && !folder.exists()) {
        Some(folder) => Err(format!("the folder {} does not exist", folder.display())),
        None => writable_file(file),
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

/// Checks the parts of a data folder that every node writes. A restore by root leaves them to root.
fn writable_content(data_dir: &Path) -> Result<(), String> {
    let mut parts = ["lock", "raft", "state", "blobs"].iter().map(|name| data_dir.join(name)).filter(|it| it.exists());
    let advise = |reason| format!("{reason}; give the folder to the node's user with `chown -R`");
    parts.try_for_each(|part| writable(&part)).map_err(advise)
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
    const KEYS: [(&str, &str); 12] = [
        ("node.keyring_passphrase_file", "keyring_passphrase_file = 'PATH'"),
        ("node.keyring_passphrase_command", "keyring_passphrase_command = ['PATH']"),
        ("cluster.join_token_file", "[cluster]\njoin_token_file = 'PATH'"),
        ("http.tls", "[http]\ntls = { cert_file = 'PATH', key_file = 'PATH' }"),
        ("upstream: ca_file", "[upstream]\nca_file = 'PATH'"),
        ("upstream: hosts.a.example.ca_file", "[upstream.hosts.'a.example']\nca_file = 'PATH'"),
        ("access.oidc.jwks_file", "[[access.oidc]]\nissuer = 'https://a.example'\naudience = 'b'\njwks_file = 'PATH'"),
        ("aws", "[aws]\ncredentials_file = 'PATH'"),
        ("kms.credentials_file", "[kms]\nendpoint = 'https://a.example'\nregion = 'r'\ncredentials_file = 'PATH'"),
        ("bucket", "[bucket]\nurl = 's3://images'\ncredentials_file = 'PATH'"),
        ("backup", "[bucket]\ncredentials_file = 'PATH'\n[backup]\nto = 's3://images'"),
        (
            "access.oidc.client_secret_file",
            "[[access.oidc]]\nissuer = 'https://a.example'\nclient_id = 'b'\nclient_secret_file = 'PATH'",
        ),
    ];

    async fn problems(data_dir: &Path, rest: &str, path: &Path) -> Vec<String> {
        let rest = rest.replace("PATH", path.to_str().unwrap());
        let config: Config = toml::from_str(&format!("[node]\ndata_dir = '{}'\n{rest}", data_dir.display())).unwrap();
        config.problems().await.into_iter().map(|problem| problem.text).collect()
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
