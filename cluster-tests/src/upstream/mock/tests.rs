use std::process::Command;

use tempfile::TempDir;

use super::*;
use crate::{
    Client,
    clients::{Docker, find, required, run},
    upstream::{PROFILES, profile::Access},
};

fn mock_of(name: &str) -> Mock {
    Mock::start(PROFILES.iter().find(|profile| profile.name == name).unwrap())
}

/// Validates the mocks with a real client. A mock that real clients cannot pull from would prove nothing about the
/// cache.
#[test]
fn skopeo_pulls_from_the_mocks() {
    let Some(skopeo) = required(find("skopeo"), "skopeo") else { return };
    let folder = TempDir::new().unwrap();
    let image = Image::oci(1, &[5000]);
    // Skip the profile that redirects everything, because skopeo drops its token on a redirect. The next test covers it
    // with docker.
    for profile in PROFILES.iter().filter(|profile| profile.forward != Forward::All) {
        let mock = Mock::start(profile);
        let (user, password) = mock.site.login();
        let copy = |repository: &str, with_login: bool| {
            mock.put(repository, "v1", &image);
            let mut command = Command::new(&skopeo.0);
            command.args(["copy", "--src-tls-verify=false"]);
            command.arg(if with_login {
                format!("--src-creds={user}:{password}")
            } else {
                "--src-no-creds".to_owned()
            });
            command.arg(format!("docker://{}/{repository}:v1", mock.host()));
            command.arg(format!("dir:{}", folder.path().join(profile.name).display()));
            command
        };
        run(&mut copy("team/app", profile.access == Access::Login));
        if profile.has_private {
            run(&mut copy("private/app", true));
            assert!(!copy("private/app", false).output().unwrap().status.success(), "{}", profile.name);
        }
    }
}

#[test]
fn docker_pulls_from_the_mock_that_redirects_to_another_sign_in() {
    let Some(docker) = required(Docker::start(), "docker with its dockerd, as root") else { return };
    let (mock, image) = (mock_of("lscr"), Image::oci(1, &[5000]));
    mock.put("team/app", "v1", &image);
    assert!(docker.run(&["pull", &format!("{}/team/app:v1", mock.host())]).contains(image.digest()));
}

#[test]
fn the_kubernetes_mock_redirects_a_blob_that_does_not_exist() {
    let mock = mock_of("k8s");
    let path = format!("/v2/pause/blobs/{}", Content::from_bytes("absent").digest());
    let answer = Client::new(&mock.site.url(Role::Registry)).head(&path);
    assert_eq!(answer.status, 307);
    let backend = mock.site.url(Role::Backend);
    let path = answer.header("location").unwrap().strip_prefix(&backend).unwrap();
    assert_eq!(Client::new(&backend).head(path).status, 404);
}

#[test]
fn the_quay_mock_lists_a_hundred_tags_a_page() {
    let (mock, image) = (mock_of("quay"), Image::artifact(1));
    (0..101).for_each(|n| mock.put("team/app", &format!("v{n:03}"), &image));
    let client = Client::new(&mock.site.url(Role::Registry));
    let first = client.get("/v2/team/app/tags/list?n=1000");
    assert_eq!(first.header("link"), Some("</v2/team/app/tags/list?last=v099&n=100>; rel=\"next\""));
    let second = client.get("/v2/team/app/tags/list?last=v099&n=100");
    assert_eq!((&second.json()["tags"], second.header("link")), (&json!(["v100"]), None));
}
