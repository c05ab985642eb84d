//! Keeps a connection from slowing down on a link that loses packets without being congested. See
//! `docs/design/lossy-links.md`.
//!
//! This wraps CUBIC, quinn's congestion controller, which takes every loss as a sign of congestion. A loss is hidden
//! from CUBIC if both of these hold:
//! - The round-trip times show that packets are not queueing.
//! - The loss rate is within `peer.loss_tolerance`.
//!
//! Clear signs of congestion always reach CUBIC: ECN marks, and long runs of lost packets (persistent congestion).

use std::{
    any::Any,
    sync::Arc,
    time::{Duration, Instant},
};

use quinn::congestion::{Controller, ControllerFactory, Cubic, CubicConfig};
use quinn_proto::RttEstimator;

/// Packet loss is tolerated only on paths with at least this round-trip time. On shorter paths, every loss slows the
/// sender down as usual.
///
/// That costs little, because the congestion control (CUBIC) speeds up again quickly on a short path. It is also hard
/// to tell there whether a delay comes from congestion or from a busy CPU.
const MIN_RTT: Duration = Duration::from_millis(10);
/// The path counts as congested once its round-trip time reaches the lowest one seen, multiplied by this factor. The
/// extra delay shows that packets are waiting in a queue.
///
/// A lost packet then slows the sender as usual, to 70 % of the data in flight. At this factor the queue is long enough
/// that those 70 % still nearly fill the link.
const QUEUEING_RTT_FACTOR: f64 = 1.25;
/// The loss rate is averaged over about this many recent packets. The sample must be large enough to tell low rates
/// apart. Of 512 packets, a loss rate of 2 % loses about 10, and a rate of 5 % about 26.
const HORIZON_PACKETS: f64 = 512.0;

pub(super) struct LossTolerantConfig {
    pub(super) cubic: Arc<CubicConfig>,
    /// The tolerated loss, as a fraction of the bytes sent.
    pub(super) tolerance: f64,
}

#[derive(Clone)]
struct LossTolerantCubic {
    cubic: Cubic,
    tolerance: f64,
    mtu: u16,
    /// The moving average of the fraction of bytes lost.
    loss_rate: f64,
    /// Until this time, the network counts as free of congestion. Each fast round trip extends this period. A single
    /// slow round trip between fast ones is therefore not mistaken for congestion.
    clear_until: Option<Instant>,
}

impl ControllerFactory for LossTolerantConfig {
    fn build(self: Arc<Self>, now: Instant, mtu: u16) -> Box<dyn Controller> {
        Box::new(LossTolerantCubic::new(&self, now, mtu))
    }
}

impl LossTolerantCubic {
    fn new(config: &LossTolerantConfig, now: Instant, mtu: u16) -> Self {
        let cubic = Cubic::new(config.cubic.clone(), now, mtu);
        Self { cubic, tolerance: config.tolerance, mtu, loss_rate: 0.0, clear_until: None }
    }

    fn delivered(&mut self, now: Instant, bytes: u64, round_trip: Duration, shortest: Duration) {
        self.loss_rate *= 1.0 - self.weight(bytes);
        if shortest >= MIN_RTT && round_trip <= shortest.mul_f64(QUEUEING_RTT_FACTOR) {
            self.clear_until = Some(now + shortest / 2);
        }
    }

    fn weight(&self, bytes: u64) -> f64 {
        (bytes as f64 / (HORIZON_PACKETS * f64::from(self.mtu))).min(1.0)
    }
}

impl Controller for LossTolerantCubic {
    fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64, app_limited: bool, rtt: &RttEstimator) {
        self.delivered(now, bytes, now.saturating_duration_since(sent), rtt.min());
        self.cubic.on_ack(now, sent, bytes, app_limited, rtt);
    }

    fn on_congestion_event(&mut self, now: Instant, sent: Instant, is_persistent: bool, lost_bytes: u64) {
        self.loss_rate += (1.0 - self.loss_rate) * self.weight(lost_bytes);
        let is_ecn = lost_bytes == 0;
        let is_queued = self.clear_until.is_none_or(|until| now > until);
        if is_persistent || is_ecn || is_queued || self.loss_rate > self.tolerance {
            self.cubic.on_congestion_event(now, sent, is_persistent, lost_bytes);
        }
    }

    fn on_mtu_update(&mut self, mtu: u16) {
        self.mtu = mtu;
        self.cubic.on_mtu_update(mtu);
    }

    fn window(&self) -> u64 {
        self.cubic.window()
    }

    fn initial_window(&self) -> u64 {
        self.cubic.initial_window()
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(self.clone())
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MTU: u16 = 1452;
    const PACKET: u64 = MTU as u64;

    /// Simulates 5,000 packets, one per millisecond. Returns the congestion controller and the final time.
    fn simulate_traffic(
        shortest_ms: u64,
        round_trip_ms: fn(u64) -> u64,
        loses_one_in: u64,
    ) -> (LossTolerantCubic, Instant) {
        let mut now = Instant::now();
        let mut path = LossTolerantCubic::new(&LossTolerantConfig { cubic: Arc::default(), tolerance: 0.05 }, now, MTU);
        for packet in 1..=5_000 {
            now += Duration::from_millis(1);
            let [round_trip, shortest] = [round_trip_ms(packet), shortest_ms].map(Duration::from_millis);
            match packet % loses_one_in {
                0 => path.on_congestion_event(now, now, false, PACKET),
                _ => path.delivered(now, PACKET, round_trip, shortest),
            }
        }
        (path, now)
    }

    fn has_reduced_window(path: &LossTolerantCubic) -> bool {
        path.window() < path.initial_window()
    }

    #[test]
    fn rare_losses_on_a_long_path_without_queueing_do_not_reduce_the_window() {
        assert!(!has_reduced_window(&simulate_traffic(80, |_| 82, 50).0));
        assert!(
            !has_reduced_window(&simulate_traffic(80, |packet| if packet % 50 > 40 { 150 } else { 82 }, 50).0),
            "a few late packets must not count as queueing"
        );
    }

    #[test]
    fn frequent_losses_queueing_or_a_short_path_reduce_the_window() {
        assert!(has_reduced_window(&simulate_traffic(80, |_| 82, 15).0), "frequent losses must reduce the window");
        assert!(
            has_reduced_window(&simulate_traffic(80, |packet| 80 + packet / 100, 50).0),
            "losses with a growing queue must reduce the window"
        );
        assert!(has_reduced_window(&simulate_traffic(2, |_| 2, 50).0), "losses on a short path must reduce the window");
    }

    #[test]
    fn ecn_marks_and_persistent_congestion_always_reduce_the_window() {
        for (is_persistent, lost_bytes) in [(true, PACKET), (false, 0)] {
            let (mut path, now) = simulate_traffic(80, |_| 82, 50);
            path.on_congestion_event(now, now, is_persistent, lost_bytes);
            assert!(has_reduced_window(&path));
        }
    }
}
