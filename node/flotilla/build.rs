//! Sets `FLOTILLA_VERSION_WITH_COMMIT`, the text of `flotilla --version`, if the commit is known.

use std::{env, process::Command};

/// The files that the program is built from, relative to this package.
const SOURCES: [&str; 3] = ["..", "../../Cargo.toml", "../../Cargo.lock"];

fn main() {
    println!("cargo::rerun-if-env-changed=FLOTILLA_COMMIT");
    let given = env::var("FLOTILLA_COMMIT").ok().filter(|commit| !commit.is_empty());
    if given.as_ref().is_some_and(|commit| !commit.chars().all(|c| c.is_ascii_graphic())) {
        println!("cargo::error=FLOTILLA_COMMIT must be one word, such as the output of `git rev-parse HEAD`");
        return;
    }
    // Debug builds do not ask git. Keeping its answer current would rebuild this crate and all tests at every commit.
    let is_release = env::var("PROFILE").is_ok_and(|profile| profile == "release");
    if let Some(commit) = given.or_else(|| is_release.then(commit_from_git).flatten()) {
        println!("cargo::rustc-env=FLOTILLA_VERSION_WITH_COMMIT={} ({commit})", env!("CARGO_PKG_VERSION"));
    }
}

/// Returns the checked-out commit, with `-dirty` if the sources differ from it, and has Cargo watch both.
fn commit_from_git() -> Option<String> {
    // A source archive may have been unpacked inside an unrelated repository.
    git(&["ls-files", "--error-unmatch", "build.rs"])?;
    let commit = git(&["rev-parse", "--short=12", "HEAD"])?;
    // A commit on a branch leaves HEAD itself unchanged, but appends to its log.
    for name in ["HEAD", "logs/HEAD"] {
        println!("cargo::rerun-if-changed={}", git(&["rev-parse", "--git-path", name])?);
    }
    for path in SOURCES {
        println!("cargo::rerun-if-changed={path}");
    }
    let changes = git(&[&["status", "--porcelain", "--"][..], &SOURCES].concat())?;
    Some(if changes.is_empty() { commit } else { format!("{commit}-dirty") })
}

/// Returns git's output, or `None` if git is missing or fails.
fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").arg("--no-optional-locks").args(arguments).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
