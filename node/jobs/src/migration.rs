//! Runs the migrations while this node is the leader. The work itself is implemented in `service`.

use std::{sync::Arc, time::Duration};

use flotilla_runtime::{Host, Period, Periodic};
use flotilla_service::Migrations;

use crate::{RaftGroup, leader::spawn_leader_job};

const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Starts the background task that runs migrations. A new leader continues the unfinished runs.
pub fn spawn_migration_job(host: &Host, group: Arc<dyn RaftGroup>, migrations: Arc<Migrations>) {
    spawn_leader_job(host, group, "migration", (host.clone(), migrations), |(host, migrations)| async move {
        tokio::select! {
            () = migrations.clone().lead() => {}
            () = record_successes(&host, &migrations) => {}
        }
    });
}

/// Each migration has its own interval, so the job succeeds whenever none of them is failing.
async fn record_successes(host: &Host, migrations: &Migrations) {
    let mut job = Periodic::begin(host, "migration", Period::of(CHECK_INTERVAL));
    loop {
        if migrations.are_all_well() {
            job.succeeded();
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}
