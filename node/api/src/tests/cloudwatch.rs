//! Tests `RepositoryPullCount`.

use std::sync::{Arc, atomic::AtomicU64};

use flotilla_aws::{
    Service::{CloudWatch, Ecr},
    cbor, sigv4,
};
use flotilla_registry::access::PrincipalArn;
use flotilla_runtime::{Clock, Host};
use flotilla_server::test_client::{Reply, send};
use flotilla_service::AccessConfig;
use flotilla_state::{HOUR_MS, Op};
use http::Request;
use serde_json::{Value, json};

use super::{
    push::manifest,
    world::{KEY_ID, SECRET, World, long_term_credentials},
};

/// Returns a node whose repository `own/app` had 5 pulls three hours ago, 7 two hours ago and 3 in this hour, and the
/// start of this hour in seconds.
async fn pulled() -> (World, u64) {
    let now = Host::system().clock.now().0;
    let host = Host { clock: Clock::Simulated(Arc::new(AtomicU64::new(now))), ..Host::system() };
    let (world, hour) = (World::open(host, AccessConfig::default(), |listeners| listeners).await, now / HOUR_MS);
    for name in ["own/app", "own/idle"] {
        world.json(Ecr, "CreateRepository", json!({ "repositoryName": name })).await;
    }
    world.push_blob("own/app", b"layer").await;
    world.push_manifest("own/app", "v1", &manifest(&[b"layer"], json!({}))).await;
    for (method, tag) in [("GET", "v1"), ("GET", "v1"), ("HEAD", "v1"), ("GET", "unknown")] {
        world.push(method, &format!("/v2/own/app/manifests/{tag}"), &[], b"").await;
    }
    world.json(Ecr, "BatchGetImage", json!({ "repositoryName": "own/app", "imageIds": [{ "imageTag": "v1" }] })).await;
    world.services.pull.finish_pending_writes().await;
    let earlier = [(hour - 3, 5), (hour - 2, 7)].map(|(hour, pulls)| ("own/app".parse().unwrap(), hour, pulls));
    world.consensus.propose(&PrincipalArn::system(), None, Op::CountPulls(earlier.into())).await.unwrap();
    (world, hour * 3600)
}

fn metric(name: &str) -> Value {
    let dimensions = json!([{ "Name": "RepositoryName", "Value": "own/app" }]);
    json!({ "Namespace": "AWS/ECR", "MetricName": name, "Dimensions": dimensions })
}

#[tokio::test]
async fn pulls_are_listed_and_summed_by_period() {
    let (world, now) = pulled().await;
    assert_eq!(
        world.json(CloudWatch, "ListMetrics", json!({})).await["Metrics"],
        json!([metric("RepositoryPullCount")])
    );
    assert_eq!(world.json(CloudWatch, "ListMetrics", json!({ "Namespace": "AWS/EC2" })).await["Metrics"], json!([]));
    let values = async |name: &str, period: u64, hours_ago: u64| {
        let query = json!({ "Id": "a", "MetricStat": { "Metric": metric(name), "Period": period, "Stat": "Sum" } });
        let input = json!({ "MetricDataQueries": [query], "StartTime": now - hours_ago * 3600, "EndTime": now + 1 });
        world.json(CloudWatch, "GetMetricData", input).await["MetricDataResults"][0]["Values"].take()
    };
    assert_eq!(values("RepositoryPullCount", 3600, 3).await, json!([3.0, 7.0, 5.0]));
    assert_eq!(values("RepositoryPullCount", 60, 2).await, json!([3.0, 7.0]));
    assert_eq!(values("RepositoryPullCount", 7200, 3).await, json!([3.0, 12.0]));
    assert_eq!(values("Other", 3600, 3).await, json!([]));
    let math = json!({ "MetricDataQueries": [{ "Id": "a", "Expression": "1" }], "StartTime": 0, "EndTime": now });
    assert_eq!(world.refusal(CloudWatch, "GetMetricData", math).await, "InvalidParameterValueException");
}

#[tokio::test]
async fn older_clients_get_the_same_sums_in_the_query_protocol() {
    let (world, _) = pulled().await;
    let body = "Action=GetMetricStatistics&Version=2010-08-01&Namespace=AWS%2FECR&MetricName=RepositoryPullCount\
        &Dimensions.member.1.Name=RepositoryName&Dimensions.member.1.Value=own%2Fapp&Statistics.member.1=Sum\
        &StartTime=2020-01-01T00%3A00%3A00Z&EndTime=2120-01-01T00%3A00%3A00Z&Period=4000000020";
    let headers = [("content-type", "application/x-www-form-urlencoded")];
    let text = world.post(body.as_bytes(), SECRET, "monitoring", &headers).await.text().to_string();
    assert!(text.contains("<Sum>15") && text.contains("<Timestamp>2020-01-01T00:00:00"), "{text}");
}

#[tokio::test]
async fn data_points_are_paged_across_queries() {
    let (world, now) = pulled().await;
    let stat = json!({ "Metric": metric("RepositoryPullCount"), "Period": 3600, "Stat": "Sum" });
    let queries = ["a", "b"].map(|id| json!({ "Id": id, "MetricStat": stat }));
    for (order, [first, second, third]) in [("Ascending", [5.0, 7.0, 3.0]), ("Descending", [3.0, 7.0, 5.0])] {
        let mut input = json!({
            "MetricDataQueries": queries, "StartTime": 0, "EndTime": now + 1, "MaxDatapoints": 4,
            "ScanBy": format!("Timestamp{order}"),
        });
        for expected in [
            json!([["a", [first, second, third], "Complete"], ["b", [first], "PartialData"]]),
            json!([["b", [second, third], "Complete"]]),
        ] {
            let mut page = world.json(CloudWatch, "GetMetricData", input.clone()).await;
            let results = page["MetricDataResults"].as_array().unwrap().iter();
            let results: Value = results.map(|it| json!([it["Id"], it["Values"], it["StatusCode"]])).collect();
            assert_eq!(results, expected);
            input["NextToken"] = page["NextToken"].take();
        }
        assert_eq!(input["NextToken"], Value::Null);
    }
}

async fn post_cbor(world: &World, operation: &str, body: &[u8], secret: &str) -> Reply {
    let path = format!("/service/GraniteServiceVersion20100801/operation/{operation}");
    let request = Request::post(&path).header("host", world.to.to_string());
    let request = request.header("smithy-protocol", "rpc-v2-cbor").header("content-type", "application/cbor");
    let (mut head, ()) = request.body(()).unwrap().into_parts();
    let keys = long_term_credentials((KEY_ID, secret));
    sigv4::sign(&mut head, body, &keys, "us-west-2", "monitoring", world.host.clock.now()).unwrap();
    let lines = Vec::from_iter(head.headers.iter().map(|(name, value)| format!("{name}: {}", value.to_str().unwrap())));
    let reply = send(world.to, "POST", &path, &Vec::from_iter(lines.iter().map(String::as_str)), body).await;
    assert_eq!((reply.header("smithy-protocol"), reply.header("content-type")), ("rpc-v2-cbor", "application/cbor"));
    reply
}

#[tokio::test]
async fn newer_clients_get_sums_and_errors_in_cbor() {
    let (world, now) = pulled().await;
    let query =
        json!({ "Id": "a", "MetricStat": { "Metric": metric("RepositoryPullCount"), "Period": 60, "Stat": "Sum" } });
    let input = cbor::encode(&json!({ "MetricDataQueries": [query], "StartTime": now, "EndTime": now + 1 }));
    let output = cbor::decode(&post_cbor(&world, "GetMetricData", &input, SECRET).await.body).unwrap();
    let result = &output["MetricDataResults"][0];
    assert_eq!((&result["Values"], &result["Timestamps"]), (&json!([3.0]), &json!([now])));
    for (operation, body, secret, code, query_code) in [
        ("GetMetricData", &b"\xa0"[..], SECRET, "InvalidParameterValueException", "InvalidParameterValue"),
        ("GetMetricData", b"\xbf", SECRET, "SerializationException", "Serialization"),
        ("GetMetricData", &input, "wrong", "InvalidSignatureException", "SignatureDoesNotMatch"),
        // SDKs compress the body of this operation.
        ("PutMetricData", b"\x1f\x8b", SECRET, "UnknownOperationException", "InvalidAction"),
    ] {
        let reply = post_cbor(&world, operation, body, secret).await;
        assert_eq!(reply.status, 400, "{code}");
        assert_eq!(reply.header("x-amzn-query-error"), format!("{query_code};Sender"));
        assert_eq!(cbor::decode(&reply.body).unwrap()["__type"], format!("com.amazonaws.cloudwatch#{code}"));
    }
}
