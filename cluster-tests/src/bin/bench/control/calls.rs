use std::{
    path::Path,
    time::{SystemTime, UNIX_EPOCH},
};

use cluster_tests::aws::Aws;
use serde_json::json;

use crate::{
    Effort,
    access::{MANIFEST, server_with_cached_manifest},
    load,
    table::{Bound, Table},
    weigh::{Workload, measure_workloads},
};

const CALL: &str = "signed DescribePullThroughCacheRules";
const HEAD: &str = "unsigned manifest HEAD";

/// Compares a signed read-only API call with a manifest HEAD, the most common request.
pub fn signed(flotilla: &Path, effort: Effort, table: &mut Table) {
    let (_hub, flotilla) = server_with_cached_manifest(flotilla);
    let root = Aws::root(&flotilla);
    let rules = root.ecr("DescribePullThroughCacheRules", &json!({}));
    let rules = rules["pullThroughCacheRules"].as_array().map_or(0, Vec::len);
    assert!(rules > 0, "a new server must have default rules");
    let head = load::request("HEAD", flotilla.client().address(), MANIFEST, None);
    let all = [(CALL, describe(&root)), (HEAD, head)];
    let all = all.map(|(name, request)| Workload { name, server: &flotilla, request });
    let (mut rate, cost) = measure_workloads("one node", &all, effort);
    rate.check_at_least(CALL, 5_000.0);
    rate.check_relative(CALL, HEAD, Bound::MinRatio(0.5));
    table.add(rate);
    table.add(cost);
    table.note(format!(
        "Signed calls: one of the two targets is enough. Each answer lists {rules} rules. One signature is sent again and \
         again, which a call that changes nothing may be; the server verifies it each time."
    ));
}

/// Returns a raw signed `DescribePullThroughCacheRules` request. The signature is valid for 15 minutes, which outlasts
/// all rounds.
fn describe(root: &Aws) -> String {
    const BODY: &str = "{}";
    let headers = [
        ("Content-Type", "application/x-amz-json-1.1"),
        ("X-Amz-Target", "AmazonEC2ContainerRegistry_V20150921.DescribePullThroughCacheRules"),
    ];
    let now = SystemTime::now().duration_since(UNIX_EPOCH).expect("the clock is past 1970").as_secs();
    let signed = root.sign("ecr", &headers, BODY.as_bytes(), now);
    let headers = signed.iter().map(|(name, value)| format!("{name}: {value}\r\n")).collect::<String>();
    format!("POST / HTTP/1.1\r\n{headers}Content-Length: {}\r\n\r\n{BODY}", BODY.len())
}
