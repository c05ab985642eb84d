//! Tests large blobs from an upstream that limits the rate of each stream.

use cluster_tests::{
    Content, Upstream,
    upstream::{Cut, Fault, On, RangeProfile, Request, Times},
};

use crate::support::common::{APP, MIB, assert_complete, assert_fetched_once, blob_path, client, server_with_hub};

const LEN: u64 = 72 * MIB;

fn limited_hub(profile: RangeProfile, blobs: &[&Content]) -> Upstream {
    let hub = Upstream::start();
    blobs.iter().for_each(|blob| hub.put_blob("library/app", blob));
    hub.limit_streams(profile);
    hub
}

/// Pulls a new blob, and returns the upstream with the blob.
fn pull_from(profile: RangeProfile) -> (Upstream, Content) {
    let blob = Content::seeded(330, LEN);
    let hub = limited_hub(profile, &[&blob]);
    let flotilla = server_with_hub(&hub).start();
    assert_complete(&client(&flotilla).fetch(&blob_path(APP, &blob), &[]), &blob);
    (hub, blob)
}

/// Returns the statuses of the requests with a `Range`.
fn range_statuses(hub: &Upstream) -> Vec<u16> {
    let status = |request: &Request| request.header("range").map(|_| request.status);
    hub.requests().iter().filter_map(status).collect()
}

#[test]
fn a_large_blob_is_fetched_in_ranges_and_once() {
    let (hub, blob) = pull_from(RangeProfile::Served);
    let statuses = range_statuses(&hub);
    assert!(statuses.len() >= 3 && statuses.iter().all(|status| *status == 206), "{:?}", hub.requests());
    assert_fetched_once(&hub, &blob);
}

#[test]
fn an_expired_url_is_replaced_through_the_registry() {
    let (hub, blob) = pull_from(RangeProfile::UrlExpires { after: 2 });
    let statuses = range_statuses(&hub);
    assert!(statuses.contains(&403) && statuses.contains(&307), "{:?}", hub.requests());
    assert_fetched_once(&hub, &blob);
}

#[test]
fn the_first_stream_continues_if_the_first_range_fails() {
    for (profile, status) in [(RangeProfile::UrlExpires { after: 0 }, 403), (RangeProfile::Throttled { after: 0 }, 429)]
    {
        let (hub, blob) = pull_from(profile);
        assert_eq!(range_statuses(&hub), [status], "{profile:?}");
        assert_eq!(hub.blob_bytes_sent(blob.digest()), LEN, "{profile:?}");
    }
}

#[test]
fn a_later_429_leads_back_to_the_first_stream() {
    let (hub, blob) = pull_from(RangeProfile::Throttled { after: 1 });
    let requests = hub.requests();
    assert!(range_statuses(&hub).contains(&429), "{requests:?}");
    let is_open_ended = |request: &Request| request.header("range").is_some_and(|range| range.ends_with('-'));
    assert!(!requests.iter().any(is_open_ended), "the first stream must deliver the rest: {requests:?}");
    assert!(hub.blob_bytes_sent(blob.digest()) < 2 * LEN, "{requests:?}");
}

#[test]
fn a_host_that_ignores_a_range_is_not_asked_for_another() {
    let (first, second) = (Content::seeded(331, LEN), Content::seeded(332, LEN));
    let hub = limited_hub(RangeProfile::Ignored { after: 0 }, &[&first, &second]);
    let flotilla = server_with_hub(&hub).start();
    for blob in [&first, &second] {
        assert_complete(&client(&flotilla).fetch(&blob_path(APP, blob), &[]), blob);
    }
    assert_eq!(range_statuses(&hub), [200]);
    assert_eq!(hub.blob_bytes_sent(second.digest()), LEN);
}

#[test]
fn a_host_that_stops_serving_ranges_is_read_through_the_first_stream() {
    let (hub, blob) = pull_from(RangeProfile::Ignored { after: 1 });
    assert!(range_statuses(&hub).contains(&200), "{:?}", hub.requests());
    assert!(hub.blob_bytes_sent(blob.digest()) < 2 * LEN, "{:?}", hub.requests());
}

#[test]
fn a_first_range_with_wrong_bytes_is_not_used() {
    let blob = Content::seeded(333, LEN);
    let hub = limited_hub(RangeProfile::Served, &[&blob]);
    hub.fault(On::blobs().with_range(), Times::Always, Fault::WrongBytes);
    let flotilla = server_with_hub(&hub).start();
    assert_complete(&client(&flotilla).fetch(&blob_path(APP, &blob), &[]), &blob);
    assert!(range_statuses(&hub).contains(&206), "{:?}", hub.requests());
}

#[test]
fn only_the_missing_part_of_a_cut_range_is_requested_again() {
    let blob = Content::seeded(334, LEN);
    let hub = limited_hub(RangeProfile::Served, &[&blob]);
    let cut = Fault::CutBody { after_bytes: MIB, how: Cut::Fin };
    hub.fault(On::blobs().with_range(), Times::Once, cut);
    let flotilla = server_with_hub(&hub).start();
    assert_complete(&client(&flotilla).fetch(&blob_path(APP, &blob), &[]), &blob);
    assert!(!range_statuses(&hub).is_empty());
    assert_fetched_once(&hub, &blob);
}
