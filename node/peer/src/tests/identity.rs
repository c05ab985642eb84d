use std::{path::Path, sync::Arc};

use bytes::Bytes;
use flotilla_base::{ClusterId, NodeId, Secret, Timestamp};
use flotilla_runtime::{Disk as _, Fault, Host, MemoryDisk, RealDisk};

use super::fixtures::{CLUSTER, issue_identity};
use crate::{ClusterAuthority, IdentityError, NodeIdentity, NodeKey, fingerprint, request_pin, spki_pin};

const NOW: Timestamp = Timestamp(1_800_000_000_123);

fn authority(id: u64) -> ClusterAuthority {
    ClusterAuthority::create(CLUSTER, id, NOW).unwrap()
}

fn der(of: &ClusterAuthority) -> Bytes {
    Bytes::copy_from_slice(of.certificate())
}

#[test]
fn an_authority_that_was_stored_issues_as_before() {
    let made = authority(1);
    let opened = ClusterAuthority::open(made.certificate(), &made.key()).unwrap();
    assert_eq!(opened.fingerprint(), made.fingerprint());
    let key = Arc::new(NodeKey::generate().unwrap());
    let issued = opened.issue(&key.request().unwrap(), NodeId(5), CLUSTER, 9, NOW).unwrap();
    assert_eq!(issued.spki, key.pin());
    assert_eq!(spki_pin(&issued.certificate).unwrap(), key.pin());
    assert_eq!(request_pin(&key.request().unwrap()).unwrap(), key.pin());
    let identity = NodeIdentity::new(key, &issued.certificate, &[der(&made)]).unwrap();
    assert_eq!((identity.node, identity.cluster), (NodeId(5), CLUSTER));
    assert_eq!(identity.not_after(), issued.not_after);
    assert_eq!(issued.not_after.since(NOW).as_secs() / 3600, 90 * 24 - 1, "a certificate must last 90 days");
    let other = authority(2);
    assert!(matches!(ClusterAuthority::open(other.certificate(), &made.key()), Err(IdentityError::KeyMismatch)));
    assert!(ClusterAuthority::open(made.certificate(), &Secret::from("no key".to_owned())).is_err());
}

#[test]
fn a_signature_is_valid_only_for_its_message_and_authority() {
    let (one, two) = (authority(1), authority(2));
    let signature = one.sign(b"so it is").unwrap();
    let is_signed = |certificate: &[u8], message: &[u8], signature: &[u8]| {
        let der = rustls_pki_types::CertificateDer::from(certificate);
        let parsed = webpki::EndEntityCert::try_from(&der).unwrap();
        webpki::ALL_VERIFICATION_ALGS.iter().any(|it| parsed.verify_signature(*it, message, signature).is_ok())
    };
    assert!(is_signed(one.certificate(), b"so it is", &signature));
    assert!(!is_signed(one.certificate(), b"so it was", &signature));
    assert!(!is_signed(two.certificate(), b"so it is", &signature));
}

#[test]
fn a_certificate_request_with_an_invalid_signature_is_refused() {
    let mut request = NodeKey::generate().unwrap().request().unwrap();
    let last = request.len() - 1;
    request[last] ^= 1;
    assert!(matches!(request_pin(&request), Err(IdentityError::Request(_))));
    let issued = authority(1).issue(&request, NodeId(5), CLUSTER, 1, NOW);
    assert!(matches!(issued, Err(IdentityError::Request(_))));
    assert!(request_pin(b"nonsense").is_err() && spki_pin(b"nonsense").is_err());
}

#[test]
fn the_key_certificate_and_authorities_of_an_identity_must_match() {
    let (one, two) = (authority(1), authority(2));
    let key = Arc::new(NodeKey::generate().unwrap());
    let issued = one.issue(&key.request().unwrap(), NodeId(5), CLUSTER, 1, NOW).unwrap();
    let made = |key: &Arc<NodeKey>, authorities: &[Bytes]| {
        NodeIdentity::new(key.clone(), &issued.certificate, authorities).map(|identity| identity.fingerprint())
    };
    assert!(matches!(made(&key, &[der(&two)]), Err(IdentityError::NoAuthority)));
    assert!(matches!(made(&key, &[]), Err(IdentityError::NoAuthority)));
    let stranger = Arc::new(NodeKey::generate().unwrap());
    assert!(matches!(made(&stranger, &[der(&one)]), Err(IdentityError::KeyMismatch)));
    assert_eq!(
        made(&key, &[der(&two), der(&one)]).unwrap(),
        fingerprint(one.certificate()),
        "the fingerprint must be that of the issuer"
    );
    let own = issue_identity(&one, 5, ClusterId(7), key, NOW);
    assert_eq!(own.cluster, ClusterId(7));
}

#[test]
fn a_saved_identity_loads_again_and_a_key_readable_by_others_is_refused() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path().join("identity");
    let host = Host::system();
    let key = Arc::new(NodeKey::open_or_create(&host, &folder).unwrap());
    assert!(NodeIdentity::load(&host, &folder, key.clone()).unwrap().is_none());
    let (one, two) = (authority(1), authority(2));
    let issued = one.issue(&key.request().unwrap(), NodeId(5), CLUSTER, 1, NOW).unwrap();
    let made = NodeIdentity::new(key, &issued.certificate, &[der(&two), der(&one)]).unwrap();
    made.save(&host, &folder).unwrap();
    let key = Arc::new(NodeKey::open_or_create(&host, &folder).unwrap());
    let found = NodeIdentity::load(&host, &folder, key).unwrap().unwrap();
    assert_eq!(found.certificate(), made.certificate());
    assert!(found.authorities().eq([one.certificate(), two.certificate()]));
    assert_eq!(RealDisk.stat(&folder.join("key.pem")).unwrap().mode, 0o600);
    let open = std::os::unix::fs::PermissionsExt::from_mode(0o640);
    std::fs::set_permissions(folder.join("key.pem"), open).unwrap();
    assert!(matches!(NodeKey::open_or_create(&host, &folder), Err(IdentityError::Exposed { .. })));
}

#[test]
fn power_loss_during_key_creation_leaves_a_valid_key_or_none() {
    let folder = Path::new("/identity");
    for step in 1.. {
        let disk = MemoryDisk::default();
        disk.fail(Some(Fault::cut(step)));
        let host = |disk: MemoryDisk| Host { disk: Arc::new(disk), ..Host::system() };
        let first = NodeKey::open_or_create(&host(disk.clone()), folder);
        let second = NodeKey::open_or_create(&host(disk.crash(Some(step))), folder).unwrap();
        if let Ok(first) = first {
            assert_eq!(first.pin(), second.pin(), "a key that was used must survive a power loss");
            break;
        }
    }
}
