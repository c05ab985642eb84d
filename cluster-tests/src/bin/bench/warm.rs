use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use cluster_tests::{
    Image,
    clients::{Nginx, Tool, find},
};
use tempfile::TempDir;

use crate::{
    Effort, load,
    machine::{cpu_seconds, sync_disks},
    servers::{
        FLOTILLA, NGINX, REGISTRY, RELEASE, Servers, Target, programs, start_nginx, start_with_tls, start_with_upstream,
    },
    table::{Bound, Row, Table, median},
};

/// The number of connections that request manifests.
const CONNECTIONS: usize = 64;

/// Measures `clients` parallel downloads of a cached blob.
pub fn blobs(servers: &Servers, effort: Effort, clients: usize, table: &mut Table) {
    let gib = (effort.blob_bytes * clients as u64) as f64 / f64::from(1 << 30);
    let (mut speeds, mut costs) = (BTreeMap::<_, Vec<f64>>::new(), BTreeMap::<_, Vec<f64>>::new());
    for _ in 0..effort.rounds {
        for target in servers.targets() {
            let before = cpu_seconds(target.pid);
            let took = load::downloads(target.address, &target.blob_path, clients);
            costs.entry(target.name).or_default().push((cpu_seconds(target.pid) - before) / gib);
            speeds.entry(target.name).or_default().push(gib * 1.073_741_824 / took.as_secs_f64());
        }
    }
    let mut row = Row::new(format!("warm blob, {clients} client{}", if clients == 1 { "" } else { "s" }), "GB/s");
    for (name, speeds) in &speeds {
        row.figure(name, median(speeds), 2, format!("{:.2} CPU s/GiB", median(&costs[name])));
    }
    row.check_relative(FLOTILLA, REGISTRY, Bound::MinRatio(1.3));
    row.check_relative(FLOTILLA, NGINX, Bound::MinRatio(0.9));
    row.check_relative(FLOTILLA, RELEASE, Bound::MinRatio(0.9));
    table.add(row);
}

/// Measures the request rate for a cached manifest by tag.
pub fn manifests(servers: &Servers, effort: Effort, method: &'static str, table: &mut Table) {
    let (mut rates, mut tails) = (BTreeMap::<_, Vec<f64>>::new(), BTreeMap::<_, Vec<f64>>::new());
    for _ in 0..effort.rounds {
        for target in servers.targets() {
            let duration = Duration::from_secs(effort.manifest_seconds);
            let rate = load::requests(target.address, method, &target.manifest_path, CONNECTIONS, duration);
            rates.entry(target.name).or_default().push(rate.per_second);
            tails.entry(target.name).or_default().push(rate.p99.as_secs_f64() * 1000.0);
        }
    }
    let mut row = Row::new(format!("manifest {method} by tag, {CONNECTIONS} connections"), "requests/s");
    for (name, rates) in &rates {
        row.figure(name, median(rates), 0, format!("p99 {:.1} ms", median(&tails[name])));
    }
    row.check_relative(FLOTILLA, REGISTRY, Bound::MinRatio(10.0));
    row.check_relative(FLOTILLA, NGINX, Bound::MinRatio(0.3));
    row.check_relative(FLOTILLA, RELEASE, Bound::MinRatio(0.97));
    table.add(row);
}

/// Compares Flotilla with nginx on a cached blob, with curl as the client. curl reads in smaller portions than this
/// program does.
pub fn curl(program: &Path, effort: Effort, table: &mut Table) {
    let (Some(tool), Some(curl)) = (Nginx::find(), find("curl")) else {
        return table.note("curl: not measured, nginx or curl is not installed".to_owned());
    };
    let image = Image::oci(1, &[effort.blob_bytes]);
    let (nginx, _root) = start_nginx(&tool, &image);
    let flotilla = start_with_upstream(program, &nginx.url());
    let targets = [
        Target::new(FLOTILLA, flotilla.endpoint(), flotilla.pid(), &image),
        Target::new(NGINX, &nginx.url(), nginx.pid(), &image),
    ];
    let mut row = curl_blobs(&curl, "http", &targets, &image, effort);
    row.check_relative(FLOTILLA, NGINX, Bound::MinRatio(0.9));
    table.add(row);
}

/// Compares Flotilla with nginx over TLS: a cached blob with curl as the client, and a cached manifest with wrk.
pub fn tls(program: &Path, effort: Effort, table: &mut Table) {
    let (Some(tool), Some(curl), Some(wrk)) = (Nginx::find(), find("curl"), find("wrk")) else {
        return table.note("TLS: not measured, nginx, curl or wrk is not installed".to_owned());
    };
    let folder = TempDir::new().expect("a temporary folder");
    let (certificate, key) = (folder.path().join("tls.crt"), folder.path().join("tls.key"));
    let made = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).expect("a certificate");
    fs::write(&certificate, made.cert.pem()).expect("a certificate file");
    fs::write(&key, made.signing_key.serialize_pem()).expect("a key file");
    let image = Image::oci(1, &[effort.blob_bytes]);
    let (upstream, root) = start_nginx(&tool, &image);
    let nginx = Nginx::start_tls(&tool, root.path(), &certificate, &key);
    let start = |(name, program): (&'static str, PathBuf)| {
        let data = TempDir::new().expect("a temporary folder");
        (name, start_with_tls(&program, &upstream.url(), data.path(), &certificate, &key), data)
    };
    let nodes: Vec<_> = programs(program).map(start).collect();
    let mut targets: Vec<_> =
        nodes.iter().map(|(name, node, _)| Target::new(name, node.endpoint(), node.pid(), &image)).collect();
    targets.push(Target::new(NGINX, &nginx.url(), nginx.pid(), &image));
    let mut row = curl_blobs(&curl, "https", &targets, &image, effort);
    row.check_relative(FLOTILLA, NGINX, Bound::MinRatio(1.3));
    table.add(row);

    let mut rates = BTreeMap::<_, Vec<f64>>::new();
    for _ in 0..effort.rounds {
        for target in &targets {
            let url = format!("https://{}{}", target.address, target.manifest_path);
            rates.entry(target.name).or_default().push(load::wrk(&wrk, &url, CONNECTIONS, effort.manifest_seconds));
        }
    }
    let mut row = Row::new(format!("manifest GET by tag over https, {CONNECTIONS} connections"), "requests/s");
    for (name, rates) in &rates {
        row.figure(name, median(rates), 0, String::new());
    }
    row.check_relative(FLOTILLA, NGINX, Bound::MinRatio(0.9));
    row.compare(FLOTILLA, RELEASE);
    table.add(row);
}

/// Measures one download with curl from each target in turn. A first download fills the caches and checks the bytes.
fn curl_blobs(curl: &Tool, scheme: &str, targets: &[Target], image: &Image, effort: Effort) -> Row {
    let url = |target: &Target| format!("{scheme}://{}{}", target.address, target.blob_path);
    for target in targets {
        assert_eq!(
            load::curl_sum(curl, &url(target)),
            image.layers()[0].sum(),
            "{} must serve the right bytes",
            target.name
        );
    }
    sync_disks();
    let bytes = image.layers()[0].len() as f64;
    let (mut speeds, mut costs) = (BTreeMap::<_, Vec<f64>>::new(), BTreeMap::<_, Vec<f64>>::new());
    for _ in 0..effort.rounds {
        for target in targets {
            let before = cpu_seconds(target.pid);
            speeds.entry(target.name).or_default().push(bytes / 1e9 / load::curl_seconds(curl, &url(target)));
            costs.entry(target.name).or_default().push((cpu_seconds(target.pid) - before) / bytes * f64::from(1 << 30));
        }
    }
    let mut row = Row::new(format!("warm blob over {scheme}, curl"), "GB/s");
    for (name, speeds) in &speeds {
        row.figure(name, median(speeds), 2, format!("{:.2} CPU s/GiB", median(&costs[name])));
    }
    row
}
