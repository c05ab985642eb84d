//! A real Prometheus that scrapes nodes and evaluates the alert rules.

use std::{collections::BTreeSet, fs, net::TcpStream, process::Command};

use cluster_tests::{
    Client,
    clients::{Daemon, Tool, free_port},
};
use serde_json::{Value, json};
use tempfile::TempDir;
use url::form_urlencoded::byte_serialize;

use super::ALERTS;
use crate::project::docs::root;

pub struct Prometheus {
    client: Client,
    _daemon: Daemon,
    _folder: TempDir,
}

impl Prometheus {
    /// Starts scraping `targets`, which are the `static_configs` of `job`.
    pub fn start(program: &Tool, job: &str, targets: &[Value]) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let config = json!({
            "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
            "rule_files": [root().join(ALERTS)],
            "scrape_configs": [{"job_name": job, "static_configs": targets}],
        });
        fs::write(folder.path().join("prometheus.yml"), config.to_string()).unwrap();
        let address = format!("127.0.0.1:{}", free_port());
        let client = Client::new(&format!("http://{address}"));
        let mut command = Command::new(&program.0);
        command.current_dir(folder.path()).args(["--config.file=prometheus.yml", "--storage.tsdb.path=data"]);
        command.arg(format!("--web.listen-address={address}"));
        let is_ready = || TcpStream::connect(&address).is_ok() && client.get("/-/ready").status == 200;
        let daemon = Daemon::start(&mut command, folder.path(), is_ready);
        Self { client, _daemon: daemon, _folder: folder }
    }

    fn get(&self, path: &str, name: &str, value: &str) -> Value {
        let encoded: String = byte_serialize(value.as_bytes()).collect();
        let mut answer = self.client.get(&format!("/api/v1/{path}?{name}={encoded}")).json();
        assert!(answer["status"] == "success" && answer["warnings"].is_null(), "{value}: {answer}");
        answer["data"].take()
    }

    /// Returns the labels and the current value of each series that `query` yields.
    pub fn query(&self, query: &str) -> Vec<(Value, f64)> {
        let sample = |it: &Value| (it["metric"].clone(), it["value"][1].as_str().unwrap().parse().unwrap());
        self.get("query", "query", query)["result"].as_array().unwrap().iter().map(sample).collect()
    }

    /// Returns the values that `label` has in the result of `query`.
    pub fn label_values(&self, query: &str, label: &str) -> BTreeSet<String> {
        self.query(query).iter().filter_map(|(labels, _)| labels[label].as_str().map(str::to_owned)).collect()
    }

    /// Returns the alert rules, each with the result of its last evaluation.
    pub fn rules(&self) -> Vec<Value> {
        let groups = self.get("rules", "type", "alert")["groups"].take();
        groups.as_array().unwrap().iter().flat_map(|group| group["rules"].as_array().unwrap().clone()).collect()
    }

    /// Asserts that every metric, label and label value in `query` exists, and so does each of `labels`. Prometheus
    /// itself accepts a misspelt name, and matches nothing.
    pub fn assert_names_exist<'a>(&self, query: &'a str, mut labels: Vec<&'a str>) {
        let mut known = BTreeSet::new();
        let is_name = |c: char| c.is_ascii_alphanumeric() || c == '_';
        let starts = query.match_indices("flotilla_").chain(query.match_indices("up{"));
        for selector in starts.map(|(at, _)| &query[at..]) {
            let (name, rest) = selector.split_at(selector.find(|c| !is_name(c)).unwrap_or(selector.len()));
            let series = self.query(name);
            assert!(!series.is_empty(), "{name} does not exist: {query}");
            known.extend(series.iter().flat_map(|(labels, _)| labels.as_object().unwrap().keys().cloned()));
            let matchers = rest.strip_prefix('{').map_or("", |rest| rest.split('}').next().unwrap());
            // Some gauges exist on only one of the instances.
            for matcher in matchers.split(", ").filter(|it| !it.is_empty() && !it.starts_with("instance=")) {
                let label = matcher.split(|c| !is_name(c)).next().unwrap();
                for value in matcher.split('"').nth(1).unwrap().split('|') {
                    let selector = format!("{name}{{{label}=~\"{value}\"}}");
                    assert!(!self.query(&selector).is_empty(), "{selector} matches nothing: {query}");
                }
            }
        }
        assert!(!known.is_empty(), "no metric is named: {query}");
        for clause in [" by (", " without (", " on (", " group_left ("] {
            labels.extend(query.split(clause).skip(1).flat_map(|rest| rest.split(')').next().unwrap().split(", ")));
        }
        for label in labels {
            assert!(known.contains(label), "no series has the label {label}: {query}");
        }
    }
}
