use crate::{fake_node::FakeNode, run::tests::execute_line};

const REPLY: &str = r#"{"version": "0.1.0", "nodeId": "00ff", "nodeName": "n1", "clusterId": "0c", "region": "us-east-1",
    "endpoint": "http://127.0.0.1:5000", "uptimeSeconds": 7300, "ready": true,
    "raft": {"leader": "00ff", "term": 2, "lastApplied": 41, "state": "Leader"},
    "storage": {"usedBytes": 1048576, "maxBytes": 21474836480, "freeBytes": 1073741824, "blobs": 3, "quarantined": 1},
    "counts": {"rules": 7, "templates": 0, "repositories": 1},
    "upstreams": [{"host": "quay.io", "circuitOpen": true}, {"host": "registry-1.docker.io", "lastRequest": "ANSWERED", "rateLimitRemaining": 98},
        {"host": "ghcr.io", "lastRequest": "NONE"}, {"host": "gcr.io", "lastRequest": "FAILED"}],
    "fillsInFlight": 0}"#;

const CLUSTER: &str = r#"{"version": "0.1.0", "nodeId": "01", "nodeName": "n1", "clusterId": "0c", "region": "eu",
    "endpoint": "http://127.0.0.1:5000", "uptimeSeconds": 60, "ready": true,
    "raft": {"leader": "02", "term": 2, "lastApplied": 41, "state": "Follower"},
    "storage": {"usedBytes": 0, "maxBytes": 1073741824, "freeBytes": 1073741824, "blobs": 0, "quarantined": 0},
    "counts": {"rules": 0, "templates": 0, "repositories": 0}, "upstreams": [], "fillsInFlight": 1,
    "cluster": {"voters": ["01", "02"], "learners": [], "isolated": false, "level": 3, "ringEpoch": 4,
        "unsettledEpochs": [3], "fillsInFlight": 3, "underReplicatedBlobs": 5,
        "rebalance": {"blobsLeft": 2, "bytesLeft": 1048576, "bytesMoved": 0, "secondsLeft": 30}},
    "nodes": [
        {"nodeId": "01", "nodeName": "n1", "region": "eu", "zone": "a", "state": "ACTIVE", "role": "VOTER",
         "ringShare": 0.5, "weight": 1, "report": {"storage": {"usedBytes": 1048576, "maxBytes": 1073741824},
         "fillsInFlight": 1}, "appliedLag": 0},
        {"nodeId": "02", "nodeName": "n2", "region": "eu", "zone": "b", "state": "ACTIVE", "role": "LEADER",
         "ringShare": 0.5, "weight": 1, "suspect": true, "reportFailure": "it is unreachable"}],
    "warnings": ["node 'n2' is unreachable"],
    "lastDay": {"hits": 2, "misses": 1, "servedBytes": 3072, "upstreamBytes": 1024},
    "largestRepositories": [{"name": "hub/library/app", "bytes": 2048}, {"name": "team/app", "bytes": 1024}],
    "largestRules": [{"name": "hub", "bytes": 2048}]}"#;

#[tokio::test]
async fn status_shows_node_details_and_upstreams() {
    let node = FakeNode::start(&[(200, REPLY)]).await;
    let report = execute_line(&node, &["status"]).await.unwrap();
    assert_eq!(
        report.text,
        "node         n1 (00ff)\n\
         version      0.1.0\n\
         endpoint     http://127.0.0.1:5000\n\
         region       us-east-1\n\
         cluster      0c\n\
         ready        yes\n\
         up           2h\n\
         raft         Leader, term 2, applied 41, leader 00ff\n\
         storage      1 MiB of 20 GiB in 3 blobs, 1 GiB free on disk\n\
         quarantined  1 corrupt blob\n\
         holds        7 rules, 0 templates, 1 repository\n\
         downloads    0 running\n\
         \n\
         UPSTREAM              STATE                  PULLS LEFT\n\
         quay.io               paused after failures  -\n\
         registry-1.docker.io  ok                     98\n\
         ghcr.io               not contacted yet      -\n\
         gcr.io                last request failed    -\n"
    );
}

#[tokio::test]
async fn status_says_whether_aes256_is_on_and_how_far_nodes_have_converted() {
    let converting = r#"{"encryption": {"aes256": true, "keys": 2, "conversions": [
        {"nodeName": "n1", "bytesDone": 1024, "bytesTotal": 4096}, {"nodeName": "n2", "blobsWaiting": 3}]}}"#;
    let node = FakeNode::start(&[(200, converting), (200, r#"{"encryption": {"keys": 1}}"#)]).await;
    let text = execute_line(&node, &["status"]).await.unwrap().text;
    let lines = "encryption  AES256 is on, but not all blobs are converted yet; 2 KMS keys\n\
                 converting  n1: 1 KiB of 4 KiB; n2: 3 blobs waiting\n";
    assert!(text.contains(lines), "{text}");
    let text = execute_line(&node, &["status"]).await.unwrap().text;
    let line = "encryption  AES256 is off: repositories without a KMS key are not encrypted; 1 KMS key\nholds";
    assert!(text.contains(line), "{text}");
}

#[tokio::test]
async fn a_clusters_status_has_a_row_for_each_node_and_its_warnings() {
    let node = FakeNode::start(&[(200, CLUSTER)]).await;
    let report = execute_line(&node, &["status"]).await.unwrap();
    assert_eq!(
        report.text,
        "node       n1 (01)\n\
         version    0.1.0\n\
         endpoint   http://127.0.0.1:5000\n\
         region     eu\n\
         cluster    0c\n\
         ready      yes\n\
         up         1m\n\
         raft       Follower, term 2, applied 41, leader n2\n\
         level      3\n\
         placement  blobs are moving after a change of nodes\n\
         rebalance  1 MiB in 2 blobs to move, 30s left\n\
         storage    0 B of 1 GiB in 0 blobs, 1 GiB free on disk\n\
         holds      0 rules, 0 templates, 0 repositories\n\
         largest    hub/library/app 2 KiB, team/app 1 KiB\n\
         by rule    hub 2 KiB\n\
         downloads  1 running here, 3 in the cluster\n\
         hit ratio  66.6 % of 3 requests in 24 hours\n\
         saved      2 KiB in 24 hours: 3 KiB served, 1 KiB downloaded\n\
         \n\
         NODE  ROLE    PLACE  STATE              SHARE  DISK            LAG  DOWNLOADS  RTT\n\
         n1    voter   eu/a   active             50 %   1 MiB of 1 GiB  0    1          -\n\
         n2    leader  eu/b   active, not heard  50 %   -               -    -          -\n\
         \n\
         warning: node 'n2' is unreachable\n"
    );
}

/// An output that records the given number of writes and then fails with a broken pipe.
struct ClosingPipe(Vec<String>, usize);

impl std::io::Write for ClosingPipe {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        if self.0.len() == self.1 {
            return Err(std::io::ErrorKind::BrokenPipe.into());
        }
        self.0.push(String::from_utf8_lossy(bytes).into_owned());
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

#[tokio::test]
async fn watch_continues_after_failures_until_the_output_closes() {
    let node = FakeNode::start(&[(200, REPLY), (FakeNode::DISCONNECT, ""), (200, REPLY), (200, REPLY)]).await;
    let mut session = crate::run::tests::session(&node);
    let mut reader = ClosingPipe(Vec::new(), 3);
    super::watch(&mut session, 0.2, &mut reader, std::io::sink(), false).await.unwrap();
    assert!(reader.0[0].starts_with("node ") && reader.0[2].starts_with("node "), "{:?}", reader.0);
    assert!(!reader.0[1].starts_with("node "), "{:?}", reader.0[1]);
}

#[tokio::test]
async fn watch_with_json_prints_only_json_to_standard_output() {
    let node = FakeNode::start(&[(200, REPLY), (FakeNode::DISCONNECT, ""), (200, REPLY), (200, REPLY)]).await;
    let mut session = crate::run::tests::session(&node);
    session.json = true;
    let (mut reader, mut notes) = (ClosingPipe(Vec::new(), 2), Vec::new());
    super::watch(&mut session, 0.2, &mut reader, &mut notes, false).await.unwrap();
    for status_report in &reader.0 {
        serde_json::from_str::<serde_json::Value>(status_report).unwrap();
    }
    assert!(notes.starts_with(b"note: "), "{}", String::from_utf8_lossy(&notes));
}

#[tokio::test]
async fn json_output_is_the_api_response() {
    let node = FakeNode::start(&[(200, CLUSTER)]).await;
    let report = execute_line(&node, &["status", "--json"]).await.unwrap();
    let printed: flotilla_aws::flotilla::GetStatusOutput = serde_json::from_str(&report.text).unwrap();
    assert_eq!(printed, serde_json::from_str(CLUSTER).unwrap());
}

#[tokio::test]
async fn a_check_fails_on_each_warning_that_is_not_ignored() {
    let risks = r#"{"attention": [{"topic": "ZONES", "message": "a"}, {"topic": "FINDINGS", "message": "b"}]}"#;
    for (reply, line, code) in [
        (risks, "status", 0),
        (risks, "status --check --json", 1),
        (risks, "status --check --ignore zones", 1),
        (risks, "status --check --ignore zones,findings", 0),
        (r#"{"attention": [{"topic": "OF_A_LATER_RELEASE"}]}"#, "status --check", 1),
        (r#"{"attention": []}"#, "status --check", 0),
        (CLUSTER, "status --check", 1),
    ] {
        let node = FakeNode::start(&[(200, reply)]).await;
        let report = execute_line(&node, &Vec::from_iter(line.split(' '))).await.unwrap();
        assert_eq!(report.outcome.map_or_else(|error| error.code(), |()| 0), code, "{line}: {reply}");
    }
}
