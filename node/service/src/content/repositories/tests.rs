use std::pin::pin;

use aws_lc_rs::digest::{SHA256, digest};
use flotilla_base::{ByteLen, NodeId, RequestId};
use flotilla_oci::{Algorithm, Digest, MediaType};
use flotilla_peer::MemoryNetwork;
use flotilla_registry::access::{Action, PrincipalArn};
use flotilla_state::PushImage;
use futures_util::{FutureExt, StreamExt, stream};

use super::*;
use crate::{
    Caller, Services, ServicesConfig,
    test_machine::{ACCOUNT, NetworkedMachine},
};

#[tokio::test]
async fn a_deletion_in_steps_spares_a_new_repository_of_the_same_name() {
    let machine = NetworkedMachine::start(&MemoryNetwork::default(), NodeId(1), None).await;
    let services = Services::new(&machine.parts, ServicesConfig::default(), &mut Default::default());
    let (repositories, name): (_, Name) = (&services.repositories, "app".parse().unwrap());
    let propose = async |op| drop(repositories.proposer.propose_as_node(op).await.unwrap());
    let create = async |incarnation| {
        propose(Op::CreateRepository { name: name.clone(), settings: Box::default() }).await;
        let pushes = (0..=DELETE_BATCH_SIZE).map(|number| {
            let text = format!(r#"{{"schemaVersion":2,"manifests":[],"annotations":{{"n":"{number}"}}}}"#);
            Op::PushImage(Box::new(PushImage {
                repository: name.clone(),
                incarnation,
                tag: None,
                digest: Digest::from_hash(Algorithm::Sha256, digest(&SHA256, text.as_bytes()).as_ref()).unwrap(),
                media_type: MediaType(MediaType::OCI_INDEX.into()),
                len: ByteLen(text.len() as u64),
                bytes: Some(text.into()),
            }))
        });
        stream::iter(pushes).for_each_concurrent(32, &propose).await;
    };
    let images = || repositories.view.load().tables().pushed_images(&name).unwrap();
    let caller = Caller::internal(PrincipalArn::root(ACCOUNT), RequestId(1));
    let delete = || repositories.delete(Permit::for_test(&caller, Action("ecr:DeleteRepository")), &name, true);

    create(1).await;
    // The deletion proposes its first batch, and then stands still until it is polled again.
    let mut slow = pin!(delete());
    assert!(slow.as_mut().now_or_never().is_none());
    delete().await.unwrap();
    create(2).await;
    let outcome = slow.await;
    assert_eq!(images(), DELETE_BATCH_SIZE as u64 + 1);
    assert!(matches!(outcome, Err(ServiceError::Refused(Refusal::NoRepository(_)))), "{outcome:?}");
}
