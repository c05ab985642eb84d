//! Tests the web console, in Chromium and over plain HTTP. The browser's part of each test is a script in
//! `cluster-tests/browser`.

mod blocks;
mod browser;
mod demo;
mod fixture;
mod forms;
mod in_use;
mod incident;
mod jobs;
mod onboarding;
mod opened;
mod pulls;
mod refusals;
mod remotes;
pub(crate) mod sessions;
mod sign_on;
mod signing;
mod stale;
mod teams;
mod usage;

use std::{
    env, fs,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use serde_json::json;

use self::{browser::chromium, demo::Demo, fixture::browse};

/// Saves a picture of every page in `target/screenshots`. If `FLOTILLA_DEMO` names a file, it instead writes the nodes'
/// addresses and the keys there, and keeps the cluster running until the file is deleted.
#[test]
#[ignore = "makes pictures for people to look at"]
fn screenshots() {
    let Some(browser) = chromium() else { return };
    let Some(demo) = Demo::start() else { return };
    if let Some(file) = env::var_os("FLOTILLA_DEMO").map(PathBuf::from) {
        fs::write(&file, format!("{:#}\n", demo.description())).unwrap();
        return demo.pull_while(|| file.exists());
    }
    demo.wait_until_scanned();
    let default = Path::new(env!("CARGO_MANIFEST_DIR")).join("../target");
    let folder = env::var_os("CARGO_TARGET_DIR").map_or(default, PathBuf::from).join("screenshots");
    browse(&browser, "screenshots.js", &demo.cluster, json!({"folder": folder}));
}

/// Renews the screenshots of the README and of `docs/console.md`.
#[test]
#[ignore = "changes the pictures in the repository"]
fn tour() {
    let Some(browser) = chromium() else { return };
    let Some(demo) = Demo::start() else { return };
    // The overview's charts lag by up to a minute.
    let started = Instant::now();
    demo.pull_while(|| started.elapsed() < Duration::from_secs(70));
    demo.wait_until_scanned();
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/pictures");
    browse(&browser, "tour.js", &demo.cluster, json!({"folder": folder}));
}
