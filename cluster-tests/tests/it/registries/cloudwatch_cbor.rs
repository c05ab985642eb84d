//! Reads pull counts with an SDK's own implementation of the CBOR protocol.

use cluster_tests::{
    Image,
    clients::{Python, required, run},
};

use crate::support::common::{APP, client, pull, with_image};

const SCRIPT: &str = r"
import boto3, botocore.model, datetime
# botocore can speak CBOR, but prefers JSON.
botocore.model.PRIORITY_ORDERED_SUPPORTED_PROTOCOLS = ('smithy-rpc-v2-cbor',)
cloudwatch = boto3.client('cloudwatch')
listed = cloudwatch.list_metrics()
assert listed['ResponseMetadata']['HTTPHeaders']['content-type'] == 'application/cbor', listed
[metric] = listed['Metrics']
end = datetime.datetime.now(datetime.timezone.utc)
times = {'StartTime': end - datetime.timedelta(hours=2), 'EndTime': end}
[point] = cloudwatch.get_metric_statistics(**metric, **times, Period=3600, Statistics=['Sum'])['Datapoints']
assert point['Sum'] == 1 and times['StartTime'] < point['Timestamp'] <= end, point
query = {'Id': 'a', 'MetricStat': {'Metric': metric, 'Period': 3600, 'Stat': 'Sum'}}
[result] = cloudwatch.get_metric_data(MetricDataQueries=[query], **times)['MetricDataResults']
assert (result['Values'], result['Timestamps']) == ([1], [point['Timestamp']]), result
try:
    cloudwatch.get_metric_statistics(**metric, **times, Period=61, Statistics=['Sum'])
    raise SystemExit('a wrong period was accepted')
except cloudwatch.exceptions.InvalidParameterValueException as error:
    assert error.response['Error']['Code'] == 'InvalidParameterValue' and 'Period' in str(error), error
";

#[test]
fn boto3_reads_counts_and_errors_in_cbor() {
    let Some(python) = required(Python::find(), "the aws command line and boto3") else { return };
    let image = Image::oci(4590, &[100]);
    let (_hub, mut flotilla) = with_image(&image);
    pull(&client(&flotilla), APP, "latest", &image);
    // A node that stops reports its pulls at once.
    assert!(flotilla.terminate().success());
    flotilla.start_again();
    run(&mut python.script(&flotilla, SCRIPT));
}
