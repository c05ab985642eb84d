//! Tests which images and tags are queued for a remote.

use flotilla_base::Timestamp;
use flotilla_oci::Digest;
use flotilla_registry::{
    ReplicationFailure,
    access::PrincipalArn,
    document::{Destination, Document, DocumentId, Login, Remote, Replication, ReplicationRule, Requester},
    event::EventKind,
    image::ImageId,
    replica::History,
};

use super::recount;
use crate::{
    Arrival, BackfillPage, BackfillStatus, Command, Op, Outcome, ReplicationOutcome, ReplicationReport,
    ReplicationState, WaitingImage,
    format::{DELETION_TERMS, REFUSED_DELETIONS, TAG_ARRIVALS, UNSENT_TAGS},
    tests::support::*,
};

pub(super) const APP: &str = "own/app";
pub(super) const OTHER_ACCOUNT: &str = "222222222222";
pub(super) const HOST: &str = "other.example.test";

pub(super) fn to() -> Destination {
    Destination { region: "local".into(), account_id: OTHER_ACCOUNT.into() }
}

pub(super) fn remote(host: &str) -> Remote {
    let principal = PrincipalArn::root("000000000000");
    let by = Requester { principal, session_policy: None, source_ip: None, private: false, region: None };
    Remote { name: "other".into(), host: host.into(), destination: to(), prefix: None, login: Login::Anonymous, by }
}

/// Returns a rule for the remote, with filters in their stored form.
pub(super) fn rule_for_remote(filters: &[&str], deletes: bool) -> ReplicationRule {
    let prefixes = filters.iter().map(|&filter| filter.into()).collect();
    ReplicationRule { destinations: vec![to()], prefixes, delete_replication: Some(deletes) }
}

pub(super) fn replica() -> Arrival {
    Arrival::Replica { account_id: "333333333333".into(), region: "r".into() }
}

impl World {
    pub(super) fn wanted(&self, digest: &Digest) -> crate::WantedImage {
        let (tables, name) = (self.tables(), name(APP));
        let route = tables.route(&to(), &name).unwrap().unwrap();
        tables.wanted(&route, &name, &tables.image(&name, digest).unwrap().unwrap()).unwrap()
    }

    /// Returns a state with a remote, these rules, and the repository [`APP`] with some blobs.
    pub(super) fn with_remote(rules: Vec<ReplicationRule>) -> Self {
        Self::add_remote(Self::new(), rules)
    }

    pub(super) fn add_remote(mut world: Self, rules: Vec<ReplicationRule>) -> Self {
        world.ok(Op::CreateRepository { name: name(APP), settings: Box::default() });
        for byte in 0..6 {
            world.ok(Op::PushBlob(Box::new(world.push_blob(APP, blob(byte), 100))));
        }
        world.ok(world.storing(remote(HOST).into()));
        world.ok(world.storing(Replication { rules }.into()));
        world
    }

    fn revision_of(&self, id: &DocumentId) -> u64 {
        self.tables().document(id).unwrap().map_or(0, |record| record.revision)
    }

    pub(super) fn storing(&self, document: Document) -> Op {
        Op::PutDocument { expect_revision: self.revision_of(&document.id()), document: Box::new(document) }
    }

    pub(super) fn removing_remote(&self) -> Op {
        let id = DocumentId::of::<Remote>("other");
        Op::DeleteDocument { expect_revision: self.revision_of(&id), id }
    }

    pub(super) fn push_app(&mut self, tag: Option<&str>, image: &Image) {
        self.ok(Op::PushImage(Box::new(self.push_image(APP, tag, image))));
    }

    pub(super) fn receive_app(&mut self, tag: Option<&str>, image: &Image, arrival: Arrival) {
        self.ok(Op::ReceiveImage { push: Box::new(self.push_image(APP, tag, image)), arrival: Box::new(arrival) });
    }

    pub(super) fn run_as(&mut self, by: PrincipalArn, op: Op) {
        let command = Command { by, ..self.command(op) };
        self.send(command).unwrap();
    }

    pub(super) fn remote_queue(&self) -> Vec<WaitingImage> {
        let page = self.tables().waiting_page(&to().queue_name(), None, 100).unwrap();
        page.into_iter().map(|(image, _)| image).collect()
    }

    pub(super) fn report_to_remote(&mut self, image: WaitingImage, outcome: ReplicationOutcome) {
        let incarnation = self.tables().repository(&image.repository).unwrap().unwrap().incarnation;
        let report = ReplicationReport { region: to().queue_name(), image, incarnation, outcome };
        self.ok(Op::RecordReplication(vec![report]));
    }

    /// Reports all queued images as sent, and asserts that they are the expected ones.
    #[track_caller]
    pub(super) fn sends(&mut self, expected: &[&Image]) {
        let queue = self.remote_queue();
        let mut found: Vec<Digest> = queue.iter().map(|image| image.digest).collect();
        let mut expected: Vec<Digest> = expected.iter().map(|image| image.digest).collect();
        found.sort();
        expected.sort();
        assert_eq!(found, expected);
        queue.into_iter().for_each(|image| self.report_to_remote(image, ReplicationOutcome::Complete));
        recount::check(&self.replica);
    }

    fn state_at_remote(&self, image: &Image) -> Option<ReplicationState> {
        self.tables().replication_state(&name(APP), &image.digest, &to().queue_name()).unwrap()
    }

    /// Starts a backfill that finds all images, and returns its number.
    fn backfill_remote(&mut self) -> u64 {
        let Outcome::Backfill(started) = self.ok(Op::StartBackfill { region: to().queue_name() }) else { panic!() };
        let images = self.tables().images(&name(APP), None, 100).unwrap();
        let images = images.into_iter().map(|image| (name(APP), image.digest)).collect();
        self.ok(Op::ExtendBackfill(Box::new(BackfillPage { number: started.number, images, position: None })));
        started.number
    }

    pub(super) fn pass_a_minute(&mut self) {
        self.now = Timestamp(self.now.0 + MINUTE);
    }
}

pub(super) fn deleting(image: &Image) -> Op {
    Op::DeleteImages { repository: name(APP), images: vec![ImageId { digest: Some(image.digest), tag: None }] }
}

pub(super) fn restoring(image: &Image) -> Op {
    Op::RestoreImage { repository: name(APP), digest: image.digest, tag: None }
}

/// Returns the tag under which cosign stores the image's signature.
pub(super) fn signature_tag(image: &Image) -> String {
    format!("{}.sig", image.digest).replace(':', "-")
}

fn sending_all() -> World {
    World::with_remote(vec![rule_for_remote(&[], false)])
}

#[test]
fn pushed_imported_tagged_and_restored_images_are_queued_and_no_region_appears() {
    let (mut world, (a, b)) = (sending_all(), (image(&[1], None), image(&[2], None)));
    world.push_app(Some("v1"), &a);
    world.pull("hub/b", Some("v1"), &b);
    assert!(world.tables().waiting_regions().unwrap().is_empty());
    world.sends(&[&a, &b]);
    assert_eq!(world.state_at_remote(&a), Some(ReplicationState::Complete));
    world.push_app(None, &a);
    world.sends(&[]);
    world.push_app(Some("v1"), &a);
    world.sends(&[&a]);
    world.push_app(Some("v2"), &a);
    world.sends(&[&a]);
    world.ok(deleting(&a));
    world.ok(restoring(&a));
    world.sends(&[&a]);
    for archived in [true, false] {
        world.ok(Op::ArchiveImage { repository: name(APP), digest: a.digest, archived });
    }
    world.sends(&[&a]);
    assert_eq!(world.tables().blob(&blob(1)).unwrap().unwrap().homes, ["local"]);
    let events = world.tables().events(0, 100).unwrap();
    assert!(!events.is_empty() && !events.iter().any(|(_, event)| matches!(event.what, EventKind::Replication { .. })));
}

#[test]
fn a_tag_that_is_added_during_a_copy_is_sent_and_hides_neither_lag_nor_failure() {
    let (mut world, a) = (sending_all(), image(&[1], None));
    world.push_app(Some("v1"), &a);
    let failure = ReplicationFailure::Unreachable;
    world.report_to_remote(world.remote_queue().remove(0), ReplicationOutcome::Failed(failure));
    let running = world.remote_queue().remove(0);
    world.pass_a_minute();
    world.push_app(Some("v2"), &a);
    world.report_to_remote(running, ReplicationOutcome::Complete);
    assert_eq!(world.remote_queue()[0].wanted_at, Timestamp(START.0 + 1));
    assert_eq!(world.state_at_remote(&a), Some(ReplicationState::Failed(failure)));
    world.sends(&[&a]);
}

#[test]
fn a_replica_travels_on_only_when_a_user_pushes_it_here() {
    let (mut world, a) = (sending_all(), image(&[1], None));
    world.receive_app(Some("v1"), &a, replica());
    world.ok(deleting(&a));
    world.ok(restoring(&a));
    world.backfill_remote();
    world.sends(&[]);
    world.push_app(Some("v1"), &a);
    world.sends(&[&a]);
    world.receive_app(Some("v2"), &a, replica());
    world.receive_app(None, &image(&[2], Some(&a)), replica());
    world.sends(&[]);
    assert_eq!(world.state_at_remote(&a), Some(ReplicationState::Complete), "a received signature is not due");
}

#[test]
fn a_migrated_image_travels_to_any_host_but_its_source() {
    let (mut world, (a, b)) = (sending_all(), (image(&[1], None), image(&[2], None)));
    let from = |host: &str| Arrival::Migrated { host: host.into(), pushed_at: None, last_pulled_at: None };
    world.receive_app(Some("a"), &a, from(HOST));
    world.receive_app(Some("b"), &b, from("third.example.test"));
    world.sends(&[&b]);
    world.backfill_remote();
    world.sends(&[&b]);
}

#[test]
fn a_tag_filter_selects_an_image_with_its_children_and_their_later_signatures() {
    let mut world = World::with_remote(vec![rule_for_remote(&["own/", "tag:v*"], false)]);
    let (child, other) = (image(&[1], None), image(&[2], None));
    let list = index(&[&child]);
    world.push_app(None, &child);
    world.push_app(Some("dev"), &list);
    world.push_app(Some("old"), &other);
    world.push_app(Some(&signature_tag(&other)), &image(&[3], Some(&other)));
    world.backfill_remote();
    world.sends(&[]);
    world.push_app(Some("v1"), &list);
    world.sends(&[&list, &child]);
    world.push_app(Some("staging"), &list);
    world.sends(&[]);

    let (referrer, signature) = (image(&[4], Some(&child)), image(&[5], None));
    world.push_app(None, &referrer);
    world.push_app(Some(&signature_tag(&list)), &signature);
    assert_eq!(world.state_at_remote(&list), Some(ReplicationState::Waiting));
    world.sends(&[&referrer, &signature]);
    let tags = |image: &Image| Vec::from_iter(world.wanted(&image.digest).tags.into_iter().map(|it| it.tag));
    assert_eq!((tags(&list), tags(&signature)), (vec![tag("v1")], vec![tag(&signature_tag(&list))]));
    world.backfill_remote();
    world.sends(&[&list, &child, &referrer, &signature]);
}

#[test]
fn only_an_image_that_no_rule_selects_leaves_the_queue_as_unwanted() {
    let (mut world, a) = (sending_all(), image(&[1], None));
    world.push_app(Some("dev"), &a);
    world.report_to_remote(world.remote_queue().remove(0), ReplicationOutcome::Unwanted);
    world.ok(world.storing(Replication { rules: vec![rule_for_remote(&["tag:v*"], false)] }.into()));
    world.report_to_remote(world.remote_queue().remove(0), ReplicationOutcome::Unwanted);
    world.sends(&[]);
}

#[test]
fn nothing_that_an_earlier_remote_got_counts_for_its_successor() {
    let (mut world, (a, b)) = (sending_all(), (image(&[1], None), image(&[2], None)));
    world.push_app(Some("a"), &a);
    world.sends(&[&a]);
    world.push_app(Some("b"), &b);
    world.pass_a_minute();
    world.ok(world.removing_remote());
    world.ok(world.storing(remote("third.example.test").into()));
    assert_eq!(world.state_at_remote(&a), None);
    // The first report may be of a copy that went to the earlier host.
    world.sends(&[&b]);
    world.sends(&[&b]);
    assert_eq!(world.state_at_remote(&b), Some(ReplicationState::Complete));
}

#[test]
fn a_backfill_sends_complete_images_again_and_its_stop_spares_a_new_tag() {
    let (mut world, (a, b)) = (sending_all(), (image(&[1], None), image(&[2], None)));
    world.push_app(Some("a"), &a);
    world.push_app(Some("b"), &b);
    world.sends(&[&a, &b]);
    let number = world.backfill_remote();
    world.sends(&[&a, &b]);
    let ended = world.tables().backfill(number).unwrap().unwrap();
    assert_eq!((ended.status, ended.total, ended.completed), (BackfillStatus::Complete, 2, 2));

    let number = world.backfill_remote();
    world.push_app(Some("new"), &a);
    world.ok(Op::StopBackfill { number });
    world.remote_queue().into_iter().for_each(|image| world.report_to_remote(image, ReplicationOutcome::Unwanted));
    assert_eq!(world.tables().backfill(number).unwrap().unwrap().status, BackfillStatus::Stopped);
    world.sends(&[&a]);
}

#[test]
fn a_returned_image_is_known_to_be_at_its_sender() {
    let (mut world, app) = (World::with_remote(vec![rule_for_remote(&[], true)]), image(&[1], None));
    let arrival = Box::new(Arrival::Replica { account_id: to().account_id, region: to().region });
    let history = Box::new(History { image_returns: true, ..History::default() });
    world.ok(Op::ReceiveImageWithHistory { push: Box::new(world.push_image(APP, None, &app)), arrival, history });
    assert_eq!(world.state_at_remote(&app), Some(ReplicationState::Complete));
}

#[test]
fn a_tag_that_was_migrated_from_a_remotes_host_goes_there_only_to_return_or_once_a_client_sets_it() {
    let [remote, third] = [OTHER_ACCOUNT, "444444444444"]
        .map(|account| Arrival::Replica { account_id: account.into(), region: String::new() });
    for (arrival, tag_returns, is_wanted) in
        [(remote.clone(), true, false), (remote, false, true), (third, false, false)]
    {
        let (mut world, app) = (World::with_remote(vec![rule_for_remote(&[], true)]), image(&[1], None));
        if !tag_returns {
            // An older sender has delivered the tag without its source.
            world.receive_app(Some("v1"), &app, arrival.clone());
        }
        let (history, arrival) = (Box::new(History { tag_returns, ..History::default() }), Box::new(arrival));
        let push = Box::new(world.push_image(APP, Some("v1"), &app));
        world.ok(Op::ReceiveImageWithSource { push, arrival, history, tag_source: HOST.into() });
        world.push_app(Some("v2"), &app);
        let wanted_sources = |world: &World| {
            recount::check(&world.replica);
            let (tables, name) = (world.tables(), name(APP));
            let (route, image) = (tables.route(&to(), &name).unwrap(), tables.image(&name, &app.digest).unwrap());
            let wanted = tables.wanted(&route.unwrap(), &name, &image.unwrap()).unwrap();
            Vec::from_iter(wanted.tags.into_iter().map(|it| it.source))
        };
        let expected = is_wanted.then(|| Some(HOST.to_owned())).into_iter().chain([None]);
        assert_eq!(wanted_sources(&world), Vec::from_iter(expected));
        world.push_app(Some("v1"), &app);
        assert_eq!(wanted_sources(&world), [None, None]);
    }
}

/// An older node would not write such rows, and its state hash would differ.
#[test]
fn below_level_20_tags_and_deletions_leave_no_new_rows_or_times() {
    for level in [19, 20] {
        let mut world = World::add_remote(World::with_join_token_at(level), vec![rule_for_remote(&[], true)]);
        let app = image(&[1], None);
        world.receive_app(Some("theirs"), &app, replica());
        ["v1", "v1", "v2", "v3"].iter().for_each(|tag| world.push_app(Some(tag), &app));
        ["v2", "v3"].iter().for_each(|it| drop(world.ok(Op::DeleteTag { repository: name(APP), tag: tag(it) })));
        let given_up = vec![world.tables().remote_deletions(&to(), None, 1).unwrap()[0].number];
        world.ok(Op::FinishRemoteDeletions { destination: to(), done: Vec::new(), given_up });
        let is_empty = |table| world.tables().scan_prefix(table, &[], None, 1).unwrap().is_empty();
        assert_eq!([TAG_ARRIVALS, UNSENT_TAGS, DELETION_TERMS, REFUSED_DELETIONS].map(is_empty), [level < 20; 4]);
        let record = world.tables().tag(&name(APP), &tag("v1")).unwrap().unwrap();
        assert_eq!(record.moved_at == record.validated_at, level < 20);
    }
}
