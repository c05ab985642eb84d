//! Tests over plain HTTP the page Managed signing, the signers of gates, and the signatures on an image's page.

use std::fs;

use cluster_tests::{Cluster, Image, aws::Aws, cluster::Builder, wait_for};
use serde_json::{Value, json};

use super::{
    fixture::{TEAM, index, labelled, user},
    forms::{assert_says, run_shown},
    opened::{Opened, page, session, words},
    sessions::values_after,
};
use crate::support::{common::WAIT_TIMEOUT, push};

const APP: &str = "team/app";
const SIGNING: &str = "/registry/signing";
const ISSUER: &str = "https://issuer.example.com";

fn exported(root: &Aws, profile: &str, member: &str) -> String {
    root.flotilla("ExportSigningProfile", &json!({"profileName": profile}))[member].as_str().unwrap().to_owned()
}

/// Returns a trusted root whose only authority is that of `profile`.
fn trusted_root(root: &Aws, profile: &str) -> String {
    let pem = exported(root, profile, "authorityCertificate");
    let der: String = pem.lines().filter(|line| !line.starts_with("-----")).collect();
    let authorities = json!([{
        "subject": {"organization": "example", "commonName": profile}, "uri": "https://ca.example.com",
        "certChain": {"certificates": [{"rawBytes": der}]}, "validFor": {"start": "2020-01-01T00:00:00Z"},
    }]);
    let media_type = "application/vnd.dev.sigstore.trustedroot+json;version=0.1";
    json!({"mediaType": media_type, "certificateAuthorities": authorities, "timestampAuthorities": authorities})
        .to_string()
}

/// Creates a rule, an active and a revoked profile, and a keyless signer of the gate `other/`, for the browser's crawl.
pub(super) fn fill_with_markup(cluster: &Cluster, markup: &str) {
    let root = cluster.aws(0);
    root.sign_pushes(&root.create_signing_profile("release"), &["team/*"]);
    root.create_signing_profile("revoked");
    Opened::new(&session(cluster, &root), "/registry/signing/profiles/revoke?name=revoked").save(&[("reason", markup)]);
    let mut gate = root.flotilla("GetScanGate", &json!({"repositoryName": "other/"}));
    let signers = json!([{"issuer": ISSUER, "subject": markup}, {"profileName": "release"}]);
    gate["signatures"] = json!({"signers": signers, "trustedRoot": trusted_root(&root, "release")});
    root.flotilla("PutScanGate", &gate);
}

#[test]
fn rules_and_profiles_are_managed_and_a_rule_that_cannot_sign_gets_a_warning() {
    let cluster = Builder::new(crate::FLOTILLA, 1).start();
    let (root, admin) = (cluster.aws(0), session(&cluster, &cluster.aws(0)));
    let open = |path: &str| Opened::new(&admin, &format!("{SIGNING}/{path}"));
    let open_rule = |path: &str| {
        let fingerprint = values_after(&page(&admin, SIGNING), "/edit?rule=").remove(0);
        open(&format!("{path}?rule={fingerprint}"))
    };
    let rules = || root.ecr("GetSigningConfiguration", &json!({}))["signingConfiguration"]["rules"].clone();
    let arn = |name: &str| format!("arn:aws:signer:us-east-1:000000000000:/signing-profiles/{name}");

    let new = |name, filters| [("signingProfileArn", "+"), ("profileName", name), ("repositoryFilters", filters)];
    open("create").refused(&new("a-b", ""), 400, "only letters, digits");
    open("create").refused(&new("release", "Team/*"), 400, "Repository filters");
    assert_says(&page(&admin, SIGNING), "There are no profiles yet");
    let late = open("create");
    open("create").save(&new("release", "team/*, shop"));
    late.refused(&[("signingProfileArn", "missing")], 409, "somebody changed this");
    open("create").save(&[("signingProfileArn", "missing")]);
    open("create").refused(&[("signingProfileArn", "missing")], 400, "exists already");
    let listed = page(&admin, SIGNING);
    assert_says(&listed, "release team/* shop Signs Edit");
    assert_says(&listed, "missing All repositories Signs nothing This registry has no such profile");
    open_rule("edit").save(&[("signingProfileArn", "release"), ("repositoryFilters", "team/*")]);
    let filters = json!([{"filter": "team/*", "filterType": "WILDCARD_MATCH"}]);
    let other = json!({"signingProfileArn": arn("missing")});
    assert_eq!(rules(), json!([{"signingProfileArn": arn("release"), "repositoryFilters": filters}, other]));

    let profile = format!("{SIGNING}/profiles/show?name=release");
    assert_says(&page(&admin, &profile), "cosign verify --key release.pub");
    for (file, member) in [("release.pub", "publicKey"), ("release-ca.crt", "authorityCertificate")] {
        assert_eq!(page(&admin, &format!("{profile}&download={file}")), exported(&root, "release", member));
    }
    open("profiles/create").refused(&[("profileName", "release")], 400, "already exists");
    open("profiles/create").refused(&[("profileName", "long"), ("signatureValidityPeriod", "136")], 400, "135 months");

    // A form for a profile must not end a later one with the same name.
    let (late_cancel, late_revoke) = (open("profiles/cancel?name=release"), open("profiles/revoke?name=release"));
    open("profiles/cancel?name=release").save(&[]);
    assert_says(&page(&admin, SIGNING), "Signs nothing Its profile is canceled");
    open("profiles/create").save(&[("profileName", "release")]);
    late_cancel.refused(&[], 409, "somebody changed this");
    late_revoke.refused(&[("reason", "leaked")], 409, "somebody changed this");
    open("profiles/revoke?name=release").refused(&[], 400, "This field is required");
    open("profiles/revoke?name=release").save(&[("reason", "leaked")]);
    assert_says(&page(&admin, SIGNING), "Signs nothing Its profile is revoked");
    let revoked = words(&page(&admin, &profile));
    assert!(revoked.contains("Reason leaked") && !revoked.contains("cosign verify"), "{revoked}");

    // This user cannot know the state of a profile, so the page claims none.
    let member = session(&cluster, &user(&cluster, "member", &["ecr:GetSigningConfiguration"], "*"));
    let listed = words(&page(&member, SIGNING));
    assert!(listed.ends_with("release team/* missing All repositories"), "{listed}");
    open_rule("delete").save(&[]);
    assert_eq!(rules(), json!([other]));
}

#[test]
fn each_form_for_signers_does_what_its_command_does_and_keeps_the_other_condition() {
    let cluster = Builder::new(crate::FLOTILLA, 1).start();
    let (root, admin) = (cluster.aws(0), session(&cluster, &cluster.aws(0)));
    let open = |path: &str| Opened::new(&admin, &format!("/registry/gates/{path}&scope=team/"));
    let gate = || root.flotilla("ListScanGates", &json!({}))["gates"][0].clone();
    let save = |path: &str, changes: &[(&str, &str)]| {
        let (before, mut command) = (gate(), open(path).command(changes));
        let files = [("publicKey", "KEY"), ("certificateAuthority", "CERTIFICATE"), ("trustedRoot", "ROOT")];
        for (field, stand_in) in files {
            let Some((_, content)) = changes.iter().find(|(name, _)| *name == field) else { continue };
            let file = cluster.node(0).folder().join(field);
            fs::write(&file, content).unwrap();
            command = command.replace(&format!("YOUR_{stand_in}_FILE"), file.to_str().unwrap());
        }
        run_shown(&cluster, &command);
        let by_command = gate();
        assert_ne!(by_command, before, "{path}");
        root.flotilla("DeleteScanGate", &json!({"repositoryName": "team/", "includingSignatures": true}));
        if !before.is_null() {
            root.flotilla("PutScanGate", &before);
        }
        open(path).save(changes);
        assert_eq!(gate(), by_command, "{path}");
    };
    for name in ["release", "other"] {
        root.create_signing_profile(name);
    }
    open("create?").refused(&[("severity", "NONE")], 400, "needs a severity or a signer");
    save("create?", &[("severity", "NONE"), ("signerKind", "profileName"), ("profileName", "release")]);
    assert_says(&page(&admin, "/registry/gates"), "team/ Refuses Findings do not count Required profile release");
    root.ecr("CreateRepository", &json!({"repositoryName": APP}));
    let tab = || page(&admin, "/repository/scanning?name=team/app");
    assert_says(&tab(), "Scan frequency Manual");

    save("edit?", &[("report-unsigned", "on")]);
    assert_says(&tab(), "team/ Only reports");
    save("edit?", &[("severity", "HIGH")]);
    save("accept?", &[("id", "CVE-1")]);
    let (key, authority) = (exported(&root, "other", "publicKey"), exported(&root, "other", "authorityCertificate"));
    let late = open("edit?");
    save("signers/add?", &[("signerKind", "publicKey"), ("publicKey", &key), ("subject", "left over")]);
    late.refused(&[("severity", "LOW")], 409, "somebody changed this");
    let private = "-----BEGIN PRIVATE KEY-----\nc2VjcmV0\n-----END PRIVATE KEY-----";
    let pasted = [("signerKind", "publicKey"), ("publicKey", private)];
    assert!(!open("signers/add?").refused(&pasted, 400, "was a private key").contains("c2VjcmV0"));
    save("signers/add?", &[("signerKind", "certificateAuthority"), ("certificateAuthority", &authority)]);
    let identity = [("signerKind", "issuer"), ("issuer", ISSUER), ("subject", "--it's $(a) `b` *")];
    open("signers/add?").refused(&identity, 400, "This field is required");
    save("signers/add?", &[&identity[..], &[("trustedRoot", &trusted_root(&root, "release"))]].concat());
    save("signers/root?", &[("trustedRoot", &trusted_root(&root, "other"))]);
    save("revoke?id=CVE-1", &[]);
    assert_says(&tab(), "team/ Refuses High or higher Need a scan 0 Only reported profile release");
    assert_eq!(gate()["signatures"]["signers"].as_array().unwrap().len(), 4);

    save("edit?", &[("report-only", "on")]);
    for _ in 0..4 {
        let link = values_after(&page(&admin, "/registry/gates/edit?scope=team/"), "/signers/remove?").remove(0);
        save(&format!("signers/remove?{link}"), &[]);
    }
    assert_eq!((&gate()["severity"], &gate()["signatures"]), (&json!("HIGH"), &Value::Null));
    save("signers/add?", &[("profileName", "other")]);
    save("accept?", &[("id", "CVE-1")]);
    save("edit?", &[("severity", "NONE")]);
    open("delete?").save(&[]);
    assert_eq!(gate(), Value::Null);
}

#[test]
fn an_image_shows_its_signers_and_its_signatures_stay_out_of_the_list() {
    let cluster = Builder::new(crate::FLOTILLA, 1).start();
    let (root, node) = (cluster.aws(0), push::root(&cluster, 0));
    let (admin, arn) = (session(&cluster, &root), root.create_signing_profile("release"));
    root.ecr("CreateRepository", &json!({"repositoryName": APP}));
    let child = labelled("amd64", &json!({}), Vec::new());
    let parent = index(&json!({}), vec![child.clone()]);
    push::image(&node, APP, child.digest(), &child);
    root.sign_pushes(&arn, &["team/*"]);
    let put = [("Content-Type", parent.media_type)];
    assert_eq!(node.request("PUT", "/v2/team/app/manifests/v1", &put, &parent.manifest.bytes()).status, 201);
    root.wait_until_signed(APP, parent.digest());
    let path = |image: &Image| format!("/image?name={APP}&digest={}", image.digest());
    assert_says(&page(&admin, &path(&parent)), "Managed signing with the profile release Complete");
    assert_says(&page(&admin, &path(&parent)), "profile release Valid");

    let trust = |profile: &str| {
        let signatures = json!({"signers": [{"profileName": profile}]});
        root.flotilla("PutScanGate", &json!({"repositoryName": APP, "severity": "NONE", "signatures": signatures}));
    };
    trust("release");
    let member = session(&cluster, &user(&cluster, "member", &["ecr:DescribeImages"], TEAM));
    let inherited = words(&page(&member, &path(&child)));
    assert_eq!(inherited.matches("profile release Trusted").count(), 2, "{inherited}");
    assert_eq!(inherited.matches("Inherited from this index").count(), 2, "{inherited}");
    assert!(!words(&page(&member, &path(&parent))).contains("Managed signing"));
    assert_says(&page(&admin, "/explain?image=team/app:v1"), "profile release Trusted");
    root.create_signing_profile("other");
    trust("other");
    let distrusted = words(&page(&member, &path(&parent)));
    assert_eq!(distrusted.matches("Not verified It claims").count(), 2, "{distrusted}");

    let listed = |query: &str| words(&page(&member, &format!("/repository?name={APP}{query}")));
    let signatures = ["", "&untagged=on", "&attached=on"].map(|query| listed(query).matches("Signature").count());
    assert_eq!(signatures, [0, 0, 2], "{}", listed("&attached=on"));
    // A signature's tag must not hide an image that was pushed by its digest.
    let [untagged, signature] = [2, 3].map(|seed| Image::oci(seed, &[10]));
    root.ecr("CreateRepository", &json!({"repositoryName": "other"}));
    push::image(&node, "other", untagged.digest(), &untagged);
    push::image(&node, "other", &format!("{}.sig", untagged.digest().replace(':', "-")), &signature);
    let other = page(&admin, "/repository?name=other");
    assert!(other.contains(untagged.digest()) && !other.contains(signature.digest()), "{}", words(&other));

    root.sign_pushes(&arn.replace("release", "missing"), &["team/*"]);
    let unsigned = Image::oci(1, &[10]);
    push::image(&node, APP, "v2", &unsigned);
    wait_for("the signing to fail", WAIT_TIMEOUT, || words(&page(&admin, &path(&unsigned))).contains("Failed"));
    assert_says(&page(&admin, &path(&unsigned)), "missing Failed This registry had no signing profile");
}
