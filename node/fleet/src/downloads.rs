//! Keeps the progress that agents report. A machine's reports all reach the node that counts it.

use std::{collections::BTreeMap, net::SocketAddr, sync::Arc, time::Duration};

use flotilla_oci::Name;
use flotilla_transfer::{LISTED_FOR, Progress};
use tokio::time::Instant;

use crate::tracker::Machine;

/// Maximum number of downloads of all machines together. They take about 30 MiB.
const MAX_DOWNLOADS: usize = 131_072;
const MAX_PER_MACHINE: usize = 256;
const EXPIRY_INTERVAL: Duration = Duration::from_secs(10);

/// The running and recent downloads of one machine.
#[derive(Clone)]
pub struct AgentDownloads {
    pub address: SocketAddr,
    pub zone: String,
    /// The least recently reported download comes first.
    reported: Vec<(Name, Progress, Instant)>,
}

impl AgentDownloads {
    /// Returns each download with its repository. Its ages include the time since its report.
    pub fn at(&self, now: Instant) -> impl Iterator<Item = (&Name, Progress)> {
        self.reported.iter().map(move |(repository, progress, at)| {
            let since = now.saturating_duration_since(*at).as_millis() as u64;
            let [age_ms, idle_ms] = [progress.age_ms, progress.idle_ms].map(|age| age.saturating_add(since));
            (repository, Progress { age_ms, idle_ms, ..*progress })
        })
    }
}

#[derive(Default)]
pub(crate) struct Downloads {
    /// Readers share the entries, so that they hold up no report.
    machines: BTreeMap<Machine, Arc<AgentDownloads>>,
    count: usize,
    expired_at: Option<Instant>,
    cut_at: Option<Instant>,
}

impl Downloads {
    pub(crate) fn record(&mut self, machine: Machine, zone: &str, repository: &Name, downloads: &[Progress]) {
        self.expire();
        let now = Instant::now();
        if self.count >= MAX_DOWNLOADS && !self.machines.contains_key(&machine) {
            self.cut_at = Some(now);
            return;
        }
        let new = || AgentDownloads { address: machine.advertised, zone: zone.to_owned(), reported: Vec::new() };
        for progress in downloads {
            let reported = &mut Arc::make_mut(self.machines.entry(machine).or_insert_with(|| new().into())).reported;
            let earlier = reported.iter().position(|(name, it, _)| it.blob == progress.blob && name == repository);
            reported.push((repository.clone(), *progress, now));
            if let Some(earlier) = earlier {
                reported.remove(earlier);
            } else if reported.len() > MAX_PER_MACHINE || self.count >= MAX_DOWNLOADS {
                self.cut_at = self.cut_at.max(Some(reported.remove(0).2));
            } else {
                self.count += 1;
            }
        }
    }

    fn expire(&mut self) {
        let now = Instant::now();
        if self.expired_at.is_some_and(|at| now - at < EXPIRY_INTERVAL) {
            return;
        }
        self.machines.retain(|_, agent| {
            let expired = agent.reported.partition_point(|(.., at)| now - *at >= LISTED_FOR);
            if expired > 0 {
                Arc::make_mut(agent).reported = agent.reported[expired..].to_vec();
                self.count -= expired;
            }
            !agent.reported.is_empty()
        });
        self.expired_at = Some(now);
    }

    /// Returns all machines, and whether recent downloads are missing for lack of room.
    pub(crate) fn list(&mut self) -> (Vec<(Machine, Arc<AgentDownloads>)>, bool) {
        self.expire();
        let machines = self.machines.iter().map(|(machine, agent)| (*machine, agent.clone())).collect();
        (machines, self.cut_at.is_some_and(|at| at.elapsed() < LISTED_FOR))
    }
}

#[cfg(test)]
mod tests {
    use flotilla_oci::Digest;
    use flotilla_transfer::Meter;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_report_replaces_the_last_one_ages_and_expires() {
        let advertised = SocketAddr::from(([10, 0, 0, 1], 5002));
        let (mut all, machine) = (Downloads::default(), Machine { seen: advertised.ip(), advertised });
        let of = |blob, held| Progress { held, ..Meter::start(9).read(Digest::Sha256([blob; 32])) };
        all.record(machine, "a", &"app".parse().unwrap(), &[of(1, 2), of(1, 5)]);
        tokio::time::advance(Duration::from_secs(40)).await;
        let (machines, is_cut) = all.list();
        let seen = Vec::from_iter(machines[0].1.at(Instant::now()).map(|(_, it)| (it.held, it.idle_ms)));
        assert_eq!((seen, is_cut), (vec![(5, 40_000)], false));

        all.record(machine, "a", &"other".parse().unwrap(), &Vec::from_iter((0..=255).map(|blob| of(blob, 0))));
        assert_eq!((all.list().1, all.count), (true, MAX_PER_MACHINE));
        tokio::time::advance(LISTED_FOR).await;
        assert_eq!((all.list().0.len(), all.list().1, all.count), (0, false, 0));
    }
}
