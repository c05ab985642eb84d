//! An agent never stores the plain bytes of an encrypted repository's blob.

use cluster_tests::{Agent, Content};
use serde_json::json;

use super::fixture::{Download, Site, Source, files_of, pause, source_of, wait_until_idle};
use crate::{
    encryption::fixture::{MARKER, create_repository, encrypted_with, files_with, marked_layer},
    support::{
        common::{APP, MIB},
        push,
    },
};

/// Asserts that the agent has a file of the blob, and no plain bytes.
#[track_caller]
fn assert_encrypted(agent: &Agent, blob: &Content) {
    assert_eq!(files_with(MARKER, agent.data()), [""; 0], "these files have plaintext");
    let files = files_of(agent, blob);
    assert!(files.len() == 1 && files[0].metadata().unwrap().len() >= MIB, "{files:?}");
}

#[test]
fn encrypted_blobs_are_shared_and_never_plain_on_an_agents_disk() {
    let site = Site::start(1);
    let (key, [mut first, mut second]) = (site.aws(0).create_key(), site.agents());
    let template = json!({
        "prefix": "docker-hub",
        "appliedFor": ["PULL_THROUGH_CACHE"],
        "encryptionConfiguration": encrypted_with(&key),
    });
    site.aws(0).ecr("CreateRepositoryCreationTemplate", &template);

    // The first pull creates the repository.
    let cold = marked_layer(MARKER, 4300, 4 * MIB);
    site.hub.put_blob("library/app", &cold);
    pause(&site.hub, &cold);
    let [download, _] = [&first, &second].map(|agent| Download::until_pause(agent, APP, &cold));
    [&first, &second].into_iter().for_each(|agent| assert_encrypted(agent, &cold));
    second.kill();
    site.hub.heal();
    download.finish(&cold);
    site.assert_cached(&first, APP, &cold);
    assert_encrypted(&first, &cold);

    // The key ends with the process, so neither a partial nor a complete file is of use after a restart.
    second.restart();
    assert_eq!(source_of(&second, APP, &cold), Source::Agents);
    site.assert_cached(&second, APP, &cold);
    first.restart();
    assert_eq!(source_of(&first, APP, &cold), Source::Agents);
    site.assert_cached(&first, APP, &cold);
    [&first, &second].into_iter().for_each(|agent| assert_encrypted(agent, &cold));

    let (moved, root) = (marked_layer(MARKER, 4301, 2 * MIB), push::root(&site, 0));
    push::blob(&root, "team/plain", &moved);
    assert_eq!(source_of(&first, "team/plain", &moved), Source::Nodes);
    wait_until_idle(&first);
    assert_eq!(files_with(MARKER, first.data()).len(), 1);
    create_repository(&site, "team/vault", &key);
    push::blob(&root, "team/vault", &moved);
    for agent in [&second, &first] {
        assert_ne!(source_of(agent, "team/vault", &moved), Source::NoFill);
        site.assert_cached(agent, "team/plain", &moved);
        assert_encrypted(agent, &moved);
    }
}
