use std::pin::pin;

use aws_lc_rs::digest::{SHA256, digest};
use flotilla_base::{ByteLen, NodeId, RequestId};
use flotilla_oci::{Algorithm, Digest, MediaType};
use flotilla_peer::MemoryNetwork;
use flotilla_registry::access::{Action, PrincipalArn};
use flotilla_state::{IdempotencyKey, PushImage};
use futures_util::{
    FutureExt, StreamExt,
    future::{join, join_all},
    stream,
};

use super::*;
use crate::{
    Caller, RetryKey, Services, ServicesConfig,
    test_machine::{ACCOUNT, NetworkedMachine},
};

/// A number of images that needs more than one batch.
const MANY: u64 = DELETE_BATCH_SIZE as u64 + 1;
const DELETE: Action = Action("ecr:DeleteRepository");

fn name() -> Name {
    "app".parse().unwrap()
}

fn root() -> Caller {
    Caller::internal(PrincipalArn::root(ACCOUNT), RequestId(1))
}

async fn start() -> (NetworkedMachine, Arc<Services>) {
    let machine = NetworkedMachine::start(&MemoryNetwork::default(), NodeId(1), None).await;
    let services = Services::new(&machine.parts, ServicesConfig::default(), &mut Default::default());
    (machine, services)
}

fn creation() -> Op {
    Op::CreateRepository { name: name(), settings: Box::default() }
}

fn push(incarnation: u64, number: u64) -> Op {
    let text = format!(r#"{{"schemaVersion":2,"manifests":[],"annotations":{{"n":"{number}"}}}}"#);
    Op::PushImage(Box::new(PushImage {
        repository: name(),
        incarnation,
        tag: None,
        digest: Digest::from_hash(Algorithm::Sha256, digest(&SHA256, text.as_bytes()).as_ref()).unwrap(),
        media_type: MediaType(MediaType::OCI_INDEX.into()),
        len: ByteLen(text.len() as u64),
        bytes: Some(text.into()),
    }))
}

async fn propose(repositories: &Repositories, op: Op) {
    repositories.proposer.propose_as_node(op).await.unwrap();
}

async fn create(repositories: &Repositories, incarnation: u64, images: u64) {
    propose(repositories, creation()).await;
    stream::iter(0..images).for_each_concurrent(32, |number| propose(repositories, push(incarnation, number))).await;
}

fn images(repositories: &Repositories) -> u64 {
    repositories.view.load().tables().pushed_images(&name()).unwrap()
}

#[tokio::test]
async fn a_deletion_in_steps_spares_a_new_repository_of_the_same_name() {
    let (_machine, services) = start().await;
    let (repositories, name, caller) = (&services.repositories, name(), root());
    let permit = Permit::for_test(&caller, DELETE);
    create(repositories, 1, MANY).await;
    // The deletion proposes its first batch, and then stands still until it is polled again.
    let mut slow = pin!(repositories.delete_incarnation(permit, &name, 1));
    assert!(slow.as_mut().now_or_never().is_none());
    repositories.delete(permit, &name, true).await.unwrap();
    create(repositories, 2, MANY).await;
    let outcome = slow.await;
    assert_eq!(images(repositories), MANY);
    assert!(matches!(outcome, Err(ServiceError::Refused(Refusal::NoRepository(_)))), "{outcome:?}");
}

#[tokio::test]
async fn a_deletion_spares_a_repository_that_is_recreated_between_its_read_and_its_commit() {
    for count in [1, MANY] {
        let (_machine, services) = start().await;
        let (repositories, name, caller) = (&services.repositories, name(), root());
        create(repositories, 1, count).await;
        // These operations are queued, but not yet applied, when the deletion reads the view.
        let ahead = [Op::DeleteRepository { name: name.clone(), force: true }, creation(), push(2, 0), push(2, 1)];
        let deletion = repositories.delete_incarnation(Permit::for_test(&caller, DELETE), &name, 1);
        let (_, outcome) = join(join_all(ahead.map(|op| propose(repositories, op))), deletion).await;
        assert_eq!(images(repositories), 2, "{count}");
        assert!(matches!(outcome, Err(ServiceError::Refused(Refusal::NoRepository(_)))), "{outcome:?}");
    }
}

#[tokio::test]
async fn a_retried_deletion_gets_its_first_outcome_and_spares_a_new_repository() {
    let (_machine, services) = start().await;
    let key = IdempotencyKey { invocation: "1".into(), operation: "DeleteRepository".into(), body: [0; 32] };
    let (repositories, name) = (&services.repositories, name());
    let delete = async || {
        let caller = Caller { idempotency: Some(RetryKey::new(key.clone())), ..root() };
        repositories.delete(Permit::for_test(&caller, DELETE), &name, true).await
    };
    create(repositories, 1, 1).await;
    let deleted = delete().await.unwrap();
    assert_eq!(delete().await.unwrap(), deleted);
    create(repositories, 2, MANY).await;
    assert_eq!(delete().await.unwrap(), deleted);
    assert_eq!(images(repositories), MANY);
}

#[tokio::test]
async fn no_change_of_a_call_passes_for_a_retry_of_another() {
    let (_machine, services) = start().await;
    let key = IdempotencyKey { invocation: "1".into(), operation: "PutImage".into(), body: [0; 32] };
    let (repositories, caller) = (&services.repositories, Caller { idempotency: Some(RetryKey::new(key)), ..root() });
    for op in [creation(), push(1, 0), push(1, 1)] {
        repositories.proposer.propose(Permit::for_test(&caller, DELETE), op).await.unwrap();
    }
    assert_eq!(images(repositories), 2);
}
