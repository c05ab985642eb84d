//! Tests the exchange of a pod's token for a login, with the test in the roles of the API server and kubelet.
//! `deploy::helm_cluster::pod_identity` has the real ones.

use std::{fs, process::Command};

use base64::{Engine, prelude::BASE64_STANDARD};
use cluster_tests::aws::Aws;
use serde_json::{Value, json};

use super::login::create_role;
use crate::{
    node::{reload::reload, serve::ServeFixture},
    support::{
        common::{APP, DOCKER_HUB, client, create_rule, manifest_path},
        issuer::{ISSUER, Issuer},
    },
};

#[test]
fn a_pod_pulls_with_its_token_only_if_its_role_trusts_it() {
    let folder = tempfile::tempdir().unwrap();
    let (keys_file, request_file) = (folder.path().join("keys.json"), folder.path().join("request.json"));
    let issuer = Issuer::generate();
    fs::write(&keys_file, issuer.keys()).unwrap();
    let site = ServeFixture::new("");
    let node = site.builder().arg("--init").start();
    site.write(&format!(
        "[[access.oidc]]\nissuer = '{ISSUER}'\naudience = 'flotilla'\njwks_file = '{}'",
        keys_file.display()
    ));
    reload(&node);
    create_rule(&Aws::root(&node), "docker-hub", DOCKER_HUB);
    create_role(&node, "web", ISSUER, ("sub", "system:serviceaccount:shop:web"));
    let ask_with = |token: String, annotations: Value| -> Result<Value, String> {
        let request = json!({
            "apiVersion": "credentialprovider.kubelet.k8s.io/v1", "kind": "CredentialProviderRequest",
            "image": format!("{}/{APP}", node.host()), "serviceAccountToken": token,
            "serviceAccountAnnotations": annotations,
        });
        fs::write(&request_file, request.to_string()).unwrap();
        let mut provider = Command::new(crate::FLOTILLA);
        provider.args(["credential-provider", "--endpoint", node.endpoint()]).env_clear().current_dir(folder.path());
        let output = provider.stdin(fs::File::open(&request_file).unwrap()).output().unwrap();
        serde_json::from_slice(&output.stdout).map_err(|_| String::from_utf8_lossy(&output.stderr).into_owned())
    };
    let ask = |token: String| ask_with(token, json!({"flotilla/role-arn": "arn:aws:iam::000000000000:role/web"}));
    let error = ask_with(issuer.token("web", "flotilla"), json!({})).unwrap_err();
    assert!(error.contains("shop.web has no role"), "{error}");

    let answer = ask(issuer.token("web", "flotilla")).unwrap();
    assert_eq!(answer["cacheDuration"], "0s");
    let login = BASE64_STANDARD.encode(format!("AWS:{}", answer["auth"][node.host()]["password"].as_str().unwrap()));
    let pod = client(&node).with("Authorization", &format!("Basic {login}"));
    assert_eq!(pod.get(&manifest_path(APP, "latest")).status, 200);

    for (token, cause) in [
        (
            issuer.token("batch", "flotilla"),
            "shop.batch cannot assume arn:aws:iam::000000000000:role/web: AccessDenied",
        ),
        (issuer.token("web", ISSUER), "not with this audience"),
    ] {
        let error = ask(token.clone()).unwrap_err();
        assert!(error.contains(cause) && !error.contains(&token), "{error}");
    }

    site.write("");
    reload(&node);
    let error = ask(issuer.token("web", "flotilla")).unwrap_err();
    assert!(error.contains("InvalidIdentityToken"), "a removed issuer must admit nobody: {error}");
}
