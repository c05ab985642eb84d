//! Kills a process with SIGKILL while it writes, and checks that no acknowledged change is lost.

use std::{
    io::{BufRead, BufReader, Write},
    process::{Command, Stdio},
    time::Duration,
};

use flotilla_base::ByteLen;
use flotilla_runtime::Host;
use prometheus_client::registry::Registry;

use super::fixtures::{NODE, founding, has_rule};
use crate::{Consensus, ConsensusConfig, ConsensusParts};

const DIR: &str = "FLOTILLA_TEST_KILL_DIR";
/// The default number of kills. Set `FLOTILLA_TEST_KILLS` for more.
const KILLS: u64 = 12;

async fn start(dir: &str) -> std::sync::Arc<Consensus> {
    let config = ConsensusConfig { compact_after: ByteLen::kib(32), ..ConsensusConfig::default() };
    let parts = ConsensusParts::alone(NODE, Host::system(), dir.into(), config);
    Consensus::start(parts, &mut Registry::default()).await.unwrap()
}

/// The child process that [`nothing_acknowledged_is_lost_by_kill_9`] runs and kills; not a test by itself. Prints the
/// name of each rule once its change is acknowledged.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "run by another test, in a process of its own"]
async fn child() {
    let dir = std::env::var(DIR).unwrap();
    let consensus = start(&dir).await;
    if !consensus.view().load().is_founded() {
        consensus.found(founding(NODE)).await.unwrap();
    }
    let mut out = std::io::stdout();
    writeln!(out, "ready").unwrap();
    for n in 0..u64::MAX {
        // Each iteration creates one rule and deletes an old one, so that the number of rules stays below the limit.
        let name = format!("k{}-{n}", std::process::id());
        super::fixtures::create(&consensus, &name).await.unwrap();
        writeln!(out, "made {name}").unwrap();
        if n >= 8 {
            let old = format!("k{}-{}", std::process::id(), n - 8);
            writeln!(out, "drop {old}").unwrap();
            let op = flotilla_state::Op::DeleteCacheRule { prefix: old.parse().unwrap() };
            consensus.propose(&flotilla_registry::access::PrincipalArn::system(), None, op).await.unwrap();
            writeln!(out, "gone {old}").unwrap();
        }
    }
}

#[test]
fn nothing_acknowledged_is_lost_by_kill_9() {
    let kills = std::env::var("FLOTILLA_TEST_KILLS").ok().and_then(|kills| kills.parse().ok()).unwrap_or(KILLS);
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().to_str().unwrap();
    let mut existing: Vec<String> = Vec::new();
    let mut deleted: Vec<String> = Vec::new();
    for round in 0..kills {
        let mut child = Command::new(std::env::current_exe().unwrap())
            .args(["--exact", "tests::kill::child", "--ignored", "--nocapture"])
            .env(DIR, path)
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
        // Kill the child after a different number of acknowledgements in each round, at an arbitrary point of its next
        // write.
        let until = 1 + (round * 7) % 23;
        let mut made = 0;
        let mut take = |line: String, existing: &mut Vec<String>, deleted: &mut Vec<String>| {
            if let Some(name) = line.strip_prefix("made ") {
                existing.push(name.to_owned());
                made += 1;
            } else if let Some(name) = line.strip_prefix("drop ") {
                existing.retain(|other| other != name);
            } else if let Some(name) = line.strip_prefix("gone ") {
                deleted.push(name.to_owned());
            }
            made
        };
        for line in lines.by_ref() {
            if take(line.unwrap(), &mut existing, &mut deleted) >= until {
                break;
            }
        }
        child.kill().unwrap();
        // Read the remaining lines that the child printed before it died.
        for line in lines.map_while(Result::ok) {
            take(line, &mut existing, &mut deleted);
        }
        child.wait().unwrap();
        let runtime = tokio::runtime::Runtime::new().unwrap();
        runtime.block_on(async {
            let consensus = start(path).await;
            for name in &existing {
                assert!(has_rule(&consensus, name), "{name} is lost after kill {round}");
            }
            for name in &deleted {
                assert!(!has_rule(&consensus, name), "{name} is back after kill {round}");
            }
            // Delete the remaining rules, so that the next round does not hit the limit on rules.
            for name in existing.drain(..) {
                let op = flotilla_state::Op::DeleteCacheRule { prefix: name.parse().unwrap() };
                // On a busy disk a deletion may time out with an unknown outcome. Such a rule is not checked again.
                let by = flotilla_registry::access::PrincipalArn::system();
                if consensus.propose(&by, None, op).await.is_ok() {
                    deleted.push(name);
                }
            }
            consensus.stop().await;
        });
        runtime.shutdown_timeout(Duration::from_secs(5));
    }
}
