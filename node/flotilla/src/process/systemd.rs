//! Sends status and watchdog notifications to the service manager (`sd_notify(3)`). Does nothing without
//! `NOTIFY_SOCKET`.

use std::time::Duration;

use flotilla_runtime::Host;
use sd_notify::NotifyState;

/// How much longer the node asks systemd to wait for its startup, in microseconds. The node repeats this request until
/// it has started.
const TIMEOUT_EXTENSION_USEC: u32 = 120_000_000;

pub fn ready() {
    send(&[NotifyState::Ready]);
}

/// Reports that a reload has begun. [`ready`] reports its end.
pub fn reloading() {
    match NotifyState::monotonic_usec_now() {
        Ok(now) => send(&[NotifyState::Reloading, now]),
        Err(error) => tracing::debug!(%error, "failed to read the monotonic clock for the service manager"),
    }
}

pub fn stopping() {
    send(&[NotifyState::Stopping]);
}

/// Disables the watchdog before the process re-executes itself. [`start_watchdog`] enables it again.
///
/// This deliberately does not report "stopping". The service manager would then expect the process to exit, and would
/// kill it a minute later.
pub fn restarting() {
    if watchdog_period().is_some() {
        send(&[NotifyState::WatchdogUsec(0)]);
    }
}

/// Keeps extending the service manager's start timeout for as long as it is polled. Never completes. Cancel safe.
pub async fn extend_start_timeout() {
    loop {
        send(&[NotifyState::ExtendTimeoutUsec(TIMEOUT_EXTENSION_USEC)]);
        tokio::time::sleep(Duration::from_micros(TIMEOUT_EXTENSION_USEC.into()) / 2).await;
    }
}

/// Spawns a task that pings systemd's watchdog twice per watchdog period. A ping needs a timer, an async task and the
/// blocking pool, so the pings stop if any of them hangs.
///
/// The task ends when shutdown begins. From then on, systemd's stop timeout catches a hang.
pub fn start_watchdog(host: &Host) {
    let Some(period) = watchdog_period() else { return };
    // Enable the watchdog by sending its period. If this process has re-executed itself, `restarting` disabled the
    // watchdog beforehand.
    send(&[NotifyState::Custom(&format!("WATCHDOG_USEC={}", period.as_micros())), NotifyState::Watchdog]);
    let (work, drain) = (host.clone(), host.tasks.drain());
    host.tasks.spawn("watchdog", async move {
        loop {
            work.blocking.run(|| send(&[NotifyState::Watchdog])).await;
            tokio::select! {
                () = drain.begun() => return,
                () = tokio::time::sleep(period / 2) => {}
            }
        }
    });
}

fn watchdog_period() -> Option<Duration> {
    let number = |name| std::env::var(name).ok()?.parse::<u64>().ok();
    let period = number("WATCHDOG_USEC").filter(|usec| *usec > 0)?;
    // Ignore a watchdog that is meant for another process. The variables may have been inherited from a parent.
    let ours = number("WATCHDOG_PID").is_none_or(|pid| pid == u64::from(std::process::id()));
    ours.then(|| Duration::from_micros(period))
}

fn send(state: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(state) {
        tracing::warn!(%error, "failed to notify the service manager");
    }
}
