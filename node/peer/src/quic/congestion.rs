//! Congestion control for links that lose packets without being congested (`peer.loss_tolerance`, see
//! `docs/design/lossy-links.md`).
//!
//! It wraps quinn's CUBIC and hides a loss from it if nothing else indicates congestion: the round-trip times show no
//! queue, and the loss rate is within the configured tolerance. ECN marks and persistent congestion (RFC 9002, section
//! 7.6) are always passed on.

use std::{
    any::Any,
    sync::Arc,
    time::{Duration, Instant},
};

use quinn::congestion::{Controller, ControllerFactory, Cubic, CubicConfig};
use quinn_proto::RttEstimator;

/// Packet loss is tolerated without slowing down only if the round-trip time is at least this long. On shorter paths,
/// CUBIC recovers quickly anyway. Also, a delay there could come from a busy CPU as well as from congestion.
const MIN_RTT: Duration = Duration::from_millis(10);
/// The path counts as congested if a round trip takes this many times its minimum, because packets are then queueing. A
/// loss is then not tolerated: CUBIC cuts its window to 70 %. That window still nearly fills the link.
const QUEUEING_RTT_FACTOR: f64 = 1.25;
/// The loss rate is averaged over about this many recent packets. That is enough to tell 2 % loss from 5 %: they lose
/// about 10 and 26 of these packets.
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
    /// Until this time, the network path is assumed to have no queue of packets. Each fast round trip moves this time
    /// forward. A single late acknowledgement is therefore not mistaken for congestion.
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
            "some are late"
        );
    }

    #[test]
    fn frequent_losses_queueing_or_a_short_path_reduce_the_window() {
        assert!(has_reduced_window(&simulate_traffic(80, |_| 82, 15).0), "too many");
        assert!(has_reduced_window(&simulate_traffic(80, |packet| 80 + packet / 100, 50).0), "a queue grows");
        assert!(has_reduced_window(&simulate_traffic(2, |_| 2, 50).0), "within a region");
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
