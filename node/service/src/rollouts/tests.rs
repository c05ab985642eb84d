use flotilla_aws::flotilla::RolloutState::{Done, Moving, Stalled, Stopped};
use flotilla_transfer::Supplied;

use super::{sums::Tally, *};
use crate::NodeWarmProgress;

fn digest(number: u8) -> Digest {
    Digest::Sha256([number; 32])
}

/// Returns a download of 100 bytes, which runs until it has them.
fn download(blob: u8, held: u64) -> Progress {
    let (blob, from) = (digest(blob), Supplied { agents: held, ..Supplied::default() });
    Progress { blob, is_running: held < 100, wanted: 100, held, from, bytes_per_second: 7, age_ms: 5_000, idle_ms: 0 }
}

fn tally(downloads: &[Progress]) -> Tally {
    let mut tally = Tally::default();
    downloads.iter().for_each(|download| tally.add(download));
    tally
}

#[test]
fn a_machine_is_done_only_if_all_its_downloads_are() {
    for (other, expected) in [
        (download(2, 100), (Done, 100, 40)),
        (download(2, 99), (Moving, 99, 7)),
        (Progress { idle_ms: 30_000, ..download(2, 50) }, (Stalled, 75, 0)),
        (Progress { is_running: false, ..download(2, 50) }, (Stopped, 75, 30)),
        (Progress { wanted: u64::MAX, ..download(2, 50) }, (Moving, 0, 7)),
    ] {
        let sum = tally(&[download(1, 100), other]).of_machine("m", "");
        assert_eq!((sum.state(), sum.percent(), sum.rate()), expected);
    }
}

#[test]
fn a_warming_counts_the_blobs_that_have_no_fill() {
    for (stored_bytes, idle_ms, failure, expected) in [
        (400, 0, None, (Done, 100)),
        (0, 0, None, (Moving, 25)),
        (200, 30_000, None, (Stopped, 50)),
        (200, 0, Some("it has no room".to_owned()), (Stopped, 50)),
    ] {
        let (repository, nodes) = ("app".parse().unwrap(), Vec::new());
        let mut tally = tally(&[download(1, 100)]);
        let node = NodeWarmProgress { name: "n1".into(), stored_bytes, failure };
        tally.add_warming(&RecentWarming { repository, digest: digest(9), bytes: 400, nodes, idle_ms }, &node);
        let sum = tally.of_machine("n1", "");
        assert_eq!(((sum.state(), sum.percent()), &sum.slowest[0].failure), (expected, &node.failure));
    }
}

#[test]
fn the_sum_of_ten_thousand_agents_is_small_and_names_the_stalled_one() {
    let mut sum = RolloutMachines::default();
    for number in 0..10_000 {
        let own = Progress { idle_ms: if number == 4_250 { 60_000 } else { 0 }, ..download(1, number % 100 + 1) };
        sums::merge(&mut sum, tally(&[own]).of_machine(&format!("m{number}"), &format!("zone-{}", number % 50)));
    }
    assert_eq!([Done, Moving, Stalled].map(|state| sum.count_of(state)), [100, 9_899, 1]);
    assert_eq!((sum.slowest[0].name.as_str(), sum.slowest[1].held_bytes), ("m4250", 1));
    assert!(json::encode(&sum).len() < 2_000);
}

#[test]
fn a_shared_layer_counts_for_the_image_that_the_machine_pulls() {
    let [app, other]: [Name; 2] = ["app", "other"].map(|name| name.parse().unwrap());
    let image = |own: u8, age_ms| Image {
        children: Default::default(),
        requested: RecentImage { repository: app.clone(), digest: digest(own), tag: None, age_ms, idle_ms: age_ms },
        blobs: [(digest(0), 100), (digest(own), 100)].into(),
    };
    let images = [image(1, 9_000), image(2, 8_000), image(3, 1_000)];
    for (repository, blobs, expected) in [
        (Some(&app), &[0, 1][..], vec![Some(1)]),
        (None, &[0], vec![Some(2)]),
        (Some(&app), &[0, 2, 7], vec![None, Some(2)]),
        (Some(&other), &[0], vec![None]),
    ] {
        let tallies = Catalog::new(&images).tally(blobs.iter().map(|blob| (repository, download(*blob, 1))));
        assert!(tallies.keys().map(|it| it.image).eq(expected.iter().map(|it| it.map(digest))), "{blobs:?}");
    }

    let refused = Progress { is_running: false, wanted: 0, ..download(0, 0) };
    for (shared, state) in [(refused, Stopped), (download(0, 50), Moving), (download(0, 100), Done)] {
        let downloads = [shared, download(1, 100), download(2, 100)].map(|it| (Some(&app), it));
        let tallies = Catalog::new(&images).tally(downloads.into_iter());
        assert_eq!(Vec::from_iter(tallies.into_values().map(|it| it.of_machine("m", "").state())), [state; 2]);
    }
}
