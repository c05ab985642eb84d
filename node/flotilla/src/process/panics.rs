//! Ends the process after a panic in a task that it cannot do without.

use flotilla_runtime::panics;

use super::log_output;

/// The exit code of any Rust program whose main thread panics.
const EXIT_PANIC: i32 = 101;

pub(crate) fn install() {
    panics::install(exit);
}

#[expect(
    clippy::disallowed_methods,
    reason = "an orderly shutdown may need the failed task, and a crash loses no data"
)]
fn exit(task: &'static str) {
    tracing::error!(task, "exiting, because the process cannot continue without a task that has panicked");
    log_output::flush();
    std::process::exit(EXIT_PANIC);
}

#[cfg(test)]
mod tests {
    use std::{env, process::Command};

    use flotilla_runtime::Tasks;

    use crate::{config::LogConfig, process::telemetry};

    /// Tells the copy of this test that runs in a child process to panic.
    const IS_CHILD: &str = "PANIC_TEST_CHILD";

    #[tokio::test(start_paused = true)]
    async fn a_panic_in_a_needed_task_is_logged_and_ends_the_process() {
        if env::var_os(IS_CHILD).is_some() {
            super::install();
            telemetry::start(&LogConfig::default()).unwrap();
            Tasks::default().spawn("needed", async { panic!("on purpose") });
            return tokio::time::sleep(std::time::Duration::from_secs(1)).await;
        }
        let mut child = Command::new(env::current_exe().unwrap());
        let output = child.arg("a_panic_in_a_needed_task").env(IS_CHILD, "1").output().unwrap();
        let log = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(101), "{log}");
        assert!(["needed", "on purpose", "exiting"].iter().all(|text| log.contains(text)), "{log}");
    }
}
