//! Collects the periodic jobs that have not succeeded in time, for operators who have no alerts.

use std::{sync::Arc, time::Duration};

use flotilla_peer::{Answer, Class, Fault, Kind, Peer, Protocol, Serve};
use flotilla_runtime::ByteStream;
use flotilla_service::Permit;
use futures_util::future::join_all;

use super::{NodeView, Reports};

/// The jobs whose failures have warnings of their own, under topics that an operator can ignore.
const REPORTED_ELSEWHERE: [&str; 3] = ["backup", "migration", "remote_comparison"];

/// Asks a node for the names of its overdue jobs. A node of an older release answers with a fault.
pub(super) struct GetOverdueJobs;

impl Protocol for GetOverdueJobs {
    const KIND: Kind = Kind(0x030E);
    const CLASS: Class = Class::Control;
    const DEADLINE: Duration = Duration::from_secs(1);
    const AFTER_SEEN: bool = false;
    type Request = ();
    type Response = Vec<String>;
}

impl Serve<GetOverdueJobs> for Reports {
    async fn serve(self: Arc<Self>, _: Peer, (): (), _: ByteStream) -> Result<Answer<Vec<String>>, Fault> {
        Ok(Answer::head(self.own_overdue_jobs()))
    }
}

impl Reports {
    /// Returns a warning for each node that answers and has overdue jobs.
    pub async fn overdue_job_warnings(&self, _: Permit<'_>) -> Vec<String> {
        let ask = async |node: NodeView| {
            let jobs = match node.record.id {
                id if id == self.node => self.own_overdue_jobs(),
                _ if node.suspect || node.record.state.is_gone() => return None,
                id => self.peers.call::<GetOverdueJobs>(id, &()).await.ok()?.head,
            };
            let (name, list) = (node.record.name, jobs.join(", "));
            (!jobs.is_empty()).then(|| format!("node '{name}' has jobs that have not succeeded in time: {list}"))
        };
        join_all(self.nodes.all().into_iter().map(ask)).await.into_iter().flatten().collect()
    }

    fn own_overdue_jobs(&self) -> Vec<String> {
        let jobs = self.host.tasks.timetable().statuses(self.host.clock.now()).into_iter();
        let overdue = jobs.filter(|job| !job.overdue.is_zero() && !REPORTED_ELSEWHERE.contains(&job.name.as_str()));
        overdue.map(|job| job.name).collect()
    }
}
