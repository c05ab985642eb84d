//! Pulls through mocks of real registries, which `docs/upstreams.md` describes.

mod outage;
mod scenarios;

use cluster_tests::{
    Cluster, Image,
    cluster::Builder,
    upstream::{Mock, profile::Access},
    wait_for,
};
use serde_json::json;

use crate::support::common::{WAIT_TIMEOUT, create_rule};

/// Starts a cluster with one rule per mock, named after the mock's profile. A rule has a credential only if its
/// registry has no public repositories. Tags are revalidated after one second, so that later pulls contact the upstream
/// again.
fn cluster_in_front_of(mocks: &[Mock], nodes: usize) -> Cluster {
    let builder = Builder::new(crate::FLOTILLA, nodes).config(&Mock::configuration(mocks));
    let cluster = builder.config("[pull]\nrevalidate_after_seconds = 1").start();
    for mock in mocks {
        let profile = mock.profile();
        if profile.access == Access::Login {
            create_rule_with_credential(&cluster, profile.name, mock);
        } else {
            create_rule(&cluster.aws(0), profile.name, profile.host);
        }
    }
    cluster
}

/// Creates a rule that signs in at the mock, and that anonymous clients may use.
fn create_rule_with_credential(cluster: &Cluster, prefix: &str, mock: &Mock) {
    let aws = cluster.aws(0);
    let secret = json!({"Name": format!("ecr-pullthroughcache/{prefix}"), "SecretString": mock.secret().to_string()});
    let arn = &aws.secrets("CreateSecret", &secret)["ARN"];
    let rule = json!({"ecrRepositoryPrefix": prefix, "upstreamRegistryUrl": mock.profile().host, "credentialArn": arn});
    aws.ecr("CreatePullThroughCacheRule", &rule);
    cluster.node(0).run(&["rule", "set", prefix, "--anonymous"]);
}

/// Waits until the cluster reports that it has all blobs of `image`. The check itself does not trigger any fetch.
#[track_caller]
fn wait_until_complete(cluster: &Cluster, repository: &str, image: &Image) {
    let (aws, input) = (cluster.aws(0), json!({"repositoryName": repository, "imageDigests": [image.digest()]}));
    wait_for(&format!("the image in {repository} to be complete"), WAIT_TIMEOUT, || {
        aws.try_flotilla("CheckImages", &input).is_ok_and(|checked| checked["complete"][0] == true)
    });
}
