//! Tests the plan's share of the rule that no two nodes wait for each other.
//!
//! A request to lead takes the receiver's fill over. A plain request for a copy waits only for a lease holder, and a
//! parent admits only higher ranks. A cycle therefore needs a fill that waits in another way after a takeover or a
//! claim. A guest is the one exception, and `task::guest` ends its wait.

use super::*;

const DEPTH: usize = 6;

/// Returns the possible results of `action`.
fn results(action: &Action) -> Vec<Happening> {
    let complete = || vec![KnownCopy::complete(Source::Peer(OTHER))];
    match action {
        Action::Read(read) => {
            let mut results =
                vec![Silence, Cut, WrongBytes, Silence.with(origins_failed), Ends(Interruption::Outdated)];
            results.push(Ends(Interruption::LeaseExpired).with(|facts| facts.has_lease = false));
            if *read == Read::copy(Source::Peer(OTHER)) {
                results.push(Ends(Interruption::Overtaken { by: HEAD, own_rate: 100 }));
            }
            if read.rollout.is_some() {
                results.extend([Placed(vec![OTHER, HEAD]), Ends(Interruption::Redirected { head: HEAD })]);
            }
            results
        }
        CheckHead => vec![HeadWorks(true), HeadWorks(false)],
        ClaimLease | Action::ClaimOrFindCopy { .. } => vec![
            Claimed(GRANTED, vec![part(HEAD, 150)]),
            Claimed(Claim::Granted { last_holder: Some(OTHER) }, vec![]),
            Claimed(Claim::HeldBy(HEAD), vec![]),
            Claimed(Claim::HeldBy(HEAD), complete()),
        ],
        FindCopies => vec![Found(vec![]), Found(complete())],
        Wait(_) | MakeWay => vec![Ready],
        Action::GiveUp(_) => vec![],
    }
}

/// Plays the results that `path` selects, checks each action, and returns the number of ways to go on.
fn play(role: FillRole, is_proof: bool, takeover_at: usize, path: &[usize]) -> usize {
    let (mut plan, mut facts, mut last_read) = (Plan::new(role, is_proof), facts(), Read::copy(Source::Peer(ME)));
    let (mut possible, mut has_claimed) = (vec![Ready], false);
    for (number, choice) in path.iter().enumerate() {
        facts.is_taken_over = number >= takeover_at;
        let event = possible.swap_remove(*choice).into_event(&mut plan, &mut facts, last_read.clone());
        let (action, _) = plan.next(event, &facts);
        has_claimed |= matches!(action, ClaimLease | Action::ClaimOrFindCopy { .. });
        possible = results(&action);
        let Action::Read(read) = action else { continue };
        let case = (role, is_proof, takeover_at, path, &read);
        if matches!(read.source, Source::Origin(_)) {
            assert!(facts.has_lease, "the fill asks the upstream without the lease: {case:?}");
        } else {
            assert_eq!(
                read.mode.is_bound_to_origin(),
                is_proof,
                "proof fills, and no others, must be bound to their origin: {case:?}"
            );
            let waits_only_for_lease_holder =
                read.rollout.is_none() && matches!(read.mode, WantMode::Copy | FromOrigin);
            let is_awaited = facts.is_taken_over || has_claimed;
            assert!(waits_only_for_lease_holder || !is_awaited, "the fill may wait for its own follower: {case:?}");
        }
        last_read = read;
    }
    possible.len()
}

#[test]
fn a_node_that_fetches_for_others_waits_only_for_the_lease_holder() {
    let replica = FillRole::Replica([OTHER].into_iter().collect());
    let plain = [FillRole::Attached(OTHER), replica, FillRole::Requester, FillRole::Fetcher].map(|role| (role, false));
    for (role, is_proof) in plain.into_iter().chain([(FillRole::Requester, true), (FillRole::Fetcher, true)]) {
        for takeover_at in 0..=DEPTH {
            let mut paths = vec![vec![0]];
            while let Some(path) = paths.pop() {
                let ways = play(role, is_proof, takeover_at, &path);
                if path.len() < DEPTH {
                    paths.extend((0..ways).map(|choice| [&path[..], &[choice]].concat()));
                }
            }
        }
    }
}
