//! Tests the command line as a whole: health checks, aliases, completions, manual pages, the version, and the pointers
//! that AWS's deployment tools get.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use cluster_tests::{
    Image,
    clients::{Cdk, Python, find, required, run},
    process::Builder,
    wait_for_some,
};
use rustix::process::Signal;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::support::common::{WAIT_TIMEOUT, with_image};

/// Returns the path of a file in the repository.
pub(super) fn source(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(path)
}

/// Returns the exit code, standard output and standard error of `command`.
fn outcome(command: &mut Command) -> (i32, String, String) {
    let output = command.output().unwrap();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    (output.status.code().unwrap(), text(&output.stdout), text(&output.stderr))
}

#[test]
fn ready_tells_a_ready_node_from_a_stopping_and_an_absent_one_without_keys() {
    let home = TempDir::new().unwrap();
    let (config, data) = (home.path().join("flotilla.toml"), home.path().join("data"));
    let http = "[http]\nlisten = ['127.0.0.1:0']\ndrain_delay_seconds = 300";
    fs::write(&config, format!("[node]\ndata_dir = '{}'\n{http}\n", data.display())).unwrap();
    let mut node = Builder::new(crate::FLOTILLA).data(&data).serve(&config).arg("--init").start();
    let endpoint = node.endpoint().to_owned();
    let ask = |line: &[&str]| {
        outcome(Command::new(crate::FLOTILLA).args(line).env_clear().env("FLOTILLA_NODE_DATA_DIR", &data))
    };
    let ways: [&[&str]; 3] = [
        &["ready", "--endpoint", &endpoint],
        &["admin", "--data", data.to_str().unwrap(), "ready"],
        &["admin", "ready"],
    ];

    for way in ways {
        assert_eq!(ask(way), (0, "ready\n".into(), String::new()), "{way:?}");
    }
    node.signal(Signal::TERM);
    for way in ways {
        let answer = wait_for_some("the node to begin its stop", WAIT_TIMEOUT, || Some(ask(way)).filter(|a| a.0 != 0));
        assert_eq!(answer, (1, String::new(), "flotilla: not ready: stopping\n".into()), "{way:?}");
    }
    let (code, text, _) = ask(&["ready", "--endpoint", &endpoint, "--json"]);
    let answer: Value = serde_json::from_str(&text).unwrap();
    assert_eq!((code, answer), (1, json!({"ready": false, "reason": "stopping"})));
    node.kill();
    for way in ways {
        assert_eq!(ask(way).0, 3, "{way:?}");
    }
}

#[test]
fn delete_remove_and_rm_delete_alike_also_through_admin() {
    let (_hub, node) = with_image(&Image::oci(2400, &[1]));
    let data = node.folder().join("n1");
    let admin = ["admin", "--data", data.to_str().unwrap()];
    for word in ["delete", "remove", "rm"] {
        node.run(&["repository", "create", "team/app"]);
        node.run(&["template", "add", "team", "--applied-for", "create-on-push"]);
        node.run(&["repository", word, "team/app"]);
        node.run(&[&admin[..], &["template", word, "team"]].concat());
        for noun in ["repository", "template"] {
            assert!(!node.run(&[noun, "list"]).contains("team"), "{noun} {word}");
        }
    }
}

/// For each shell, a script that loads the file `script` and prints the completions of the command line in `$LINE`.
const SHELLS: [(&str, &str); 3] = [
    (
        "bash",
        r#"source ./script; read -ra COMP_WORDS <<<"$LINE"; COMP_CWORD=$((${#COMP_WORDS[@]} - 1))
        _flotilla flotilla "${COMP_WORDS[-1]}" "${COMP_WORDS[-2]}"; echo "${COMPREPLY[@]}""#,
    ),
    ("fish", "source ./script; complete --do-complete $LINE"),
    // zsh completes only in a terminal. The function replaces the program, and prints the line as the Tab key left it.
    (
        "zsh",
        r#"zmodload zsh/zpty; zpty shell zsh -fi
        zpty -w shell 'autoload compinit; compinit -uD; source ./script; flotilla() { print "got:$*:$((6 * 7))" }'
        zpty -w shell "$LINE"$'\t'; zpty -r shell seen '*got:*:42*'; print -r -- ${${seen##*got:}%%:42*}"#,
    ),
];

#[test]
fn real_shells_complete_commands_aliases_options_and_values() {
    for (shell, script) in SHELLS {
        let Some(tool) = required(find(shell), shell) else { continue };
        let home = TempDir::new().unwrap();
        fs::write(home.path().join("script"), run(Command::new(crate::FLOTILLA).args(["completions", shell]))).unwrap();
        for (line, word) in [
            ("flotilla reposi", "repository"),
            ("flotilla rule del", "delete"),
            ("flotilla rule create --allow-pu", "--allow-push"),
            ("flotilla login-password --endp", "--endpoint"),
            ("flotilla template create --mutability immu", "immutable"),
        ] {
            let mut command = Command::new("timeout");
            command.arg("60").arg(&tool.0).args(["-c", script]).current_dir(&home);
            let offered = run(command.env("HOME", home.path()).env("LINE", line));
            assert!(
                offered.split_whitespace().any(|offer| offer.trim_end_matches('=') == word),
                "{shell}: {line}: {offered}"
            );
        }
    }
}

#[test]
fn man_shows_a_page_for_each_command() {
    let Some(man) = required(find("man"), "man") else { return };
    let home = TempDir::new().unwrap();
    run(Command::new(crate::FLOTILLA).arg("man-pages").arg(home.path().join("man1")));
    for (page, text) in [
        ("flotilla", "flotilla-rule(1)"),
        ("flotilla-apply", "flotilla apply -f cache.yaml --dry-run"),
        ("flotilla-events-rule-create", "--endpoint"),
    ] {
        let mut command = Command::new(&man.0);
        let (code, shown, warnings) =
            outcome(command.args(["--warnings", page]).env("MANPATH", home.path()).env("LC_ALL", "C"));
        // `man` justifies its lines with extra spaces.
        let words = shown.split_whitespace().collect::<Vec<_>>().join(" ");
        assert!(code == 0 && words.contains(text) && warnings.is_empty(), "{page}: {warnings}{shown}");
    }
    let (code, _, error) = outcome(Command::new(crate::FLOTILLA).args(["man-pages", "/dev/null/man1"]));
    assert!(code == 2 && error.contains("/dev/null/man1: Not a directory"), "{error}");
}

/// Builds a tiny program with the real build script, because a release build of the real program takes minutes.
#[test]
fn the_build_script_finds_the_commit_in_git_or_in_a_variable() {
    let home = TempDir::new().unwrap();
    let package = home.path().join("checkout/node/flotilla");
    fs::create_dir_all(package.join("src")).unwrap();
    fs::copy(source("node/flotilla/build.rs"), package.join("build.rs")).unwrap();
    let main = r#"fn main() { print!("{}", option_env!("FLOTILLA_VERSION_WITH_COMMIT").unwrap_or("unknown")) }"#;
    fs::write(package.join("src/main.rs"), main).unwrap();
    fs::write(package.join("Cargo.toml"), "[package]\nname = 'tiny'\nversion = '1.2.3'\nedition = '2024'").unwrap();
    fs::write(package.join("../../Cargo.toml"), "[workspace]\nmembers = ['node/*']\nresolver = '3'").unwrap();
    let shell = |script: &str| {
        let mut command = Command::new("bash");
        command.args(["-ec", script]).current_dir(home.path().join("checkout")).env_remove("FLOTILLA_COMMIT");
        command.env("CARGO_HOME", home.path().join("cargo")).env("CARGO_TARGET_DIR", home.path().join("target"));
        run(command.env("GIT_CONFIG_GLOBAL", "/dev/null"))
    };
    let commit = "git -c user.name=test -c user.email=test@example.com commit -q --allow-empty -m test";
    let release = "cargo run -q --release";
    let at_head = |suffix: &str| format!("1.2.3 ({}{suffix})", &shell("git rev-parse HEAD")[..12]);

    assert_eq!(shell(release), "unknown");
    assert_eq!(shell(&format!("git init -q; git add .; {commit}; FLOTILLA_COMMIT=abc {release}")), "1.2.3 (abc)");
    assert_eq!(shell(release), at_head(""));
    assert_eq!(shell(&format!("{commit}; {release}")), at_head(""));
    assert_eq!(shell(&format!("echo >>Cargo.toml; {release}")), at_head("-dirty"));
    let install = "unset CARGO_TARGET_DIR; cargo install -q --locked --git file://$PWD tiny; $CARGO_HOME/bin/tiny";
    assert_eq!(shell(install), at_head(""));
}

#[test]
fn cloudformation_deploy_points_to_apply() {
    let Some(python) = required(Python::find(), "the aws command line") else { return };
    let (_hub, node) = with_image(&Image::oci(2401, &[1]));
    let mut deploy = python.aws(&node, &["cloudformation", "deploy", "--stack-name", "cache", "--template-file"]);
    let (code, _, error) = outcome(deploy.arg(source("deploy/examples/cloudformation/cache.yaml")));
    assert!(code != 0 && error.contains("flotilla apply"), "{error}");
}

/// `cdk deploy` first fails when it asks Systems Manager for the bootstrap version, and `cdk bootstrap` when it asks
/// CloudFormation.
#[test]
fn cdk_deploy_and_bootstrap_point_to_apply() {
    let Some(app) = required(Cdk::find(), "Node.js with the CDK") else { return };
    let (_hub, node) = with_image(&Image::oci(2402, &[1]));
    for line in [&["deploy"][..], &["bootstrap", "--app", "cdk.out"]] {
        let mut cdk = app.command(line);
        cdk.env("AWS_ENDPOINT_URL", node.endpoint()).env("AWS_SHARED_CREDENTIALS_FILE", node.credentials());
        let (code, _, error) = outcome(cdk.env("AWS_REGION", "us-east-1"));
        let last_line = error.trim_end().lines().last().unwrap_or_default();
        assert!(code != 0 && last_line.contains("flotilla apply"), "{line:?}: {error}");
    }
}
