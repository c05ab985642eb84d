//! The deletion of an image's last tag takes the image along at a remote only if it has no other tag there.

use cluster_tests::Relay;
use serde_json::json;

use super::{
    images,
    sites::{APP, Sites, has},
};
use crate::registries::sending::fixture::{FIRST, SECOND, Site, is_empty, rule};

#[test]
fn a_tag_on_its_way_here_outlives_the_last_tag_here() {
    let Some(sites @ Sites { main, standby, .. }) = &Sites::start() else { return };
    let [image] = images();
    standby.set_rules(&[rule(FIRST, true)]);
    main.push(APP, "ours", &image);
    sites.settle();
    sites.links[0].close();
    standby.push(APP, "theirs", &image);
    main.delete(APP, "ours");
    main.wait_for_lag_of("standby", is_empty);
    sites.connect();
    sites.settle();
    for site in [main, standby] {
        assert!(has(&site.client(), APP, "theirs", &image) && site.digest_of(APP, "ours").is_none());
    }
    assert_eq!(main.wait_for_lag_of("standby", is_empty)["droppedDeletions"], 0);
}

#[test]
fn an_image_that_a_remote_has_tagged_stays_there_signed_until_it_is_free() {
    let Some(sites @ Sites { main, standby, plain, .. }) = &Sites::start() else { return };
    let ([image, next], [_, cluster, registry]) = (images(), sites.clients());
    main.aws().sign_pushes(&main.aws().create_signing_profile("release"), &[APP]);
    main.push(APP, "ours", &image);
    main.aws().wait_until_signed(APP, image.digest());
    let signed = Vec::from_iter(main.images(APP).into_keys());
    let count = || {
        [&cluster, &registry]
            .map(|at| signed.iter().filter(|it| at.get(&format!("/v2/app/manifests/{it}")).status == 200).count())
    };
    sites.settle();
    standby.push(APP, "prod", &image);
    plain.push(APP, "prod", &image);
    main.delete(APP, "ours");
    sites.settle();
    assert_eq!(count(), [3; 2], "the image and its two signatures");
    assert!(["standby", "plain"].iter().all(|remote| main.compare(remote).contains_key("UNDELETED")));

    standby.push(APP, "prod", &next);
    plain.push(APP, "prod", &next);
    // One comparison may try the signature before its image.
    for remote in ["standby", "plain"].repeat(2) {
        main.compare(remote);
    }
    assert_eq!(count(), [0; 2]);
}

/// A cluster stands for ECR here, because it sees an ordinary user's requests.
#[test]
fn ecr_keeps_an_image_that_is_tagged_there_even_if_it_hides_its_tags() {
    let link = Relay::start();
    let (main, ecr) = (Site::start(FIRST, 1, &[("ecr", link.url())]), Site::start(SECOND, 1, &[]));
    link.hide_headers("flotilla-replica");
    link.open(ecr.host());
    let user = ecr.member_who_cannot_read("other");
    let login = json!({"accessKeyId": user.access_key_id, "secretAccessKey": user.secret});
    main.put_remote("ecr", json!({"registryId": SECOND}), &login);
    main.set_rules(&[rule(SECOND, true)]);
    let all @ [tagged, unused, expired, gone, _] = &images();
    for name in [APP, "unlisted"] {
        all.iter().enumerate().for_each(|(at, image)| main.push(name, &format!("v{at}"), image));
    }
    main.wait_until_sent();
    let denial = json!({"Effect": "Deny", "Principal": "*", "Action": "ecr:ListImages"});
    let policy = json!({"Version": "2012-10-17", "Statement": [denial]}).to_string();
    ecr.aws().ecr("SetRepositoryPolicy", &json!({"repositoryName": "unlisted", "policyText": policy}));
    for name in [APP, "unlisted"] {
        ecr.push(name, "prod", tagged);
        ["v0", "v1"].iter().for_each(|tag| main.delete(name, tag));
    }
    assert_eq!(main.wait_for_lag(is_empty)["droppedDeletions"], 2);
    for name in [APP, "unlisted"] {
        assert!(has(&ecr.client(), name, "prod", tagged), "{name}");
        assert_eq!(["v0", unused.digest()].map(|it| ecr.digest_of(name, it)), [None, None], "{name}");
    }

    for name in [APP, "unlisted"] {
        ecr.push(name, "stable", expired);
        main.expire(name, "v");
        main.wait_until_sent();
        assert!(has(&ecr.client(), name, "stable", expired), "{name}");
        assert_eq!(["v2", gone.digest()].map(|it| ecr.digest_of(name, it)), [None, None], "{name}");
    }
}
