//! Tests managed signing, from the push to the stored signatures.

use flotilla_base::ByteLen;
use flotilla_oci::{Digest, MediaType};
use flotilla_registry::{
    ByteLimit, Glob, Refusal,
    document::{Document, ProfileStatus, Quotas, Revocation, Signing, SigningProfile, SigningRule},
    image::ImageId,
};

use super::{foreign_layers::world_at, recount};
use crate::{
    Arrival, FinishSigning, Op, PushBlob, ReplicationOutcome, ReplicationReport, ReplicationState, Reply,
    SigningCounts, SigningFailure, SigningPermission, SigningRequest,
    SigningState::{self, Complete, Failed, Waiting},
    WaitingImage,
    format::{SIGNING_QUEUE, SIGNINGS},
    tests::support::*,
};

const APP: &str = "own/app";
const ARN: &str = "arn:aws:signer:us-east-1:000000000000:/signing-profiles/release";

impl World {
    fn replace_document(&mut self, document: impl Into<Document>) {
        let document = Box::new(document.into());
        let expect_revision = self.tables().document(&document.id()).unwrap().map_or(0, |stored| stored.revision);
        self.ok(Op::PutDocument { expect_revision, document });
    }

    /// Creates the profile `release` with the version `v1`, and makes it sign the pushes below `own/`.
    pub(crate) fn signing_profile(&mut self) {
        self.replace_document(profile("v1", active()));
        self.replace_document(rules(&[ARN]));
    }

    /// Pushes an image and its blobs as a caller who may use version `v1` of the profile.
    pub(crate) fn push_to_sign(&mut self, repository: &str, tag: Option<&str>, image: &Image) {
        self.link_blobs_of(repository, image);
        let push = Box::new(self.push_image(repository, tag, image));
        self.ok(Op::PushImageToSign { push, request: judged("v1", true) });
    }

    /// Stores the two signatures of a waiting image, and returns them.
    pub(crate) fn finish_signing(&mut self, repository: &str, image: &Image) -> [Image; 2] {
        let signatures = signatures(image, 1);
        let op = self.finishing(repository, image, "v1", &signatures);
        self.ok(op);
        signatures
    }

    /// Pushes the blobs of `signatures`, and returns the operation that stores them.
    fn finishing(&mut self, repository: &str, image: &Image, version: &str, signatures: &[Image]) -> Op {
        signatures.iter().for_each(|signature| self.link_blobs_of(repository, signature));
        Op::FinishSigning(Box::new(FinishSigning {
            repository: name(repository),
            incarnation: self.push_image(repository, None, image).incarnation,
            digest: image.digest,
            profile: "release".into(),
            version: version.into(),
            result: Ok(signatures.iter().map(|signature| (signature.digest, signature.bytes.clone())).collect()),
        }))
    }

    fn link_blobs_of(&mut self, repository: &str, image: &Image) {
        for blob in image.manifest().blobs {
            self.ok(Op::PushBlob(Box::new(self.push_blob(repository, blob.digest, 100))));
        }
    }
}

fn active() -> ProfileStatus {
    ProfileStatus::Active(access_key().secret)
}

fn revoked() -> ProfileStatus {
    let (reason, revoked_by) = ("leaked".into(), "admin".into());
    ProfileStatus::Revoked(Revocation { reason, effective_from: START, revoked_at: START, revoked_by })
}

fn profile(version: &str, status: ProfileStatus) -> SigningProfile {
    SigningProfile { name: "release".into(), version: version.into(), status, ..SigningProfile::default() }
}

fn rules(arns: &[&str]) -> Signing {
    let rule = |arn: &&str| SigningRule { profile_arn: (*arn).into(), filters: vec![Glob("own/*".into())] };
    Signing { rules: arns.iter().map(rule).collect() }
}

fn judged(version: &str, is_allowed: bool) -> SigningRequest {
    SigningRequest::Judged(vec![SigningPermission { profile: "release".into(), version: version.into(), is_allowed }])
}

/// Returns a signature in each format. Each `attempt` gives other bytes, as real signing does.
fn signatures(image: &Image, attempt: u8) -> [Image; 2] {
    let bundle = "application/vnd.dev.sigstore.bundle.v0.3+json";
    let formats = [(100, "application/vnd.cncf.notary.signature", "application/jose+json"), (200, bundle, bundle)];
    formats.map(|(first_blob, artifact_type, layer_type)| {
        let (oci, config, layer) = (MediaType::OCI_MANIFEST, blob(99), blob(first_blob + attempt));
        Image::of(format!(
            r#"{{"schemaVersion":2,"mediaType":"{oci}","artifactType":"{artifact_type}",
            "config":{{"mediaType":"application/vnd.oci.empty.v1+json","digest":"{config}","size":100}},
            "layers":[{{"mediaType":"{layer_type}","digest":"{layer}","size":100}}],
            "subject":{{"mediaType":"{oci}","digest":"{}","size":1}}}}"#,
            image.digest
        ))
    })
}

fn app() -> Image {
    image(&[1], None)
}

fn world() -> World {
    let mut world = World::new();
    world.ok(Op::CreateRepository { name: name(APP), settings: Box::default() });
    world.signing_profile();
    world.link_blobs_of(APP, &app());
    world
}

fn push(world: &mut World, request: SigningRequest) -> Reply {
    world.run(Op::PushImageToSign { push: Box::new(world.push_image(APP, None, &app())), request })
}

fn finish(world: &mut World, version: &str, attempt: u8) -> Reply {
    let op = world.finishing(APP, &app(), version, &signatures(&app(), attempt));
    world.run(op)
}

fn delete(world: &mut World, digest: Digest) {
    world.ok(Op::DeleteImages { repository: name(APP), images: vec![ImageId { digest: Some(digest), tag: None }] });
}

/// Returns the states of the image, after checking that the queue and its length agree with them.
#[track_caller]
fn states(world: &World) -> Vec<SigningState> {
    recount::check(&world.replica);
    let records = world.tables().signing_statuses(&name(APP), &app().digest).unwrap();
    let states: Vec<_> = records.into_iter().map(|record| record.state).collect();
    assert_eq!(world.tables().is_being_signed(&name(APP), &app().digest).unwrap(), states.contains(&Waiting));
    assert_eq!(world.tables().signing_counts().unwrap().waiting, world.replica.rows(SIGNING_QUEUE).len() as u64);
    states
}

fn referrers(world: &World) -> usize {
    world.tables().attachments(&name(APP), &app().digest).unwrap().len()
}

#[test]
fn a_push_gets_one_status_for_each_profile_of_the_matching_rules() {
    let (far, foreign) = (ARN.replace("us-east-1", "far"), ARN.replace("000000000000", "111111111111"));
    let missing = ARN.replace("release", "missing");
    let denied = Failed(SigningFailure::Denied { principal: "arn:aws:iam::000000000000:root".into() });
    let unknown = || Failed(SigningFailure::NoProfile);
    for (arns, status, request, expected) in [
        (vec![ARN], active(), judged("v1", true), vec![Waiting]),
        (vec![ARN, ARN, &far], active(), judged("v1", true), vec![Waiting]),
        (vec![ARN], active(), judged("v1", false), vec![denied]),
        (vec![ARN], active(), SigningRequest::Metadata, vec![]),
        (vec![], active(), judged("v1", true), vec![]),
        (vec![ARN, &missing], active(), judged("v1", true), vec![unknown(), Waiting]),
        (vec![&foreign], active(), judged("v1", true), vec![unknown()]),
        (vec![ARN], ProfileStatus::Canceled, judged("v1", true), vec![Failed(SigningFailure::Canceled)]),
        (vec![ARN], revoked(), judged("v1", true), vec![Failed(SigningFailure::Revoked)]),
    ] {
        let mut world = world();
        world.replace_document(rules(&arns));
        world.replace_document(profile("v1", status));
        push(&mut world, request.clone()).unwrap();
        assert_eq!(states(&world), expected, "{arns:?} {request:?}");
    }
}

#[test]
fn a_node_that_lacks_the_rule_or_the_profile_must_judge_the_push_again() {
    let mut world = world();
    let before = recount::content_rows(&world.replica);
    assert_eq!(world.run(Op::PushImage(Box::new(world.push_image(APP, None, &app())))), Err(Refusal::Moved));
    for stale in [SigningRequest::Judged(Vec::new()), judged("v0", true)] {
        assert_eq!(push(&mut world, stale), Err(Refusal::Moved));
    }
    assert_eq!(recount::content_rows(&world.replica), before);
}

#[test]
fn received_and_cached_images_and_those_below_level_16_get_no_status() {
    let mut world = world();
    let arrival = Box::new(Arrival::Replica { account_id: "111111111111".into(), region: "far".into() });
    world.ok(Op::ReceiveImage { push: Box::new(world.push_image(APP, None, &app())), arrival });
    world.replace_document(Signing { rules: vec![SigningRule { profile_arn: ARN.into(), filters: Vec::new() }] });
    world.pull("hub/app", None, &app());
    assert_eq!(world.replica.rows(SIGNINGS), []);
    world.push_to_sign(APP, None, &app());
    assert_eq!(states(&world), [Waiting], "a client's push of a received image is signed");

    let mut old = world_at(15);
    old.replace_document(rules(&[ARN]));
    old.link_blobs_of(APP, &app());
    old.ok(Op::PushImage(Box::new(old.push_image(APP, None, &app()))));
    assert_eq!((states(&old), old.tables().signing_counts().unwrap()), (vec![], SigningCounts::default()));
}

#[test]
fn only_the_first_result_is_stored_and_a_second_push_changes_nothing() {
    let mut world = world();
    world.push_to_sign(APP, Some("v1"), &app());
    push(&mut world, judged("v1", false)).unwrap();
    assert_eq!(states(&world), [Waiting], "a caller without the permission must not cancel the signing");
    let first_event = world.tables().event_range().unwrap().next;
    finish(&mut world, "v1", 1).unwrap();
    assert_eq!(finish(&mut world, "v1", 2), Err(Refusal::Moved));
    for is_allowed in [true, false] {
        push(&mut world, judged("v1", is_allowed)).unwrap();
        assert_eq!((states(&world), referrers(&world)), (vec![Complete], 2));
    }
    assert_eq!(world.tables().signing_counts().unwrap(), SigningCounts { waiting: 0, signed: 1, failed: 0 });
    assert_eq!(world.tables().event_range().unwrap().next - first_event, 2, "each signature has an event");
}

#[test]
fn a_refused_result_stores_neither_signature() {
    type Case = (fn(&mut World), fn(&Refusal) -> bool);
    let is_moved = |refusal: &Refusal| *refusal == Refusal::Moved;
    let cases: [Case; 8] = [
        (|world| world.replace_document(profile("v1", ProfileStatus::Canceled)), is_moved),
        (|world| world.replace_document(profile("v1", revoked())), is_moved),
        (
            |world| {
                world.replace_document(profile("v1", ProfileStatus::Canceled));
                world.replace_document(profile("v2", active()));
            },
            is_moved,
        ),
        (|world| delete(world, app().digest), is_moved),
        (
            |world| drop(world.ok(Op::DeleteRepository { name: name(APP), force: true })),
            |refusal| matches!(refusal, Refusal::NoRepository(_)),
        ),
        // Each of the next three cases would let the first signature pass.
        (
            |world| world.replace_document(Quotas { limits: [("images-per-repository".into(), 2)].into() }),
            |refusal| matches!(refusal, Refusal::Limit { .. }),
        ),
        (
            |world| world.replace_document(ByteLimit { prefix: prefix("own"), limit: ByteLen(450) }),
            |refusal| matches!(refusal, Refusal::OverLimit(_)),
        ),
        (
            |world| {
                let links = vec![(name(APP), blob(201))];
                world.ok(Op::UnlinkBlobs { links, older_than: std::time::Duration::ZERO });
            },
            |refusal| matches!(refusal, Refusal::Unlinked { .. }),
        ),
    ];
    for (number, (change, is_expected)) in cases.into_iter().enumerate() {
        let mut world = world();
        world.push_to_sign(APP, None, &app());
        let op = world.finishing(APP, &app(), "v1", &signatures(&app(), 1));
        change(&mut world);
        let before = recount::content_rows(&world.replica);
        let refusal = world.run(op).unwrap_err();
        assert!(is_expected(&refusal), "case {number}: {refusal}");
        assert_eq!(recount::content_rows(&world.replica), before, "case {number}");
    }
}

#[test]
fn a_push_signs_again_after_a_failure_a_deletion_or_a_new_key() {
    let mut world = world();
    push(&mut world, judged("v1", false)).unwrap();
    push(&mut world, judged("v1", true)).unwrap();
    let [notation, _] = world.finish_signing(APP, &app());

    delete(&mut world, notation.digest);
    assert_eq!(states(&world), [Failed(SigningFailure::SignatureDeleted)]);
    push(&mut world, judged("v1", true)).unwrap();
    finish(&mut world, "v1", 2).unwrap();
    assert_eq!((states(&world), referrers(&world)), (vec![Complete], 2), "only the missing format is written");

    world.replace_document(profile("v1", ProfileStatus::Canceled));
    push(&mut world, judged("v1", true)).unwrap();
    assert_eq!(states(&world), [Complete]);
    world.replace_document(profile("v2", active()));
    push(&mut world, judged("v2", true)).unwrap();
    finish(&mut world, "v2", 3).unwrap();
    assert_eq!((states(&world), referrers(&world)), (vec![Complete], 4));
    assert_eq!(world.tables().managed_signatures(&name(APP), &app().digest).unwrap().len(), 4);
    assert_eq!(world.tables().signing_counts().unwrap(), SigningCounts { waiting: 0, signed: 3, failed: 1 });
}

#[test]
fn records_stay_only_while_their_image_is_stored_or_restorable() {
    let mut world = world();
    world.push_to_sign(APP, None, &app());
    delete(&mut world, app().digest);
    assert_eq!((states(&world), world.replica.rows(SIGNINGS)), (vec![], vec![]));

    world.ok(replicate(0, "own", &["far"]));
    world.push_to_sign(APP, None, &app());
    delete(&mut world, app().digest);
    world.ok(Op::RestoreImage { repository: name(APP), digest: app().digest, tag: None });
    assert_eq!(states(&world), [Failed(SigningFailure::ImageDeleted)]);

    world.push_to_sign(APP, None, &app());
    world.finish_signing(APP, &app());
    delete(&mut world, app().digest);
    world.push_to_sign(APP, None, &app());
    assert_eq!(states(&world), [Waiting], "the signatures went with the image");

    world.ok(Op::DeleteRepository { name: name(APP), force: true });
    assert_eq!((states(&world), world.replica.rows(SIGNINGS)), (vec![], vec![]));
}

#[test]
fn replication_is_complete_only_with_the_awaited_signatures() {
    let mut world = world();
    world.ok(replicate(0, "own", &["far"]));
    let complete = |world: &mut World, digest: Digest| {
        let incarnation = world.tables().repository(&name(APP)).unwrap().unwrap().incarnation;
        let wanted_at = world.tables().replication(&name(APP), &digest, "far").unwrap().unwrap().wanted_at;
        let (image, outcome) =
            (WaitingImage { wanted_at, repository: name(APP), digest }, ReplicationOutcome::Complete);
        world.ok(Op::RecordReplication(vec![ReplicationReport { region: "far".into(), image, incarnation, outcome }]));
        world.tables().replication_state(&name(APP), &app().digest, "far").unwrap().unwrap()
    };
    world.push_to_sign(APP, None, &app());
    assert_eq!(complete(&mut world, app().digest), ReplicationState::Waiting);
    let [notation, bundle] = world.finish_signing(APP, &app());
    assert_eq!(complete(&mut world, notation.digest), ReplicationState::Waiting);
    assert_eq!(complete(&mut world, bundle.digest), ReplicationState::Complete);
}

#[test]
fn the_regions_that_keep_an_image_keep_its_signatures() {
    let mut world = world();
    world.ok(Op::PushBlob(Box::new(PushBlob { home: "far".into(), ..world.push_blob(APP, blob(0), 100) })));
    let list = index(&[&app()]);
    world.push_to_sign(APP, None, &app());
    world.push_to_sign(APP, None, &list);
    world.finish_signing(APP, &list);
    assert_eq!(world.tables().blob(&blob(101)).unwrap().unwrap().homes, ["local", "far"]);
}

#[test]
fn the_queue_is_read_by_repository() {
    let mut world = world();
    let names = ["own/a", "own/a-b", "own/a/b"];
    for repository in names {
        world.ok(Op::CreateRepository { name: name(repository), settings: Box::default() });
        world.push_to_sign(repository, None, &app());
        world.push_to_sign(repository, None, &image(&[2], None));
    }
    let first = world.tables().next_signing_repository(None).unwrap();
    let listed: Vec<_> =
        std::iter::successors(first, |last| world.tables().next_signing_repository(Some(last)).unwrap()).collect();
    assert_eq!(listed, names.map(name));
    assert_eq!(world.tables().images_to_sign(&name("own/a"), 10).unwrap().len(), 2);
}

#[test]
fn an_unreadable_signature_is_made_again_for_a_pusher_who_may_sign() {
    let mut world = world();
    world.push_to_sign(APP, None, &app());
    finish(&mut world, "v1", 1).unwrap();
    let [lost, kept] = signatures(&app(), 1).map(|signature| signature.digest);
    let renewing = |is_allowed| {
        let SigningRequest::Judged(permissions) = judged("v1", is_allowed) else { unreachable!() };
        SigningRequest::Renewing { permissions, unreadable: vec![lost] }
    };
    push(&mut world, renewing(false)).unwrap();
    assert_eq!(states(&world), [Complete]);
    push(&mut world, renewing(true)).unwrap();
    assert_eq!(states(&world), [Waiting]);
    let replace = |world: &mut World, has_failed: bool| {
        let Op::FinishSigning(mut finish) = world.finishing(APP, &app(), "v1", &signatures(&app(), 2)) else {
            unreachable!()
        };
        if has_failed {
            finish.result = Err(SigningFailure::Expired);
        }
        world.ok(Op::ReplaceSignatures { finish, unreadable: vec![lost] });
    };
    replace(&mut world, true);
    assert_eq!(referrers(&world), 2, "a signature must stay until it has a replacement");
    push(&mut world, renewing(true)).unwrap();
    world.replace_document(Quotas { limits: [("images-per-repository".into(), 3)].into() });
    replace(&mut world, false);
    push(&mut world, renewing(true)).unwrap();
    assert_eq!((states(&world), referrers(&world)), (vec![Complete], 2));
    let managed = world.tables().managed_signatures(&name(APP), &app().digest).unwrap();
    assert_eq!(managed, [kept, signatures(&app(), 2)[0].digest]);
}
