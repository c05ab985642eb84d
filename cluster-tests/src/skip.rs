//! The only way in which a test may skip. Unit tests below `node/` include this file by its path, so it uses nothing
//! but the standard library.

use std::{
    env,
    fs::OpenOptions,
    io::{self, Write},
    panic::Location,
};

/// Returns `needed` unchanged. If it is `None`, reports a skip, and the caller should leave out what needs it.
///
/// The report is appended to the file that `FLOTILLA_TEST_SKIPS` names, which `cluster-tests/run` prints at its end.
///
/// # Panics
/// If `needed` is `None` although no test may skip (`CI=true` or `FLOTILLA_REQUIRE_CLIENTS=1`).
#[track_caller]
pub fn required<T>(needed: Option<T>, name: &str) -> Option<T> {
    if needed.is_some() {
        return needed;
    }
    let test = env::var("NEXTEST_TEST_NAME").ok().or_else(|| std::thread::current().name().map(str::to_owned));
    let line = format!("SKIP: {} needs {name} ({})\n", test.unwrap_or_default(), Location::caller());
    // Write directly, to bypass the capture of `cargo test`.
    let _ = io::stderr().write_all(line.as_bytes());
    if let Some(path) = env::var_os("FLOTILLA_TEST_SKIPS") {
        let file = OpenOptions::new().create(true).append(true).open(path);
        file.and_then(|mut file| file.write_all(line.as_bytes())).expect("FLOTILLA_TEST_SKIPS must be writable");
    }
    let is_set = |variable: &str, value: &str| env::var(variable).is_ok_and(|set| set == value);
    let may_skip = !is_set("CI", "true") && !is_set("FLOTILLA_REQUIRE_CLIENTS", "1");
    assert!(may_skip, "this test needs {name}, and may not skip; cluster-tests/install-tools installs the tools");
    None
}
