//! Tests the plan by table. Each row is a dialogue: what happens, and the action that must follow.

mod waiting;

use flotilla_placement::Rollout;

use super::{
    Action::{CheckHead, ClaimLease, FindCopies, MakeWay, Wait},
    neighbour::{NEIGHBOUR_PAUSE, PACE_WINDOW},
    requester::{RETURN_DELAY, RETURN_PERIOD},
    *,
};
use crate::{
    TransferError,
    cluster::{
        failure_reason::FailureReason,
        protocol::WantMode::{Follow, FromOrigin, Lead, LeadFromOrigin},
        relay::{RelayOptions, Step},
        want::PeerDownloadError,
    },
    fill::source::SourceFailure,
};
use Happening::*;

const ME: NodeId = NodeId(1);
const HEAD: NodeId = NodeId(2);
const OTHER: NodeId = NodeId(3);
const GRANTED: Claim = Claim::Granted { last_holder: None };
const RETRY: Action = Wait(LEASE_RETRY_DELAY);
const NO_SOURCE: Action = Action::GiveUp(GiveUp::NoSource);

/// One source of each kind of copy.
const COPIES: &[Source] = &[Source::Peer(OTHER)];

enum Happening {
    Ready,
    Claimed(Claim, Vec<KnownCopy>),
    Found(Vec<KnownCopy>),
    HeadWorks(bool),
    /// The last read ends for this reason.
    Ends(Interruption),
    /// The source of the last read does not answer.
    Silence,
    /// The source of the last read fails after 100 bytes.
    Cut,
    /// The source of the last read completes the file, which fails the digest.
    WrongBytes,
    /// The source of the last read names these parents.
    Placed(Vec<NodeId>),
    Changed(fn(&mut Facts), Box<Self>),
}

impl Happening {
    fn with(self, change: fn(&mut Facts)) -> Self {
        Changed(change, Box::new(self))
    }

    fn into_event(self, plan: &mut Plan, facts: &mut Facts, read: Read) -> Event {
        let failure = match read.source {
            Source::Peer(node) => SourceFailure::Peer(PeerDownloadError::Lost { node, source: None }),
            _ => SourceFailure::External(TransferError::short_body("a source")),
        };
        match self {
            Ready => Event::Ready,
            Claimed(claim, copies) => {
                facts.has_lease = matches!(claim, Claim::Granted { .. });
                Event::Claimed(claim, copies)
            }
            Found(copies) => Event::Found(copies),
            HeadWorks(works) => Event::HeadChecked(works.then_some(HEAD)),
            Ends(reason) => Event::Interrupted(read, reason),
            Silence => Event::Interrupted(read, Interruption::Refused(failure)),
            Cut => {
                facts.offset += 100;
                plan.record_bytes(&read.source, read.rollout.is_some());
                Event::Interrupted(read, Interruption::Failed(failure))
            }
            WrongBytes => {
                facts.offset = 0;
                plan.record_bytes(&read.source, read.rollout.is_some());
                Event::Mismatch
            }
            Placed(parents) => {
                let redirect = SourceFailure::Peer(PeerDownloadError::Redirect(parents[0]));
                let rank = if plan.parents().is_guest() { Rank::of_guest(ME) } else { rank() };
                plan.record_place(HEAD, Place { rank, parents }, facts.age);
                Event::Interrupted(read, Interruption::Failed(redirect))
            }
            Changed(change, happening) => {
                change(facts);
                happening.into_event(plan, facts, read)
            }
        }
    }
}

fn origin() -> Origin {
    Origin { rule: "hub".parse().unwrap(), name: "app".parse().unwrap() }
}

fn rank() -> Rank {
    Rollout::new(HEAD, "a").join(ME, "a", false, 0)
}

fn facts() -> Facts {
    Facts { origins: Origins::Next(origin()), heads: vec![HEAD], can_share_proofs: true, ..Facts::default() }
}

fn origins_failed(facts: &mut Facts) {
    facts.origins = Origins::AllFailed;
}

fn head_reports(reason: FailureReason) -> Happening {
    let error = PeerDownloadError::Failed { node: HEAD, reasons: vec![(origin(), reason)] };
    Ends(Interruption::Refused(SourceFailure::Peer(error)))
}

fn upstream() -> Action {
    Action::Read(Read::copy(Source::Origin(origin())))
}

fn want(node: NodeId, mode: WantMode) -> Action {
    Action::Read(Read::peer(node, mode, None))
}

fn copy(node: NodeId) -> Action {
    want(node, WantMode::Copy)
}

fn join(node: NodeId, mode: WantMode) -> Action {
    let step = Step::Join { rank: None, is_background: false };
    Action::Read(Read::peer(node, mode, Some(RelayOptions { step, skipped: Vec::new() })))
}

fn attach(node: NodeId, mode: WantMode, skipped: &[NodeId]) -> Action {
    Action::Read(Read::peer(node, mode, Some(RelayOptions { step: Step::Attach(rank()), skipped: skipped.to_vec() })))
}

fn claim() -> Action {
    Action::ClaimOrFindCopy { excluded: Vec::new() }
}

fn part(node: NodeId, bytes: u64) -> KnownCopy {
    KnownCopy { source: Source::Peer(node), prefix: Some(bytes) }
}

type Row = (&'static str, Vec<(Happening, Action)>);

#[track_caller]
fn check(role: FillRole, is_proof: bool, rows: Vec<Row>) {
    for (rule, dialogue) in rows {
        let (mut plan, mut facts, mut last_read) = (Plan::new(role, is_proof), facts(), Read::copy(Source::Peer(ME)));
        for (number, (happening, expected)) in dialogue.into_iter().enumerate() {
            let event = happening.into_event(&mut plan, &mut facts, last_read.clone());
            let (action, _) = plan.next(event, &facts);
            assert_eq!(action, expected, "{rule}: step {number}");
            if let Action::Read(read) = action {
                last_read = read;
            }
        }
    }
}

#[test]
fn every_kind_of_copy_follows_the_same_rules() {
    for source in COPIES {
        let (found, read) = (|| vec![KnownCopy::complete(source.clone())], || Action::Read(Read::copy(source.clone())));
        let under_lease =
            |rest: Vec<_>| [(Ready, claim()), (Claimed(GRANTED, found()), read())].into_iter().chain(rest).collect();
        let rows = vec![
            (
                "a copy needs no lease, and is tried once",
                vec![
                    (Ready, claim()),
                    (Claimed(Claim::None, found()), read()),
                    (Cut, Action::ClaimOrFindCopy { excluded: vec![source.clone()] }),
                ],
            ),
            ("the upstream continues a failed copy", under_lease(vec![(Cut, upstream())])),
            ("an outdated request is repeated", under_lease(vec![(Ends(Interruption::Outdated), read())])),
            (
                "a corrupt copy is not used again",
                under_lease(vec![(WrongBytes.with(origins_failed), FindCopies), (Found(found()), NO_SOURCE)]),
            ),
            (
                "a copy of another length is corrupt",
                under_lease(vec![
                    (Ends(Interruption::WrongLength).with(origins_failed), FindCopies),
                    (Found(found()), NO_SOURCE),
                ]),
            ),
            (
                "a silent copy gets a second chance in an outage",
                under_lease(vec![(Silence.with(origins_failed), FindCopies), (Found(found()), read())]),
            ),
        ];
        check(FillRole::Fetcher, false, rows);
        let dialogue = vec![(Ready, ClaimLease), (Claimed(GRANTED, found()), upstream())];
        check(FillRole::Fetcher, true, vec![("a copy is no proof", dialogue)]);
    }
}

#[test]
fn a_requester_goes_through_its_head() {
    let lead = || join(HEAD, Lead);
    let parent = || (Placed(vec![OTHER, HEAD]), attach(OTHER, Follow, &[]));
    let rows = vec![
        ("the head itself fetches", vec![(Ready.with(|facts| facts.heads.clear()), claim())]),
        ("a hint comes first", vec![(Ready.with(|facts| facts.hint = Some(OTHER)), join(OTHER, WantMode::Copy))]),
        (
            "the next candidate replaces a silent head",
            vec![(Ready.with(|facts| facts.heads.push(OTHER)), lead()), (Silence, join(OTHER, Lead))],
        ),
        ("this node replaces a dead head", vec![(Ready, lead()), (Silence, CheckHead), (HeadWorks(false), claim())]),
        (
            "a working head is tried again for a while",
            vec![
                (Ready, lead()),
                (Silence, CheckHead),
                (HeadWorks(true), Wait(RETURN_DELAY)),
                (Ready, lead()),
                (Silence, CheckHead),
                (HeadWorks(true).with(|facts| facts.age = RETURN_PERIOD), claim()),
            ],
        ),
        (
            "a redirect leads back to the head",
            vec![
                (Ready.with(|facts| facts.heads.push(OTHER)), lead()),
                (Silence, join(OTHER, Lead)),
                (Ends(Interruption::Redirected { head: HEAD }), Wait(RETURN_DELAY)),
                (Ready, lead()),
            ],
        ),
        (
            "failed origins end the fill only once the head has failed",
            vec![(Ready.with(origins_failed), lead()), (head_reports(FailureReason::Absent), NO_SOURCE)],
        ),
        (
            "a takeover ends the wait",
            vec![(Ready, lead()), (Ends(Interruption::TakenOver).with(|facts| facts.is_taken_over = true), claim())],
        ),
        ("a dead parent is skipped", vec![(Ready, lead()), parent(), (Cut, attach(HEAD, Follow, &[OTHER]))]),
        (
            "a slow parent is skipped",
            vec![
                (Ready, lead()),
                parent(),
                (Ends(Interruption::SlowParent { faster: HEAD }), attach(HEAD, Follow, &[OTHER])),
            ],
        ),
        ("a parent is not blamed for forwarded bytes", vec![(Ready, lead()), (WrongBytes, want(HEAD, Lead))]),
        (
            "a deferred fill keeps its parent",
            vec![(Ready, lead()), parent(), (Ends(Interruption::Deferred), MakeWay), (Ready, parent().1)],
        ),
    ];
    check(FillRole::Requester, false, rows);
}

#[test]
fn a_fetcher_asks_the_upstream_last_and_only_under_the_lease() {
    let (start, held) = (|| (Ready, claim()), || Claimed(Claim::HeldBy(OTHER), vec![]));
    let granted = || (Claimed(GRANTED, vec![]), upstream());
    let wrong_origin = || Action::GiveUp(GiveUp::WrongOrigins(vec![origin()]));
    let rows = vec![
        ("the lease holder is followed", vec![start(), (held(), copy(OTHER)), (Silence, RETRY), start(), granted()]),
        (
            "a corrupt lease holder is waited out",
            vec![
                start(),
                (held(), copy(OTHER)),
                (WrongBytes, Action::ClaimOrFindCopy { excluded: vec![Source::Peer(OTHER)] }),
                (held(), RETRY),
            ],
        ),
        (
            "only the longest part is copied",
            vec![start(), (Claimed(GRANTED, vec![part(HEAD, 50), part(OTHER, 100)]), copy(OTHER)), (Cut, upstream())],
        ),
        (
            "no part is copied after wrong bytes from the origin",
            vec![
                start(),
                (Claimed(GRANTED, vec![part(OTHER, 100)]).with(|facts| facts.has_origin_erred = true), upstream()),
            ],
        ),
        (
            "the last holder is sought twice",
            vec![
                start(),
                (Claimed(Claim::Granted { last_holder: Some(OTHER) }, vec![]), copy(OTHER)),
                (Silence, RETRY),
                (Ready, FindCopies),
                (Found(vec![]), upstream()),
            ],
        ),
        (
            "an expired lease is claimed again",
            vec![start(), granted(), (Ends(Interruption::LeaseExpired).with(|facts| facts.has_lease = false), claim())],
        ),
        (
            "a second search precedes a failure",
            vec![start(), granted(), (Silence.with(origins_failed), FindCopies), (Found(vec![]), NO_SOURCE)],
        ),
        ("wrong bytes from an origin end the fill", vec![start(), granted(), (WrongBytes, wrong_origin())]),
        (
            "a wrong file from two sources is fetched again from one",
            vec![
                start(),
                (Claimed(GRANTED, vec![part(OTHER, 100)]), copy(OTHER)),
                (Cut, upstream()),
                (WrongBytes, upstream()),
                (WrongBytes, wrong_origin()),
            ],
        ),
    ];
    check(FillRole::Fetcher, false, rows);
}

#[test]
fn a_head_is_a_guest_in_the_lease_holders_region_once() {
    const LATE: NodeId = NodeId(4);
    let guest = Rank::of_guest(ME);
    let ask = |node, step, skipped: &[NodeId]| {
        Action::Read(Read::peer(node, WantMode::Copy, Some(RelayOptions { step, skipped: skipped.to_vec() })))
    };
    let held = || Claimed(Claim::HeldBy(HEAD), vec![]).with(|facts| facts.guest_rank = Some(Rank::of_guest(ME)));
    let answer = |error| Ends(Interruption::Refused(SourceFailure::Peer(error)));
    let (redirect, attach) = (|| answer(PeerDownloadError::Redirect(LATE)), Step::Attach(guest));
    let placed = |rest: Vec<_>| {
        let join = ask(HEAD, Step::Join { rank: Some(guest), is_background: false }, &[]);
        let start = [(Ready, claim()), (held(), join), (Placed(vec![OTHER, HEAD]), ask(OTHER, attach, &[]))];
        start.into_iter().chain(rest).collect()
    };
    let late = || redirect().with(|facts| facts.age = parents::GUEST_YIELD_PERIOD);
    let rows = vec![
        ("a dead parent is skipped", placed(vec![(Cut, ask(HEAD, attach, &[OTHER]))])),
        ("a guest moves behind an early node", placed(vec![(redirect(), ask(LATE, attach, &[]))])),
        (
            "a guest shares its parent with a late node, and insists once",
            placed(vec![(late(), ask(OTHER, attach, &[LATE])), (redirect(), RETRY), (Ready, claim())]),
        ),
        (
            "a stalled guest follows only the lease holder",
            placed(vec![(Ends(Interruption::Stalled), claim()), (held(), copy(HEAD))]),
        ),
        ("a guest takes no other rank", placed(vec![(answer(PeerDownloadError::Requeue), RETRY), (Ready, claim())])),
        ("a node with bytes is no guest", vec![(Ready.with(|facts| facts.offset = 1), claim()), (held(), copy(HEAD))]),
    ];
    check(FillRole::Fetcher, false, rows);
}

#[test]
fn an_owners_copy_goes_further_only_for_a_client() {
    let roles: [(_, fn() -> Action); 2] = [
        (FillRole::Attached(OTHER), || join(OTHER, Follow)),
        (FillRole::Replica([OTHER].into_iter().collect()), || copy(OTHER)),
    ];
    for (role, first) in roles {
        let rows = vec![
            (
                "the fill ends without a client",
                vec![(Ready.with(|facts| facts.origins = Origins::None), first()), (Cut, NO_SOURCE)],
            ),
            ("a client's fill asks the head", vec![(Ready, first()), (Cut, join(HEAD, Lead))]),
            ("an outdated request is repeated", vec![(Ready, first()), (Ends(Interruption::Outdated), first())]),
        ];
        check(role, false, rows);
    }
}

#[test]
fn a_head_whose_fill_has_ended_is_not_passed_over_by_the_owner_that_followed_it() {
    let ended = || Ends(Interruption::Refused(SourceFailure::Peer(PeerDownloadError::NotHere(HEAD))));
    let start = || (Ready, join(HEAD, Follow));
    let rows = vec![
        ("a client's fill asks the head", vec![start(), (ended(), join(HEAD, Lead))]),
        ("the head decides about a retry", vec![start(), (head_reports(FailureReason::Mismatch), join(HEAD, Lead))]),
        ("a silent head is checked", vec![start(), (Silence, CheckHead)]),
        ("the fill ends without a client", vec![start(), (ended().with(|it| it.origins = Origins::None), NO_SOURCE)]),
    ];
    check(FillRole::Attached(HEAD), false, rows);
}

#[test]
fn a_proof_fill_takes_bytes_only_from_its_origin() {
    let (lead, held) = (|| join(HEAD, LeadFromOrigin), || Claimed(Claim::HeldBy(OTHER), vec![]));
    let unproven = || Action::GiveUp(GiveUp::Unproven);
    let relays = |change: fn(&mut Facts), last: Action| {
        let relays =
            (0..proof::MAX_RELAYS).flat_map(|_| [(held(), want(OTHER, FromOrigin)), (Cut.with(change), ClaimLease)]);
        [(Ready, lead()), (Silence, ClaimLease)].into_iter().chain(relays).chain([(held(), last)]).collect()
    };
    let rows = vec![
        ("a hint is ignored", vec![(Ready.with(|facts| facts.hint = Some(OTHER)), lead())]),
        (
            "a parent is bound to the origin",
            vec![(Ready, lead()), (Placed(vec![OTHER]), attach(OTHER, FromOrigin, &[]))],
        ),
        (
            "the head's failure ends the fill",
            vec![(Ready, lead()), (head_reports(FailureReason::Absent).with(origins_failed), NO_SOURCE)],
        ),
        (
            "this node continues its own bytes",
            vec![(Ready.with(|facts| facts.heads.push(OTHER)), lead()), (Cut, ClaimLease)],
        ),
        (
            "a blob that passes through leaves the rollout",
            vec![(Ready, lead()), (Ends(Interruption::NotStorable), want(HEAD, LeadFromOrigin))],
        ),
        (
            "no node is asked at level 5",
            vec![(Ready.with(|facts| facts.can_share_proofs = false), ClaimLease), (held(), unproven())],
        ),
        ("relays are limited", relays(|_| {}, unproven())),
        ("lost relays do not cut off clients", relays(|facts| facts.is_streaming = true, want(OTHER, FromOrigin))),
    ];
    check(FillRole::Requester, true, rows);
}

#[test]
fn a_fill_copies_from_a_neighbour_only_while_that_keeps_pace() {
    let caught_up = || Ends(Interruption::Failed(SourceFailure::Peer(PeerDownloadError::Incomplete(HEAD))));
    let after_turning = |rest: Vec<_>| {
        let overtaken = Ends(Interruption::Overtaken { by: HEAD, own_rate: 100 });
        let start = [(Ready, copy(OTHER)), (overtaken, copy(HEAD))];
        start.into_iter().chain([(caught_up(), Wait(NEIGHBOUR_PAUSE)), (Ready, copy(HEAD))]).chain(rest).collect()
    };
    let fast = caught_up().with(|facts| (facts.age, facts.offset) = (PACE_WINDOW, 200));
    let slow = caught_up().with(|facts| (facts.age, facts.offset) = (PACE_WINDOW, 100));
    let rows = vec![
        ("a fast neighbour is kept", after_turning(vec![(fast, Wait(NEIGHBOUR_PAUSE)), (Ready, copy(HEAD))])),
        ("a slow neighbour is left", after_turning(vec![(slow, copy(OTHER))])),
        ("a silent neighbour is left", after_turning(vec![(Silence, copy(OTHER))])),
        ("wrong bytes are fetched again from the first source", after_turning(vec![(WrongBytes, copy(OTHER))])),
    ];
    check(FillRole::Replica([OTHER].into_iter().collect()), false, rows);
}
