//! Tests what becomes of stored blobs when a key is deleted.

use std::{sync::Arc, time::Duration};

use flotilla_base::ByteLen;
use flotilla_oci::Digest;
use flotilla_registry::{
    kms::{KeyId, KeyManager, KeyState, KmsKey},
    repository::{Encryption, EncryptionKind, RepositorySettings},
};
use flotilla_service::{DataKeys, new_local_key};
use flotilla_state::Op;
use flotilla_storage::{BlobLookup, Keyring};

use super::{N1, TEST_TIMEOUT, fleet::Fleet, world::GroupMember};
use crate::{Conversion, ConversionParts, RepairConfig};

#[tokio::test(start_paused = true)]
async fn a_deleted_key_takes_only_the_blobs_that_no_other_key_protects() {
    let mut fleet = Fleet::founded(RepairConfig::default()).await;
    let (host, blobs, view) = (fleet.node(N1).host.clone(), fleet.node(N1).blobs.clone(), fleet.world().views.clone());
    let keyring = Arc::new(Keyring::open_or_create(&host, "/keyring".as_ref()).unwrap());
    let keys = DataKeys::start(&host, view.clone(), keyring.clone(), &blobs, None);
    keys.keep_copies(&host, "/blobs/keys".into(), Vec::new()).await;
    let group = Arc::new(GroupMember { node: N1, world: fleet.world().clone() });
    let parts = ConversionParts {
        host: host.clone(),
        view,
        group,
        blobs: blobs.clone(),
        keys,
        bytes_per_second: ByteLen::gib(1),
    };
    let job = Conversion::start(parts);
    let wait = Duration::from_secs(600);
    let doomed = KeyState::PendingDeletion { at: host.clock.now().plus(wait) };
    for (id, manager, state, repository) in [
        (0, KeyManager::Cluster, KeyState::Enabled, None),
        (1, KeyManager::Customer, doomed, Some("hub/a")),
        (2, KeyManager::Customer, KeyState::Enabled, Some("hub/b")),
    ] {
        let key = KmsKey { state, ..new_local_key(&host, &keyring, KeyId(id), manager) };
        fleet.run(Op::PutDocument { expect_revision: 0, document: Box::new(key.into()) });
        let encryption = Encryption { kind: EncryptionKind::Key { id: KeyId(id), is_dsse: false }, kms_key: None };
        let settings = Box::new(RepositorySettings { encryption, ..RepositorySettings::default() });
        if let Some(name) = repository {
            fleet.run(Op::CreateRepository { name: name.parse().unwrap(), settings });
        }
    }
    let [own, shared]: [Digest; 2] = fleet.add_durable_blobs(N1, 2).await.try_into().unwrap();
    fleet.run(fleet.link("b", shared, &[]));
    let finish = async || {
        let finished = async {
            // The clock advances only when every task waits, so the job has then seen all changes.
            tokio::time::sleep(Duration::from_secs(1)).await;
            while job.report().is_some() {
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        };
        tokio::time::timeout(TEST_TIMEOUT, finished).await.unwrap();
    };
    finish().await;
    assert_eq!(blobs.usage().blobs, 2, "no blob must be deleted while its key is only pending deletion");

    fleet.advance_clock(wait);
    finish().await;
    assert!(matches!(blobs.find(&own).await.unwrap(), BlobLookup::Absent) && blobs.locked_copy(&own).await.is_none());
    assert!(matches!(blobs.find(&shared).await.unwrap(), BlobLookup::Complete(_)));
    assert_eq!((blobs.usage().blobs, blobs.usage().quarantined), (1, 0));
}
