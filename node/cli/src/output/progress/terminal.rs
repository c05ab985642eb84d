//! Draws the progress line on a terminal. The line never wraps, because only its last row could be redrawn.

use std::{
    sync::{
        Arc,
        mpsc::{self, RecvTimeoutError},
    },
    thread,
    time::{Duration, Instant},
};

use flotilla_base::ByteLen;
use parking_lot::Mutex;

use super::{
    ByteProgress, ProgressUpdate, line, per_cent,
    rate::{Rate, Speed},
    write,
};
use crate::output::{DAY_S, HOUR_S, MINUTE_S, duration, plain, terminal::stderr};

const REDRAW_INTERVAL: Duration = Duration::from_millis(200);
/// The width of a terminal that does not report one.
const DEFAULT_COLUMNS: usize = 80;
/// The columns that the text beside a bar usually needs. The bar's width must not depend on the text, or it would jump.
const TEXT_COLUMNS: usize = 68;
const MIN_BAR_COLUMNS: usize = 10;
const MAX_BAR_COLUMNS: usize = 30;
const CLEAR_LINE: &str = "\r\u{1b}[K";

/// A line on standard error, which is cleared when this is dropped.
pub(super) struct Terminal {
    screen: Arc<Mutex<Screen>>,
    /// Ends the drawing thread when it is dropped.
    _running: mpsc::Sender<()>,
}

#[derive(Default)]
struct Screen {
    content: Content,
    rate: Rate,
    drawn: String,
}

#[derive(Default)]
enum Content {
    #[default]
    Nothing,
    Step(ProgressUpdate),
    Bytes(ByteProgress),
}

impl Terminal {
    /// Starts a thread that redraws the line, so that it also shows a stall while the command is blocked.
    pub(super) fn start() -> Self {
        let (screen, (running, stopped)) = (Arc::new(Mutex::new(Screen::default())), mpsc::channel());
        let shared = screen.clone();
        // A failure to show progress must not fail the operation.
        let _ = thread::Builder::new().spawn(move || {
            while stopped.recv_timeout(REDRAW_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                shared.lock().draw();
            }
        });
        Self { screen, _running: running }
    }

    pub(super) fn show(&self, step: &ProgressUpdate) {
        let mut screen = self.screen.lock();
        (screen.content, screen.rate) = (Content::Step(step.clone()), Rate::default());
        screen.draw();
    }

    /// Leaves the drawing to the thread, because a copy reports thousands of times a second.
    pub(super) fn show_bytes(&self, bytes: &ByteProgress) {
        let mut screen = self.screen.lock();
        screen.rate.record(Instant::now(), bytes.done.saturating_sub(bytes.skipped));
        screen.content = Content::Bytes(bytes.clone());
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        let mut screen = self.screen.lock();
        screen.content = Content::Nothing;
        screen.draw();
    }
}

impl Screen {
    fn draw(&mut self) {
        let size = rustix::termios::tcgetwinsize(stderr().unescaped()).ok().filter(|size| size.ws_col > 0);
        // Some terminals wrap as soon as the last column is written.
        let columns = size.map_or(DEFAULT_COLUMNS, |size| size.ws_col.into()) - 1;
        let line = match &self.content {
            Content::Nothing => String::new(),
            Content::Step(step) => step_line(step, columns),
            Content::Bytes(bytes) => bytes_line(bytes, self.rate.speed(Instant::now()), columns),
        };
        if line != self.drawn {
            write(&format!("{CLEAR_LINE}{line}"));
            self.drawn = line;
        }
    }
}

fn step_line(step: &ProgressUpdate, columns: usize) -> String {
    let bar = step.fraction.map(|(done, all)| bar(per_cent(done, all), MAX_BAR_COLUMNS)).unwrap_or_default();
    first_that_fits([bar + &line(step), line(step)], columns)
}

fn bytes_line(bytes: &ByteProgress, speed: Speed, columns: usize) -> String {
    let (done, total) = (ByteLen(bytes.done), ByteLen(bytes.total.max(bytes.done)));
    let speed = match speed {
        Speed::Unknown => String::new(),
        Speed::BytesPerSecond(rate) => {
            format!(", {}/s, {} left", ByteLen(rate), time((total.0 - done.0).div_ceil(rate.max(1))))
        }
        Speed::StalledFor(silence) => format!(", no progress for {}", time(silence.as_secs())),
    };
    let per_cent = per_cent(done.0, total.0);
    let bar = match columns.saturating_sub(TEXT_COLUMNS) {
        ..MIN_BAR_COLUMNS => String::new(),
        room => bar(per_cent, room.min(MAX_BAR_COLUMNS)),
    };
    let amounts = format!("{done} of {}{total}{speed}", if bytes.is_total_estimated { "~" } else { "" });
    let full = format!("{bar}{per_cent} %, {amounts}");
    first_that_fits([format!("{full}, {}", plain(&bytes.label)), full, amounts, format!("{done}{speed}")], columns)
}

fn bar(per_cent: usize, width: usize) -> String {
    let full = per_cent * width / 100;
    format!("[{}{}] ", "#".repeat(full), "-".repeat(width - full))
}

/// Formats a duration in up to two units.
fn time(seconds: u64) -> String {
    let units = [(DAY_S, HOUR_S), (HOUR_S, MINUTE_S), (MINUTE_S, 1)];
    match units.into_iter().find(|(unit, _)| seconds >= *unit) {
        Some((unit, next)) if seconds % unit >= next => format!("{} {}", duration(seconds), duration(seconds % unit)),
        _ => duration(seconds),
    }
}

/// Returns the first of `lines` that fits, or else as much of the last one as fits.
fn first_that_fits<const N: usize>(lines: [String; N], columns: usize) -> String {
    let mut shown = String::new();
    for line in lines {
        let mut used = 0;
        let fits = |character: &char| {
            // No character is wider than two columns.
            used += if character.is_ascii() { 1 } else { 2 };
            used <= columns
        };
        shown = line.chars().take_while(fits).collect();
        if shown == line {
            break;
        }
    }
    shown
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_narrower_terminal_loses_the_least_important_parts() {
        let bytes = ByteProgress { label: "3 blobs".into(), done: 512 << 20, total: 2 << 30, ..Default::default() };
        for (columns, line) in [
            (120, "[#######-----------------------] 25 %, 512 MiB of 2 GiB, 10 MiB/s, 2m 34s left, 3 blobs"),
            (79, "[##---------] 25 %, 512 MiB of 2 GiB, 10 MiB/s, 2m 34s left, 3 blobs"),
            (59, "25 %, 512 MiB of 2 GiB, 10 MiB/s, 2m 34s left, 3 blobs"),
            (49, "25 %, 512 MiB of 2 GiB, 10 MiB/s, 2m 34s left"),
            (39, "512 MiB of 2 GiB, 10 MiB/s, 2m 34s left"),
            (30, "512 MiB, 10 MiB/s, 2m 34s left"),
            (7, "512 MiB"),
            (0, ""),
        ] {
            assert_eq!(bytes_line(&bytes, Speed::BytesPerSecond(10 << 20), columns), line);
        }
        let step = ProgressUpdate { text: "moving 漢字".into(), fraction: Some((1, 3)), seconds_left: None };
        assert_eq!(step_line(&step, 79), format!("[{}{}] 33 %, moving 漢字", "#".repeat(9), "-".repeat(21)));
        assert_eq!(step_line(&step, 16), "33 %, moving 漢");
    }

    #[test]
    fn stalls_estimates_and_odd_values_are_shown_safely() {
        let bytes = ByteProgress { label: "\u{1b}[2J".into(), done: 9, skipped: 0, total: 5, is_total_estimated: true };
        assert_eq!(bytes_line(&bytes, Speed::Unknown, 60), "100 %, 9 B of ~9 B, \u{fffd}[2J");
        let stalled = Speed::StalledFor(Duration::from_secs(3659));
        assert_eq!(bytes_line(&bytes, stalled, 40), "100 %, 9 B of ~9 B, no progress for 1h");
        let huge = ByteProgress { total: u64::MAX, ..bytes };
        assert!(bytes_line(&huge, Speed::BytesPerSecond(0), 200).contains("left"));
    }
}
