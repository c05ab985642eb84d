//! Lets a node join its cluster again under a new id (see `docs/protocols.md#connections`). This module also renews
//! expired certificates.
//!
//! A node must rejoin when its Raft log has become useless:
//! - Its disk was rolled back, so the log lacks entries that the node has acknowledged.
//! - The cluster declared it lost, so the leader sends it no more entries.
//!
//! The old log is moved aside. The node keeps its name, region, zone, key and blobs.
//!
//! Invariant: while rejoining, the node trusts only servers whose public keys it already knows. No response can move it
//! to another cluster or change its keyring.

use std::{collections::BTreeSet, path::Path, time::Duration};

use flotilla_admin::{Admitted, EnrolAnswer, EnrolRequest, RejoinParams};
use flotilla_base::{Epoch, NodeId, causes};
use flotilla_consensus::{Consensus, RestartReason};
use flotilla_peer::{IDENTITY_FOLDER, NodeIdentity, NodeKey, enrol};
use flotilla_recovery::divergence_point;
use flotilla_runtime::Host;
use flotilla_storage::data_folder::DataFolder;
use tokio::time::{sleep, timeout};

use super::{Addresses, MemberError, NodeCredentials, SeedPeer, joining, seed_peers};

const RETRY_INTERVAL: Duration = Duration::from_secs(10);
const RENEW_TIMEOUT: Duration = Duration::from_secs(60);
/// The folders that a node renames when it rejoins the cluster, so that it starts with empty ones. They hold the Raft
/// log, and the state and snapshot that were built from it.
pub(super) const LOG_FOLDERS: [&str; 3] = ["raft", "state", "snapshot"];

/// Returns the other known members, in the order in which to contact them.
///
/// If a member has told this node that the cluster continued without it, that member comes first. It is known to be
/// alive. Many of the others may be gone, and each would cost a timeout.
pub(crate) fn others(consensus: &Consensus, node: NodeId) -> Vec<SeedPeer> {
    let mut others = seed_peers::from_view(&consensus.view().load(), node);
    if let Some(RestartReason::LeftBehind { by }) = consensus.restart_reason() {
        others.sort_by_key(|stored| stored.node != by);
    }
    others
}

/// Renews a certificate that expired while the node was down. Peers refuse the node until it has a new one.
///
/// Asks the nodes in `others`, and recognizes them by their public keys. `seeds` are further addresses at which to
/// reach them. If no node responds within a minute, returns the expired identity, so that this node can still serve its
/// data.
///
/// # Errors
/// Fails if a node answers, but without a usable certificate. `Refused(NodeGone)` means that the cluster has declared
/// this node lost.
pub(super) async fn renew(
    host: &Host,
    folder: &mut DataFolder,
    identity: NodeIdentity,
    max_level: u16,
    others: &[SeedPeer],
    seeds: &[String],
) -> Result<NodeIdentity, MemberError> {
    let renewal = async {
        loop {
            match request_certificate(&identity, others, seeds).await {
                Err(MemberError::Enrol(error)) => {
                    tracing::info!(error = causes(&error), "failed to renew the expired certificate; retrying");
                }
                answered => return answered,
            }
            sleep(RETRY_INTERVAL).await;
        }
    };
    let Ok(admitted) = timeout(RENEW_TIMEOUT, renewal).await else {
        tracing::warn!(
            "this node's certificate has expired, and no node of the cluster renewed it: continuing without peers"
        );
        return Ok(identity);
    };
    Ok(joining::store_admission(host, folder, identity.key().clone(), admitted?, max_level).await?.identity)
}

/// Asks the nodes in `others` for a new certificate for this node's existing key. Does not retry. `seeds` are further
/// addresses at which those nodes may be reached.
///
/// # Errors
/// [`MemberError::Enrol`] if no node answers. Another [`MemberError`] if the request cannot be built, is refused, or
/// yields no usable certificate.
pub(super) async fn request_certificate(
    identity: &NodeIdentity,
    others: &[SeedPeer],
    seeds: &[String],
) -> Result<Admitted, MemberError> {
    let ask = EnrolRequest::Renew { certificate_request: identity.key().request()?.into() };
    let request = ask.encode().map_err(MemberError::Answer)?;
    let (mut addresses, pins) = addresses_and_pins(others);
    addresses.extend_from_slice(seeds);
    let answer = enrol::renew(&addresses, &pins, identity, request).await.map_err(MemberError::Enrol)?;
    admitted(identity, &answer)
}

/// Rejoins the cluster under a new node id. Asks the nodes in `others` until one responds. Then keeps the old Raft log
/// in a separate folder, and stores the new identity.
///
/// Set `is_lost` if this node was told that the cluster has declared it lost. The cluster refuses the request if that
/// is not true.
///
/// `epoch` is the last cluster epoch that this node knew. The epoch rises with each disaster recovery, and is saved
/// with the old log.
///
/// The old id becomes invalid as soon as the cluster agrees. If the node then crashes before storing the new identity,
/// it has no valid id, and the operator must empty its data folder.
///
/// # Errors
/// Fails if the node has no certificate, the cluster refuses it, or the data folder cannot be read or written.
pub(crate) async fn rejoin(
    host: &Host,
    folder: &mut DataFolder,
    addresses: &Addresses,
    max_level: u16,
    mut others: Vec<SeedPeer>,
    is_lost: bool,
    epoch: Option<Epoch>,
) -> Result<NodeCredentials, MemberError> {
    let (opener, path) = (host.clone(), folder.path().to_owned());
    let open = move || {
        let dir = path.join(IDENTITY_FOLDER);
        let key = std::sync::Arc::new(NodeKey::open_or_create(&opener, &dir)?);
        let identity = NodeIdentity::load(&opener, &dir, key)?;
        Ok::<_, MemberError>((identity, seed_peers::read(&opener, &path)?))
    };
    let (identity, stored) = host.blocking.run(open).await?;
    let identity = identity.ok_or_else(|| MemberError::NoCertificate(folder.path().to_owned()))?;
    others.extend(stored);
    let (seeds, pins) = addresses_and_pins(&others);
    let ask = RejoinParams {
        node: NodeId(host.entropy.u64()),
        certificate_request: identity.key().request()?.into(),
        peer_addresses: addresses.peer.clone(),
        http_addresses: addresses.http.clone(),
        max_level,
    };
    let request = if is_lost { EnrolRequest::Return(Box::new(ask)) } else { EnrolRequest::Rejoin(Box::new(ask)) };
    let request = request.encode().map_err(MemberError::Answer)?;
    let admitted = loop {
        match enrol::renew(&seeds, &pins, &identity, request.clone()).await {
            Ok(answer) => break admitted(&identity, &answer)?,
            Err(error) if error.is_permanent() => return Err(MemberError::Enrol(error)),
            Err(error) => tracing::info!(error = causes(&error), "waiting for a node of the cluster"),
        }
        sleep(RETRY_INTERVAL).await;
    };
    tracing::warn!(old = %folder.record.node, new = %admitted.node, "this node joins again under a new id");
    let (mover, path) = (host.clone(), folder.path().to_owned());
    let aside = move || {
        if let Some(epoch) = epoch {
            divergence_point::begin(&mover, &path, epoch);
        }
        set_aside(&mover, &path, &LOG_FOLDERS)
    };
    host.blocking.run(aside).await?;
    joining::store_admission(host, folder, identity.key().clone(), admitted, max_level).await
}

/// Returns the addresses of `others` in order, and the hashes of their public keys, both without duplicates.
fn addresses_and_pins(others: &[SeedPeer]) -> (Vec<String>, Vec<[u8; 32]>) {
    let mut addresses: Vec<String> = Vec::new();
    for address in others.iter().flat_map(|stored| &stored.addresses) {
        if !addresses.contains(address) {
            addresses.push(address.clone());
        }
    }
    let pins: BTreeSet<_> = others.iter().map(|stored| stored.spki).collect();
    (addresses, pins.into_iter().collect())
}

/// Decodes an enrolment response, and checks that the new certificate belongs to this node's own cluster.
fn admitted(identity: &NodeIdentity, answer: &[u8]) -> Result<Admitted, MemberError> {
    match EnrolAnswer::decode(answer).map_err(MemberError::Answer)? {
        EnrolAnswer::Admitted(admitted) => {
            let renewed = identity.renewed(&admitted.certificate, &admitted.authorities)?;
            match renewed.cluster == identity.cluster {
                true => Ok(*admitted),
                false => Err(MemberError::OtherCluster),
            }
        }
        EnrolAnswer::Refused(refusal) => Err(MemberError::Refused(refusal)),
        EnrolAnswer::Waiting { .. } | EnrolAnswer::Unproven | EnrolAnswer::LeftBehind | EnrolAnswer::Seed { .. } => {
            Err(MemberError::Unproven)
        }
    }
}

/// Moves the subfolders `names` aside by renaming them. They are not deleted, because `flotilla dr divergence` reads
/// the old log and state to list lost changes.
pub(super) fn set_aside(host: &Host, folder: &Path, names: &[&str]) -> Result<(), MemberError> {
    let now = host.clock.now().0;
    for name in names {
        let (from, to) = (folder.join(name), folder.join(format!("{name}.former-{now}")));
        match host.disk.rename(&from, &to) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                return Err(MemberError::Io { operation: "rename", path: from, source: error });
            }
            _ => {}
        }
    }
    let failed = |source| MemberError::Io { operation: "sync", path: folder.to_owned(), source };
    host.disk.sync_dir(folder).map_err(failed)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use flotilla_base::ClusterId;
    use flotilla_peer::ClusterAuthority;
    use flotilla_storage::ExportedKeys;

    use super::*;

    #[test]
    fn credentials_of_another_cluster_are_rejected() {
        let now = Host::system().clock.now();
        let key = std::sync::Arc::new(NodeKey::generate().unwrap());
        let answer = |cluster: u64| {
            let cluster = ClusterId(cluster);
            let authority = ClusterAuthority::create(cluster, 1, now).unwrap();
            let issued = authority.issue(&key.request().unwrap(), NodeId(7), cluster, 1, now).unwrap();
            Admitted {
                cluster,
                node: NodeId(7),
                level: flotilla_state::MAX_LEVEL,
                account_id: String::new(),
                home_region: String::new(),
                certificate: issued.certificate,
                authorities: vec![Bytes::copy_from_slice(authority.certificate())],
                members: vec![],
                keys: ExportedKeys { sealing: 1, keys: vec![] },
            }
        };
        let own = answer(1);
        let identity = NodeIdentity::new(key.clone(), &own.certificate, &own.authorities).unwrap();
        let stored = |answer: Admitted| EnrolAnswer::Admitted(Box::new(answer)).encode().unwrap();
        assert!(admitted(&identity, &stored(answer(1))).is_ok());
        assert!(matches!(admitted(&identity, &stored(answer(2))), Err(MemberError::OtherCluster)));
    }

    #[test]
    fn log_and_state_are_set_aside_and_blobs_stay() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["raft", "state", "blobs"] {
            std::fs::create_dir(dir.path().join(name)).unwrap();
        }
        set_aside(&Host::system(), dir.path(), &LOG_FOLDERS).unwrap();
        let mut names: Vec<String> = std::fs::read_dir(dir.path())
            .unwrap()
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .map(|name| name.trim_end_matches(|c: char| c.is_ascii_digit()).to_owned())
            .collect();
        names.sort();
        assert_eq!(names, ["blobs", "raft.former-", "state.former-"]);
    }
}
