//! Joins an existing cluster by presenting a token to one of its nodes (see `docs/protocols.md#joining`).
//!
//! After a crash at any point, the node can simply send its request again. Two things make that safe:
//! - The node saves its new certificate last. Until then, its data folder belongs to no cluster.
//! - The repeated request uses the same key pair, so it gets the same response.

use std::{path::Path, sync::Arc, time::Duration};

use bytes::Bytes;
use flotilla_admin::{Admitted, EnrolAnswer, EnrolRequest, JoinParams};
use flotilla_aws::flotilla::JoinTokenText;
use flotilla_base::{ByteLen, Secret, causes, text};
use flotilla_peer::{EnrolError, IDENTITY_FOLDER, NodeIdentity, NodeKey, enrol};
use flotilla_runtime::{Backoff, Host, read_file};
use flotilla_storage::{ExportedKeys, Keyring, KeyringError, data_folder::DataFolder};
use tokio::time::{Instant, sleep, timeout};

use super::{LOG_INTERVAL, MemberError, MembershipOptions, NodeCredentials, seed_peers};

/// Maximum pause between join requests. Nodes rate-limit these requests per address.
const MAX_RETRY_PAUSE: Duration = Duration::from_secs(10);
/// The first pause between two checks whether an operator has approved this node's join request. It is short, because
/// the operator may approve at once. Each later pause is twice as long.
const MIN_APPROVAL_PAUSE: Duration = Duration::from_secs(2);
const RETRY: Backoff = Backoff { first: Duration::from_millis(500), max: MAX_RETRY_PAUSE };
/// Timeout for checking whether a cluster already exists at one of the addresses in `cluster.join`. A node makes this
/// check before it creates a cluster.
const SEED_PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum size of the token file. A token is one line of fewer than a hundred characters.
const TOKEN_FILE_LIMIT: ByteLen = ByteLen::kib(4);

/// Sends join requests to the seeds until one of them admits this node.
///
/// # Errors
/// A [`MemberError`] that retrying cannot fix, such as a used-up token or a name that is taken.
pub(super) async fn join(
    host: &Host,
    folder: &mut DataFolder,
    options: &MembershipOptions<'_>,
    key: Arc<NodeKey>,
) -> Result<NodeCredentials, MemberError> {
    let token = token(host, options.config)?;
    let seeds = &options.config.cluster.join;
    tracing::info!(?seeds, "joining a cluster");
    let mut log = ThrottledLog::new();
    let mut pause = RETRY.first;
    let admitted = loop {
        match request_admission(host, folder, options, &key, &token, seeds).await {
            Ok(answer) => match answer {
                EnrolAnswer::Admitted(admitted) => break admitted,
                EnrolAnswer::Waiting { fingerprint } => {
                    let fingerprint = hex::encode(&fingerprint[..8]);
                    log.info(&format!(
                        "waiting for an operator: run `flotilla node approve {fingerprint}` on a node of \
                         the cluster to admit this node"
                    ));
                    pause = pause.max(MIN_APPROVAL_PAUSE);
                }
                EnrolAnswer::Refused(refusal) => return Err(MemberError::refused(refusal)),
                EnrolAnswer::Unproven
                | EnrolAnswer::LeftBehind
                | EnrolAnswer::Seed { .. }
                | EnrolAnswer::Introduced(_)
                | EnrolAnswer::Promotion(_) => {
                    return Err(MemberError::Unproven);
                }
            },
            Err(MemberError::Enrol(error)) if !error.is_permanent() => {
                log.info(&format!("waiting for a node of the cluster: {}", causes(&error)));
            }
            Err(error) => return Err(error),
        }
        sleep(pause).await;
        pause = RETRY.next(pause);
    };
    finish(host, folder, options, key, *admitted).await
}

/// Sends one join request to the first of `addresses` that answers.
pub(super) async fn request_admission(
    host: &Host,
    folder: &DataFolder,
    options: &MembershipOptions<'_>,
    key: &NodeKey,
    token: &JoinTokenText,
    addresses: &[String],
) -> Result<EnrolAnswer, MemberError> {
    let request = request(folder, options, key, token.secret())?;
    let answer = enrol::join(host, addresses, token.authority, key, request).await.map_err(MemberError::Enrol)?;
    EnrolAnswer::decode(&answer).map_err(MemberError::Answer)
}

/// Saves the cluster's keys and this node's credentials, which makes the node a member.
pub(super) async fn finish(
    host: &Host,
    folder: &mut DataFolder,
    options: &MembershipOptions<'_>,
    key: Arc<NodeKey>,
    admitted: Admitted,
) -> Result<NodeCredentials, MemberError> {
    check_level(&admitted, options.max_level)?;
    let (writer, dir, keys) = (host.clone(), folder.join("keyring"), admitted.keys.clone());
    let passphrase = folder.passphrase.clone();
    host.blocking.run(move || import(&writer, &dir, passphrase.as_ref(), &keys)).await?;
    let identity = NodeIdentity::new(key, &admitted.certificate, &admitted.authorities)?;
    store_membership(host, folder, NodeCredentials { identity, seed_peers: seed_peers::from_admission(&admitted) })
        .await
}

fn check_level(admitted: &Admitted, max_level: u16) -> Result<(), MemberError> {
    if admitted.level > max_level {
        return Err(MemberError::Newer { cluster: admitted.level, own: max_level });
    }
    Ok(())
}

/// Logs a message when it changes, and otherwise at most once per `LOG_INTERVAL`.
pub(super) struct ThrottledLog {
    text: String,
    at: Instant,
}

impl ThrottledLog {
    pub(super) fn new() -> Self {
        Self { text: String::new(), at: Instant::now() }
    }

    pub(super) fn info(&mut self, text: &str) {
        if self.text != text || self.at.elapsed() >= LOG_INTERVAL {
            tracing::info!("{text}");
            *self = Self { text: text.to_owned(), at: Instant::now() };
        }
    }
}

pub(crate) fn token(host: &Host, config: &crate::Config) -> Result<JoinTokenText, MemberError> {
    let path = config.cluster.join_token_file.as_ref().ok_or(MemberError::NoToken)?;
    let read = |source| MemberError::Io { operation: "read", path: path.clone(), source };
    let bytes = read_file(&*host.disk, path, TOKEN_FILE_LIMIT.0).map_err(read)?;
    let bytes = bytes.ok_or_else(|| read(std::io::ErrorKind::NotFound.into()))?;
    let malformed = |source| MemberError::Token { path: path.clone(), source };
    text::decode_secret(&bytes).map_err(read)?.trim().parse().map_err(malformed)
}

fn request(
    folder: &DataFolder,
    options: &MembershipOptions<'_>,
    key: &NodeKey,
    secret: &Secret,
) -> Result<Bytes, MemberError> {
    let node = &options.config.node;
    let ask = JoinParams {
        secret: Bytes::copy_from_slice(secret.expose()),
        node: folder.record.node,
        name: node.name.clone(),
        region: node.region.clone(),
        zone: node.zone.clone(),
        certificate_request: key.request()?.into(),
        peer_addresses: options.addresses.peer.clone(),
        http_addresses: options.addresses.http.clone(),
        max_level: options.max_level,
        weight: 1,
        dr: node.dr,
    };
    EnrolRequest::Join(Box::new(ask)).encode().map_err(MemberError::Answer)
}

/// Saves this node's id, the list of members and its certificate.
///
/// The certificate is saved last, because its presence marks the node as joined. So a crash cannot leave a joined node
/// that lacks the other data.
pub(super) async fn store_membership(
    host: &Host,
    folder: &mut DataFolder,
    credentials: NodeCredentials,
) -> Result<NodeCredentials, MemberError> {
    let (identity, peers) = (credentials.identity.clone(), credentials.seed_peers.clone());
    // The id can differ from the requested one if an operator had to approve the request.
    folder.set_node_id(host, identity.node).await?;
    let (writer, path) = (host.clone(), folder.path().to_owned());
    let write = move || {
        seed_peers::write(&writer, &path, &peers)?;
        identity.save(&writer, &path.join(IDENTITY_FOLDER))?;
        tracing::info!(cluster = %identity.cluster, node = %identity.node, "this node is a member");
        Ok::<_, MemberError>(())
    };
    host.blocking.run(write).await?;
    Ok(credentials)
}

/// Imports the cluster's encryption keys into the keyring in `dir`.
///
/// A failed start may have left a keyring with conflicting keys. That keyring is moved aside. No data depends on it,
/// because this node has not joined a cluster yet. Keys that the cluster does not have are set aside too. They were
/// dropped or became void, and a removed node may know them.
fn import(host: &Host, dir: &Path, passphrase: Option<&Secret>, keys: &ExportedKeys) -> Result<(), MemberError> {
    match Keyring::open_or_import(host, dir, passphrase, keys) {
        Err(KeyringError::ConflictingKey { .. }) => {
            let aside = dir.with_extension(format!("unused-{}", host.clock.now().0));
            host.disk.rename(dir, &aside).map_err(|source| MemberError::Io {
                operation: "rename",
                path: dir.to_owned(),
                source,
            })?;
            Keyring::open_or_import(host, dir, passphrase, keys)?;
        }
        Ok(keyring) if keyring.export() != *keys => {
            let (file, aside) = (dir.join("keys"), dir.join(format!("keys.unused-{}", host.clock.now().0)));
            host.disk.rename(&file, &aside).map_err(|source| MemberError::Io {
                operation: "rename",
                path: file,
                source,
            })?;
            Keyring::open_or_import(host, dir, passphrase, keys)?;
        }
        opened => drop(opened?),
    }
    Ok(())
}

/// Prevents this node from founding a second cluster by mistake. Checks that no node is running at any of `seeds`, the
/// addresses through which it would join an existing cluster.
///
/// # Errors
/// [`MemberError::SeedInCluster`] if a node of any cluster responds at one of them.
pub(super) async fn refuse_second_cluster(host: &Host, seeds: &[String], key: &NodeKey) -> Result<(), MemberError> {
    for seed in seeds {
        // Test whether a node is running at this address by trying to join it. The join can never succeed, because it
        // expects an all-zero certificate fingerprint. A failed handshake means that a node is there. No connection or
        // a timeout means that none is.
        let probe = enrol::join(host, std::slice::from_ref(seed), [0; 32], key, Bytes::new());
        match timeout(SEED_PROBE_TIMEOUT, probe).await {
            Err(_) | Ok(Err(EnrolError::Unreachable { .. } | EnrolError::NoAddress | EnrolError::Socket(_))) => {}
            Ok(_) => return Err(MemberError::SeedInCluster { seed: seed.clone() }),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_joining_node_brings_no_key_of_its_earlier_membership() {
        let (host, folder) = (Host::system(), tempfile::tempdir().unwrap());
        let dir = folder.path().join("keyring");
        let keys = |sealing, ids: &[u8]| ExportedKeys {
            sealing,
            keys: ids.iter().map(|id| (u32::from(*id), [*id; 32])).collect(),
        };
        for wanted in [keys(9, &[1, 9]), keys(5, &[5]), keys(5, &[5])] {
            import(&host, &dir, None, &wanted).unwrap();
            assert!(Keyring::open_or_create(&host, &dir).unwrap().export() == wanted, "{}", wanted.sealing);
        }
        assert_eq!(dir.read_dir().unwrap().count(), 2, "the earlier keys must be kept aside, once");
    }
}
