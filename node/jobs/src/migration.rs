//! Runs the migrations while this node is the leader. The work itself is implemented in `service`.

use std::{sync::Arc, time::Duration};

use flotilla_runtime::Host;
use flotilla_service::Migrations;

use crate::{RaftGroup, leader_ticker::LeaderTicker};

/// The time between two checks whether this node leads.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Starts the background task that runs migrations. A new leader continues the unfinished runs.
pub fn spawn_migration_job(host: &Host, group: Arc<dyn RaftGroup>, migrations: Arc<Migrations>) {
    let ticker = LeaderTicker::new(host, group.clone(), CHECK_INTERVAL);
    host.tasks.spawn("migration", async move {
        while ticker.next().await {
            let deposed = async {
                while group.is_leader() && !group.is_clock_wrong() {
                    tokio::time::sleep(CHECK_INTERVAL).await;
                }
            };
            tokio::select! {
                () = ticker.stopped() => return,
                () = deposed => {}
                () = migrations.clone().lead() => {}
            }
        }
    });
}
