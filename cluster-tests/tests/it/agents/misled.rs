//! An upstream sends wrong bytes once, and an agent gets some of them before the node has checked the digest.

use cluster_tests::{
    Agent, Content,
    upstream::{Fault, On, Times},
    wait_for,
};

use super::fixture::{BEFORE_PAUSE, Download, Site, Source, count, pause, source_of, wait_until_idle};
use crate::support::common::{APP, MIB, WAIT_TIMEOUT, assert_complete, blob_path};

/// Reads the part of a blob that precedes the upstream's pause.
fn read_start(agent: &Agent, blob: &Content) -> Vec<u8> {
    let range = format!("bytes=0-{}", BEFORE_PAUSE - 1);
    let response = agent.client().request("GET", &blob_path(APP, blob), &[("Range", &range)], b"");
    assert_eq!((response.status, response.body.len() as u64), (206, BEFORE_PAUSE));
    response.body.to_vec()
}

/// Returns an agent that has the start of a download of `wrong`, which the node has since discarded.
/// Its range has ended before that, so the agent has not learnt of it.
fn misled_agent(site: &Site, blob: &Content, wrong: Content) -> Agent {
    let (agent, len) = (site.agent_of(0).start(), wrong.len());
    let fault = Fault::OtherContent { content: wrong, after_bytes: BEFORE_PAUSE + MIB / 2 };
    site.hub.fault(On::blob(blob.digest()).by("GET"), Times::Always, fault);
    let mut direct = Download::begin(&site.client(0), APP, blob, &[]);
    assert!(direct.read_up_to(BEFORE_PAUSE));
    read_start(&agent, blob);
    wait_until_idle(&agent);
    site.hub.heal();
    assert!(!direct.read_up_to(len));
    agent
}

#[test]
fn a_misled_partner_is_no_liar_and_holds_up_no_pull() {
    let site = Site::start(1);
    // The blob is longer than a window, and its blocks are larger than those of the shorter download.
    for (seed, is_cut_short) in [(4282, false), (4283, true)] {
        let blob = site.cold_blob(seed, 20 * MIB);
        let wrong =
            if is_cut_short { Content::from_bytes(blob.range(0, 4 * MIB)) } else { Content::seeded(1, blob.len()) };
        let (misled, next) = (misled_agent(&site, &blob, wrong), site.agent_of(0).start());
        wait_for("the right bytes", WAIT_TIMEOUT, || site.client(0).fetch(&blob_path(APP, &blob), &[]).matches(&blob));
        assert_eq!(source_of(&next, APP, &blob), Source::Nodes);
        wait_until_idle(&next);
        assert_eq!(count(&next, "skipped_parents", &["reason=\"wrong\""]), 0, "an honest partner was blamed");
        assert_complete(&misled.client().fetch(&blob_path(APP, &blob), &[]), &blob);
    }
}

#[test]
fn a_misled_agent_serves_no_bytes_of_the_discarded_download() {
    let site = Site::start(1);
    let blob = site.cold_blob(4284, 4 * MIB);
    let misled = misled_agent(&site, &blob, Content::seeded(1, blob.len()));
    // The node's next download then has as many hashes as the agent, and none to add.
    pause(&site.hub, &blob);
    let mut direct = Download::begin(&site.client(0), APP, &blob, &[]);
    assert!(direct.read_up_to(BEFORE_PAUSE));
    assert!(read_start(&misled, &blob) == blob.range(0, BEFORE_PAUSE), "the agent has served its wrong bytes");
}

#[test]
fn a_running_fill_serves_new_clients_no_bytes_of_the_discarded_download() {
    let site = Site::start(1);
    let (agent, blob) = (site.agent_of(0).start(), site.cold_blob(4285, 4 * MIB));
    let fault = Fault::OtherContent { content: Content::seeded(1, blob.len()), after_bytes: blob.len() - 1 };
    site.hub.fault(On::blob(blob.digest()).by("GET"), Times::Always, fault);
    let mut first = Download::begin(&agent.client(), APP, &blob, &[]);
    assert!(first.read_up_to(BEFORE_PAUSE));
    site.hub.heal();
    pause(&site.hub, &blob);
    wait_for("the agent to ask again", WAIT_TIMEOUT, || site.hub.blob_gets(blob.digest()) > 1);
    assert!(Download::begin(&site.client(0), APP, &blob, &[]).read_up_to(BEFORE_PAUSE));
    assert!(read_start(&agent, &blob) == blob.range(0, BEFORE_PAUSE), "the agent has served its wrong bytes");
}
