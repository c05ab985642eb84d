//! The rates of the pulling machines' links over time.

use std::{
    sync::mpsc::{Receiver, RecvTimeoutError},
    time::{Duration, Instant},
};

use cluster_tests::{Rng, wire::Network};

/// The number of rates in a changing schedule. Together they outlast a pull's deadline.
const CHANGES: usize = 150;

#[derive(Clone, Copy)]
pub enum Links {
    Equal,
    /// Every fourth link has half the rate.
    Uneven,
    /// Every fourth machine sends at 0.4 of the rate.
    SlowSenders,
    /// Each link gets a random rate between a quarter and the whole, every two to four seconds.
    Changing,
}

/// The steps of one link, in order. The first starts at zero, and the last never ends.
pub struct Schedule(Vec<Step>);

/// A link's rates in bits per second.
struct Step {
    start_seconds: f64,
    send: f64,
    receive: f64,
}

impl Links {
    pub fn schedule(self, machine: usize, bits_per_second: u64, rng: &mut Rng) -> Schedule {
        let rate = bits_per_second as f64;
        let steady = |send, receive| vec![Step { start_seconds: 0.0, send, receive }];
        Schedule(match self {
            Self::Uneven if machine.is_multiple_of(4) => steady(rate / 2.0, rate / 2.0),
            Self::SlowSenders if machine.is_multiple_of(4) => steady(rate * 0.4, rate),
            Self::Equal | Self::Uneven | Self::SlowSenders => steady(rate, rate),
            Self::Changing => {
                let (mut steps, mut start_seconds) = (Vec::new(), 0.0);
                for _ in 0..CHANGES {
                    let drawn = rate * (0.25 + 0.75 * rng.fraction());
                    steps.push(Step { start_seconds, send: drawn, receive: drawn });
                    start_seconds += 2.0 + 2.0 * rng.fraction();
                }
                steps
            }
        })
    }
}

impl Schedule {
    /// Returns the seconds that the link needs to receive `bytes`.
    pub fn seconds_for(&self, bytes: u64) -> f64 {
        let (mut bits, mut step) = (bytes as f64 * 8.0, &self.0[0]);
        for next in &self.0[1..] {
            let capacity = step.receive * (next.start_seconds - step.start_seconds);
            if bits <= capacity {
                break;
            }
            (bits, step) = (bits - capacity, next);
        }
        step.start_seconds + bits / step.receive
    }

    /// Applies the first step.
    pub fn begin(&self, network: &Network, machine: usize) {
        self.0[0].apply(network, machine);
    }

    /// Applies each later step at its time, until the sender of `stop` is dropped.
    pub fn follow(&self, network: &Network, machine: usize, began: Instant, stop: &Receiver<()>) {
        for step in &self.0[1..] {
            let pause = Duration::from_secs_f64(step.start_seconds).saturating_sub(began.elapsed());
            if stop.recv_timeout(pause) != Err(RecvTimeoutError::Timeout) {
                return;
            }
            step.apply(network, machine);
        }
    }
}

impl Step {
    fn apply(&self, network: &Network, machine: usize) {
        network.set_rates(machine, self.send as u64, self.receive as u64);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_links_time_follows_the_integral_of_its_receiving_rate() {
        let step = |start_seconds, receive| Step { start_seconds, send: 1.0, receive };
        let schedule = Schedule(vec![step(0.0, 80.0), step(2.0, 40.0), step(6.0, 160.0)]);
        assert_eq!([10, 20, 30, 100].map(|bytes| schedule.seconds_for(bytes)), [1.0, 2.0, 4.0, 9.0]);
    }
}
