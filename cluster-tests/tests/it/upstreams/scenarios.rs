//! Runs a table of pull scenarios against the mock of every registry profile. All mocks share one node, and each
//! scenario uses its own repositories.

use std::{
    collections::BTreeSet,
    panic::{AssertUnwindSafe, catch_unwind},
};

use cluster_tests::{
    Client, Cluster, Content, Image,
    upstream::{
        Mock, PROFILES, Role,
        profile::{Access, Forward, Unknown},
    },
    wait_for,
};

use super::{cluster_in_front_of, create_rule_with_credential, wait_until_complete};
use crate::support::common::{WAIT_TIMEOUT, assert_complete, blob_path, manifest_path, pull, status_of};

type Scenario = fn(&mut Case);

/// The scenarios, in execution order. The outage must be last, because it stops the mock.
const SCENARIOS: [(&str, Scenario); 15] = [
    ("by tag", by_tag),
    ("by digest", by_digest),
    ("index", index),
    ("shared layer", shared_layer),
    ("blob HEAD", blob_head),
    ("unknown image", unknown_image),
    ("moved tag", moved_tag),
    ("expired token", expired_token),
    ("private image", private_image),
    ("blob of another repository", blob_of_another_repository),
    ("tag list", tag_list),
    ("referrers", referrers),
    ("no referrers", no_referrers),
    ("credentials stay at home", credentials_are_not_leaked),
    ("outage", outage),
];

#[test]
fn every_scenario_passes_with_every_profile() {
    let mut mocks: Vec<Mock> = PROFILES.iter().map(Mock::start).collect();
    let cluster = cluster_in_front_of(&mocks, 1);
    let failures: Vec<String> = std::thread::scope(|scope| {
        let runs = mocks.iter_mut().zip(1..).map(|(mock, number)| {
            let case = Case { mock, cluster: &cluster, client: cluster.client(0), seed: number * 1000 };
            scope.spawn(move || case.failures())
        });
        runs.collect::<Vec<_>>().into_iter().flat_map(|run| run.join().expect("panics are caught")).collect()
    });
    assert!(failures.is_empty(), "{} failures:\n{}", failures.len(), failures.join("\n"));
}

/// The context of a scenario: one mock registry and the node in front of it.
struct Case<'a> {
    mock: &'a mut Mock,
    cluster: &'a Cluster,
    client: Client,
    /// The most recently used content seed. Each mock has its own range of seeds, so that the cache cannot serve one
    /// mock's blob for another.
    seed: u64,
}

impl Case<'_> {
    /// Runs all scenarios, continuing after a failure, and returns the failure messages.
    fn failures(mut self) -> Vec<String> {
        let failure = |(scenario, run): (&str, Scenario)| {
            let panic = catch_unwind(AssertUnwindSafe(|| run(&mut self))).err()?;
            let message = panic.downcast_ref::<String>().map(String::as_str);
            let message = message.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or_default();
            Some(format!("{}, {scenario}: {}", self.mock.profile().name, message.replace('\n', " ")))
        };
        SCENARIOS.into_iter().filter_map(failure).collect()
    }

    fn next_seed(&mut self) -> u64 {
        self.seed += 1;
        self.seed
    }

    /// Puts a new image into the mock as `REPOSITORY:v1`.
    fn publish(&mut self, repository: &str) -> Image {
        let image = Image::oci(self.next_seed(), &[20_000]);
        self.mock.put(repository, "v1", &image);
        image
    }

    /// Returns the cache's name for a repository of the mock.
    fn cached(&self, repository: &str) -> String {
        format!("{}/{repository}", self.mock.profile().name)
    }

    #[track_caller]
    fn pull(&self, repository: &str, reference: &str, image: &Image) {
        pull(&self.client, &self.cached(repository), reference, image);
    }

    /// Returns all tags that the cache lists for `repository`, following pagination.
    #[track_caller]
    fn tags(&self, repository: &str) -> Vec<String> {
        let (mut tags, mut next) = (Vec::new(), Some(format!("/v2/{}/tags/list", self.cached(repository))));
        while let Some(path) = next {
            let page = self.client.get(&path);
            assert_eq!(page.status, 200, "{path}: {}", page.text());
            tags.extend(page.json()["tags"].as_array().unwrap().iter().map(|tag| tag.as_str().unwrap().to_owned()));
            next = page.header("link").map(|link| link[1..link.find('>').unwrap()].to_owned());
        }
        tags
    }

    /// Returns the digests that the cache lists as referrers of `subject`.
    #[track_caller]
    fn referrers(&self, repository: &str, subject: &Image) -> BTreeSet<String> {
        let answer = self.client.get(&format!("/v2/{}/referrers/{}", self.cached(repository), subject.digest()));
        assert_eq!(answer.status, 200, "referrers: {}", answer.text());
        let index = answer.json();
        index["manifests"].as_array().unwrap().iter().map(|entry| entry["digest"].as_str().unwrap().into()).collect()
    }
}

fn by_tag(case: &mut Case) {
    let image = Image::docker(case.next_seed(), &[20_000, 100]);
    case.mock.put("team/by-tag", "v1", &image);
    // Send a HEAD request first, as containerd does.
    let head = case.client.head(&manifest_path(&case.cached("team/by-tag"), "v1"));
    assert_eq!((head.status, head.header("docker-content-digest")), (200, Some(image.digest())));
    case.pull("team/by-tag", "v1", &image);
}

fn by_digest(case: &mut Case) {
    let image = case.publish("team/by-digest");
    case.pull("team/by-digest", image.digest(), &image);
}

fn index(case: &mut Case) {
    let children = ["amd64", "arm64"].map(|architecture| Image::oci_for(architecture, case.next_seed(), &[20_000]));
    let image = Image::index(children.into());
    case.mock.put("team/index", "v1", &image);
    case.pull("team/index", "v1", &image);
}

fn shared_layer(case: &mut Case) {
    let first = case.publish("team/first");
    let second = Image::of_layers(case.next_seed(), first.layers().to_vec());
    case.mock.put("team/second", "v1", &second);
    case.pull("team/first", "v1", &first);
    case.pull("team/second", "v1", &second);
    // A client that got the manifest elsewhere requests only the layer.
    let layer = &first.layers()[0];
    case.mock.put_blob("team/third", layer);
    assert_complete(&case.client.fetch(&blob_path(&case.cached("team/third"), layer), &[]), layer);
}

fn blob_head(case: &mut Case) {
    let image = case.publish("team/head");
    let unnamed = Content::seeded(case.next_seed(), 12_345);
    case.mock.put_blob("team/head", &unnamed);
    let repository = case.cached("team/head");
    assert_eq!(case.client.get(&manifest_path(&repository, "v1")).status, 200);
    for (what, blob) in [("a layer", &image.layers()[0]), ("a blob that no manifest names", &unnamed)] {
        let head = case.client.head(&blob_path(&repository, blob));
        assert_eq!((head.status, head.header("content-length")), (200, Some(&*blob.len().to_string())), "{what}");
    }
}

fn unknown_image(case: &mut Case) {
    case.publish("team/known");
    let status = |repository: &str, reference: &str| {
        status_of(&case.client, &manifest_path(&case.cached(repository), reference)).0
    };
    assert_eq!(status("team/known", "absent"), 404, "an unknown tag must be answered with 404");
    assert_eq!(
        status("team/known", Content::from_bytes("absent").digest()),
        404,
        "an unknown digest must be answered with 404"
    );
    // If the registry does not distinguish an unknown repository from a private one, the cache cannot either.
    let expected = if case.mock.profile().unknown == Unknown::NotFound { 404 } else { 403 };
    assert_eq!(status("team/absent", "v1"), expected, "an unknown repository must get the profile's status");
}

fn moved_tag(case: &mut Case) {
    let old = case.publish("team/moved");
    case.pull("team/moved", "v1", &old);
    let new = case.publish("team/moved");
    let path = manifest_path(&case.cached("team/moved"), "v1");
    wait_for("the tag to move", WAIT_TIMEOUT, || case.client.get(&path).body == new.manifest.bytes());
    case.pull("team/moved", "v1", &new);
    case.pull("team/moved", old.digest(), &old);
}

fn expired_token(case: &mut Case) {
    let before = case.publish("team/expiry");
    case.pull("team/expiry", "v1", &before);
    case.mock.expire_tokens();
    let after = case.publish("team/expiry");
    case.pull("team/expiry", after.digest(), &after);
}

/// Pulls a private image through a rule with a credential. Such a rule must also work for a registry that has no
/// private repositories.
fn private_image(case: &mut Case) {
    let (image, profile) = (case.publish("private/app"), case.mock.profile());
    let prefix = format!("{}-private", profile.name);
    create_rule_with_credential(case.cluster, &prefix, case.mock);
    pull(&case.client, &format!("{prefix}/private/app"), "v1", &image);
    if profile.has_private && profile.access != Access::Login {
        let repository = case.cached("private/app");
        let layer = blob_path(&repository, &image.layers()[0]);
        for path in [manifest_path(&repository, "v1"), manifest_path(&repository, image.digest()), layer] {
            let status = case.client.get(&path).status;
            assert!([403, 404].contains(&status), "the rule without a credential answers {status} to {path}");
        }
    }
}

fn blob_of_another_repository(case: &mut Case) {
    let (holder, other) = (case.publish("team/holder"), case.publish("team/other"));
    case.pull("team/holder", "v1", &holder);
    case.pull("team/other", "v1", &other);
    let path = blob_path(&case.cached("team/other"), &holder.layers()[0]);
    assert_eq!((case.client.get(&path).status, case.client.head(&path).status), (404, 404));
}

fn tag_list(case: &mut Case) {
    let image = Image::artifact(case.next_seed());
    // Create more tags than fit on one page of any registry that paginates.
    let tags: Vec<String> = (0..1050).map(|n| format!("v{n:04}")).collect();
    tags.iter().for_each(|tag| case.mock.put("team/tags", tag, &image));
    let listed = case.tags("team/tags");
    assert!(listed == tags, "{} tags, from {:?} to {:?}", listed.len(), listed.first(), listed.last());
}

fn referrers(case: &mut Case) {
    let image = case.publish("team/signed");
    let attached = [(); 2].map(|()| Image::referrer(case.next_seed(), &image));
    attached.iter().for_each(|referrer| case.mock.put_referrer("team/signed", referrer));
    case.pull("team/signed", "v1", &image);
    assert_eq!(case.referrers("team/signed", &image), attached.iter().map(|one| one.digest().to_owned()).collect());
    attached.iter().for_each(|referrer| case.pull("team/signed", referrer.digest(), referrer));
}

fn no_referrers(case: &mut Case) {
    let image = case.publish("team/unsigned");
    case.pull("team/unsigned", "v1", &image);
    assert_eq!(case.referrers("team/unsigned", &image), BTreeSet::new());
}

/// Checks the requests of all earlier scenarios: credentials may reach only their own registry and its token service.
fn credentials_are_not_leaked(case: &mut Case) {
    let requests = case.mock.requests();
    assert!(!requests.is_empty());
    for (role, request) in requests {
        let Some(authorization) = request.header("authorization") else { continue };
        let may_receive_credentials = match role {
            Role::Registry | Role::Tokens => true,
            // lscr.io forwards all requests to a backend registry that is also its token service, so that backend may
            // receive credentials.
            Role::Backend => case.mock.profile().forward == Forward::All,
            Role::Storage => false,
        };
        assert!(
            may_receive_credentials && case.mock.owns(authorization),
            "{role:?} got {authorization} with {}",
            request.path
        );
    }
}

fn outage(case: &mut Case) {
    let (pulled, manifest_only) = (case.publish("team/pulled"), case.publish("team/manifest-only"));
    let signature = Image::referrer(case.next_seed(), &pulled);
    case.mock.put_referrer("team/pulled", &signature);
    let signatures = BTreeSet::from([signature.digest().to_owned()]);
    let pull_with_signature = |case: &Case| {
        case.pull("team/pulled", "v1", &pulled);
        assert_eq!(case.referrers("team/pulled", &pulled), signatures);
        case.pull("team/pulled", signature.digest(), &signature);
    };
    pull_with_signature(case);
    assert_eq!(case.client.get(&manifest_path(&case.cached("team/manifest-only"), "v1")).status, 200);
    wait_until_complete(case.cluster, &case.cached("team/manifest-only"), &manifest_only);

    case.mock.off();
    pull_with_signature(case);
    case.pull("team/manifest-only", "v1", &manifest_only);
    assert!(case.tags("team/pulled").contains(&"v1".to_owned()));
    let (status, _) = status_of(&case.client, &manifest_path(&case.cached("team/pulled"), "v2"));
    assert!([502, 503, 504].contains(&status), "a tag that the cache could not look up is answered with {status}");
}
