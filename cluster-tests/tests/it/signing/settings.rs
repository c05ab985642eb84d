//! The command and the template that choose the signers whom a gate trusts.

use std::fs;

use cluster_tests::cluster::Builder;
use serde_json::{Value, json};

#[test]
fn a_command_and_a_template_change_the_signers_of_a_gate() {
    let cluster = Builder::new(crate::FLOTILLA, 1).start();
    let (node, aws, folder) = (cluster.node(0), cluster.aws(0), tempfile::tempdir().unwrap());
    let run = |line: &str, code: i32| {
        let output = node.command(&line.split(' ').collect::<Vec<_>>()).current_dir(&folder).output().unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert_eq!(output.status.code(), Some(code), "{line}: {text}");
        text
    };
    let gate = |options: &str, code: i32| run(&format!("repository gate team/ {options}"), code);
    let stored = || aws.flotilla("GetScanGate", &json!({"repositoryName": "team/"}));
    let signers = || stored()["signatures"]["signers"].as_array().map_or(0, Vec::len);
    let write = |name: &str, bytes: &[u8]| fs::write(folder.path().join(name), bytes).unwrap();

    let profile = aws.create_signing_profile("release");
    let exported = aws.flotilla("ExportSigningProfile", &json!({"profileName": "release"}));
    let [key, authority] = ["publicKey", "authorityCertificate"].map(|member| exported[member].as_str().unwrap());
    let key = format!("The key of our builds:\n{key}").replace('\n', "\r\n");
    write("key.pub", &format!("\u{feff}{key}").encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>());
    write("ca.pem", authority.as_bytes());

    let shown = gate("--signed-by-profile release", 0);
    assert!(shown.contains("none of its signing rules covers") && !shown.contains("scan"), "{shown}");
    write("empty.pub", b"");
    assert!(gate("--signed-by-key empty.pub", 2).contains("empty.pub is empty"));
    run("repository create team/app", 0);
    aws.sign_pushes(&profile, &["team/*"]);
    gate("--signed-by-key key.pub --signed-by-authority ca.pem --subject *O=Example*", 0);
    assert_eq!((signers(), &stored()["warnings"]), (3, &json!([])));
    gate("--remove-signer release --severity high --accept CVE-2023-4911", 0);
    assert!(gate("--severity none --report-only", 0).starts_with("reports  images without a trusted signature"));
    assert_eq!(signers(), 2);
    assert!(gate("--no-signers", 2).contains("gate delete"));
    gate("--report-only=false --report-unsigned", 0);

    let apply = |properties: Value| {
        let resources = json!({
            "Gate": {"Type": "Flotilla::Registry::Gate", "Properties": properties},
            "Profile": {
                "Type": "AWS::Signer::SigningProfile",
                "Properties": {"ProfileName": "nightly", "PlatformId": "Notation-OCI-SHA384-ECDSA"},
            },
        });
        write("gate.json", json!({"Resources": resources}).to_string().as_bytes());
        run("apply -f gate.json --dry-run --exit-code", 2);
        run("apply -f gate.json", 0);
        run("apply -f gate.json --dry-run --exit-code", 0);
    };
    let listed = json!([{"ProfileName": "nightly"}, {"ProfileName": profile}, {"PublicKey": key}]);
    apply(json!({"Scope": "team/", "Severity": "NONE", "Signers": listed}));
    assert_eq!((signers(), &stored()["signatures"]["reportOnly"]), (3, &json!(false)));
    apply(json!({"Scope": "team/", "Severity": "NONE", "Signers": [{"ProfileName": {"Ref": "Profile"}}]}));
    gate("--report-unsigned", 0);
    apply(json!({"Scope": "team/", "Severity": "HIGH"}));
    assert_eq!(signers(), 1, "a template without Signers must keep them");
    apply(json!({"Scope": "team/", "Severity": "HIGH", "Signers": []}));
    assert_eq!(signers(), 0);
    gate("--signed-by-key key.pub", 0);
    gate("--off", 0);
    assert!(!run("repository gate", 0).contains("team/"));
}
