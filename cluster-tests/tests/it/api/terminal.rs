//! Tests that control characters in text from outside reach no terminal, through the command line or a copied command.

use std::process::Command;

use cluster_tests::{Client, aws::Aws, clients::run, process::Builder};
use serde_json::{Value, json};

use crate::console::sessions::{cookie, sign_in};

const TEXT: &str = "a\u{3}b\u{1b}[2J\r\u{7f}\u{9b}\u{202e}'c";

#[track_caller]
fn assert_plain(output: &str) {
    assert!(!output.contains(['\u{3}', '\u{1b}', '\r', '\u{7f}', '\u{9b}', '\u{202e}']), "{output:?}");
}

#[test]
fn no_output_and_no_copied_command_has_control_characters() {
    let flotilla = Builder::new(crate::FLOTILLA).arg("--no-default-rules").start();
    let root = Aws::root(&flotilla);
    let template = json!({"prefix": "team", "description": TEXT, "appliedFor": ["CREATE_ON_PUSH"]});
    root.ecr("CreateRepositoryCreationTemplate", &template);
    root.flotilla("BlockImage", &json!({"repositoryName": "app", "reason": "a\u{202e}b"}));
    for line in [
        &["template", "list", "--json"][..],
        &["image", "blocks"],
        &["events", "tail"],
        &["events", "tail", "--json"],
        &["config", "check", TEXT],
        &["backup", "verify", TEXT],
        &[TEXT],
    ] {
        let output = flotilla.command(line).output().unwrap();
        let output = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(output.contains(['\u{fffd}', '\\']), "{line:?} must show the text: {output:?}");
        assert_plain(&output);
    }
    let listed: Value = serde_json::from_str(&flotilla.run(&["template", "list", "--json"])).unwrap();
    assert_eq!(listed["repositoryCreationTemplates"][0]["description"], TEXT);

    let browser = Client::new(flotilla.endpoint());
    let cookie = cookie(&sign_in(&browser, &root));
    let name: String = url::form_urlencoded::byte_serialize(TEXT.as_bytes()).collect();
    let page = browser.with("Cookie", &cookie).get(&format!("/console/repository/delete?name={name}")).text();
    let command = page.split_once("<pre>").and_then(|(_, rest)| rest.split_once("</pre>")).unwrap().0;
    assert_plain(command);
    let script = format!("aws() {{ printf %s \"$4\"; }}\n{}", command.replace("&#39;", "'").replace("&#34;", "\""));
    assert_eq!(run(Command::new("sh").args(["-c", &script])), TEXT, "the command must still name the same repository");
}
