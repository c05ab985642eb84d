//! Lists the pods and workloads of a Kubernetes cluster, and collects their images.

use std::collections::BTreeMap;

use flotilla_aws::flotilla::{
    MAX_IMAGE_CHARS, MAX_NAMED_WORKLOADS, MAX_REPORTED_IMAGES, MAX_WORKLOAD_CHARS, ReportedImage, Workload,
};
use http::Method;
use serde_json::Value;

use crate::{chart::api::Api, error::CliError};

/// The listings: each kind, its path, and where its objects have the pod's specification. Jobs come before pods, so
/// that a pod can be traced to its CronJob.
const KINDS: [(&str, &str, &str); 6] = [
    ("Deployment", "/apis/apps/v1/deployments", "/spec/template/spec"),
    ("StatefulSet", "/apis/apps/v1/statefulsets", "/spec/template/spec"),
    ("DaemonSet", "/apis/apps/v1/daemonsets", "/spec/template/spec"),
    ("CronJob", "/apis/batch/v1/cronjobs", "/spec/jobTemplate/spec/template/spec"),
    ("Job", "/apis/batch/v1/jobs", "/spec/template/spec"),
    ("Pod", "/api/v1/pods", "/spec"),
];
/// The lists of containers in a pod's specification, each with its list in the status.
const CONTAINERS: [(&str, &str); 3] = [
    ("containers", "containerStatuses"),
    ("initContainers", "initContainerStatuses"),
    ("ephemeralContainers", "ephemeralContainerStatuses"),
];
const PAGE_SIZE: usize = 250;
/// Maximum number of pages of one kind. Kubernetes supports 150,000 pods, which fill 600.
const MAX_PAGES: usize = 2_000;
/// Maximum number of workloads that one report names, over all its images. It keeps the request within its limit.
const MAX_WORKLOADS_PER_REPORT: usize = 50_000;

/// A workload's namespace, kind and name.
type WorkloadId = [String; 3];

#[derive(Default)]
pub(super) struct Inventory {
    /// For each image's name and id, the workloads that use it, and whether a pod of each has it.
    images: BTreeMap<(String, Option<String>), BTreeMap<WorkloadId, bool>>,
    /// The CronJob of each unfinished Job that has one.
    cron_jobs: BTreeMap<WorkloadId, WorkloadId>,
    has_too_many_images: bool,
    gaps: Vec<String>,
}

impl Inventory {
    /// Lists every kind in all namespaces, and goes on with the next kind after a failure.
    pub(super) async fn of(api: &Api) -> Self {
        let mut inventory = Self::default();
        for (kind, path, spec) in KINDS {
            if let Err(error) = inventory.list(api, kind, path, spec).await {
                inventory.gaps.push(error.to_string());
            }
        }
        inventory
    }

    /// Returns the images, and the reasons why some may be missing.
    pub(super) fn finish(mut self) -> (Vec<ReportedImage>, Vec<String>) {
        if self.has_too_many_images {
            self.gaps.push(format!("the cluster uses more than {MAX_REPORTED_IMAGES} images"));
        }
        let fits = |limit: &usize| {
            self.images.values().map(|all| all.len().min(*limit)).sum::<usize>() <= MAX_WORKLOADS_PER_REPORT
        };
        let limit = (1..=MAX_NAMED_WORKLOADS).rev().find(fits).unwrap_or(1);
        let images = self.images.into_iter().map(|((image, image_id), all)| {
            let more_workloads = all.len().saturating_sub(limit) as u32;
            let named = all.into_iter().take(limit);
            let workloads = named.map(|([namespace, kind, name], running)| Workload { namespace, kind, name, running });
            ReportedImage { image, image_id, workloads: workloads.collect(), more_workloads }
        });
        (images.collect(), self.gaps)
    }

    async fn list(&mut self, api: &Api, kind: &str, path: &str, spec: &str) -> Result<(), CliError> {
        let mut position = String::new();
        for _ in 0..MAX_PAGES {
            let page = api.send(Method::GET, &format!("{path}?limit={PAGE_SIZE}{position}"), None).await?;
            let not_a_list = || CliError::Outcome(format!("Kubernetes' answer for {path} is not a list"));
            for object in page["items"].as_array().ok_or_else(not_a_list)?.iter().filter(|it| !has_finished(it)) {
                self.add(kind, object, object.pointer(spec).unwrap_or(&Value::Null));
            }
            let Some(token) = page["metadata"]["continue"].as_str().filter(|token| !token.is_empty()) else {
                return Ok(());
            };
            let escaped: String = token.bytes().map(|byte| format!("%{byte:02X}")).collect();
            position = format!("&continue={escaped}");
        }
        Err(CliError::Outcome(format!("the listing of {path} has more than {MAX_PAGES} pages")))
    }

    fn add(&mut self, kind: &str, object: &Value, spec: &Value) {
        let workload = self.workload_of(kind, object);
        let mut images: Vec<_> = items(&spec["volumes"]).map(|volume| (&volume["image"]["reference"], None)).collect();
        for (containers, statuses) in CONTAINERS {
            for container in items(&spec[containers]) {
                let status = items(&object["status"][statuses]).find(|status| status["name"] == container["name"]);
                images.push((&container["image"], status.and_then(|status| image_text(&status["imageID"]))));
            }
        }
        for key in images.into_iter().filter_map(|(image, id)| Some((image_text(image)?, id))) {
            if self.images.len() < MAX_REPORTED_IMAGES || self.images.contains_key(&key) {
                *self.images.entry(key).or_default().entry(workload.clone()).or_default() |= kind == "Pod";
            } else {
                self.has_too_many_images = true;
            }
        }
    }

    /// Returns the workload by which people know an object. Its name outlasts the pods and Jobs that it creates, so
    /// that the report stays the same while those come and go.
    fn workload_of(&mut self, kind: &str, object: &Value) -> WorkloadId {
        let metadata = &object["metadata"];
        let id = |kind: &str, name: &str| [text(&metadata["namespace"]), kind, name].map(printable);
        let own = id(kind, text(&metadata["name"]));
        let Some(owner) = items(&metadata["ownerReferences"]).find(|owner| owner["controller"] == true) else {
            return own;
        };
        match (kind, text(&owner["kind"]), text(&owner["name"])) {
            ("Job", "CronJob", name) => self.cron_jobs.entry(own).or_insert(id("CronJob", name)).clone(),
            ("Pod", "ReplicaSet", name) => {
                match name.strip_suffix(&format!("-{}", text(&metadata["labels"]["pod-template-hash"]))) {
                    Some(deployment) => id("Deployment", deployment),
                    None => id("ReplicaSet", name),
                }
            }
            ("Pod", kind, name) if kind != "Node" => {
                let owner = id(kind, name);
                self.cron_jobs.get(&owner).cloned().unwrap_or(owner)
            }
            _ => own,
        }
    }
}

/// Returns whether a pod or a Job has ended, so that it will never pull again.
fn has_finished(object: &Value) -> bool {
    let is_end =
        |condition: &Value| matches!(text(&condition["type"]), "Complete" | "Failed") && condition["status"] == "True";
    matches!(text(&object["status"]["phase"]), "Succeeded" | "Failed")
        || items(&object["status"]["conditions"]).any(is_end)
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Returns an image's name or id, unless it is empty or too long to name anything.
fn image_text(value: &Value) -> Option<String> {
    Some(text(value).trim()).filter(|text| (1..=MAX_IMAGE_CHARS).contains(&text.len())).map(str::to_owned)
}

/// Returns a name in a form that the API accepts. Kubernetes does not check the names in a reference to an owner.
fn printable(name: &str) -> String {
    let name = if name.is_empty() { "?" } else { name };
    name.chars().take(MAX_WORKLOAD_CHARS).map(|c| if c.is_ascii_graphic() { c } else { '?' }).collect()
}

#[cfg(test)]
mod tests {
    use flotilla_aws::{
        Operation,
        flotilla::{ReportImagesInUse, ReportImagesInUseInput},
    };
    use serde_json::json;

    use super::*;
    use crate::{fake_node::FakeNode, run::tests::execute_line};

    fn owned_by(kind: &str, name: &str) -> Value {
        json!({"namespace": "n", "name": "own", "labels": {"pod-template-hash": "5d"},
            "ownerReferences": [{"kind": kind, "name": name, "controller": true}]})
    }

    /// Runs the reporter against a Kubernetes that sends `pages` in order, and returns its report and its result.
    async fn report(pages: &[(u16, Value)]) -> (ReportImagesInUseInput, Result<(), CliError>) {
        let pages: Vec<_> = pages.iter().map(|(status, page)| (*status, page.to_string())).collect();
        let kubernetes = FakeNode::start(&Vec::from_iter(pages.iter().map(|(status, page)| (*status, &**page)))).await;
        let node = FakeNode::start(&[(200, "{}")]).await;
        let line = ["in-use", "report", "prod", "--kubernetes", &kubernetes.endpoint().to_string()];
        let outcome = execute_line(&node, &line).await.unwrap().outcome;
        (serde_json::from_str(&node.calls()[0].body).unwrap(), outcome)
    }

    fn lines(images: &[ReportedImage]) -> Vec<String> {
        let line = |image: &ReportedImage, it: &Workload| {
            format!(
                "{} {} {}/{} {}",
                image.image,
                image.image_id.as_deref().unwrap_or("-"),
                it.kind,
                it.name,
                it.running
            )
        };
        images.iter().flat_map(|image| image.workloads.iter().map(move |it| line(image, it))).collect()
    }

    #[tokio::test]
    async fn every_kind_of_container_and_template_is_reported_under_its_workload() {
        let template = |image: &str| json!({"replicas": 0, "template": {"spec": {"containers": [{"image": image}]}}});
        let named = |name: &str, spec: Value| json!({"metadata": {"namespace": "n", "name": name}, "spec": spec});
        let page = |items: Value| (200, json!({"items": items}));
        let pod =
            |metadata: Value, image: &str| json!({"metadata": metadata, "spec": {"containers": [{"image": image}]}});
        let full_pod = json!({
            "metadata": owned_by("ReplicaSet", "web-5d"),
            "spec": {
                "containers": [{"name": "a", "image": "web"}, {"name": "b", "image": "side"}],
                "initContainers": [{"name": "c", "image": "init"}],
                "ephemeralContainers": [{"name": "d", "image": "debug"}],
                "volumes": [{"emptyDir": {}}, {"image": {"reference": "model"}}],
            },
            "status": {
                "containerStatuses": [{"name": "b", "imageID": ""}, {"name": "a", "imageID": "web@1"}],
                "initContainerStatuses": [{"name": "c", "imageID": "init@2"}],
            },
        });
        let done = json!({"phase": "Succeeded", "conditions": [{"type": "Complete", "status": "True"}]});
        let (sent, outcome) = report(&[
            page(json!([named("web", template("web"))])),
            page(json!([named("db", template("db"))])),
            page(json!([named("logs", template("logs")), named("unset", template(" "))])),
            page(json!([named("daily", json!({"jobTemplate": {"spec": template("cron")}}))])),
            page(json!([
                {"metadata": owned_by("CronJob", "daily"), "spec": template("cron")},
                {"spec": template("done"), "status": {"conditions": done["conditions"]}},
            ])),
            (200, json!({"items": [full_pod], "metadata": {"continue": "next"}})),
            page(json!([
                pod(owned_by("Job", "own"), "cron"),
                pod(owned_by("Odd", "a\u{1b}b"), "odd"),
                {"spec": {"containers": [{"image": "done"}]}, "status": {"phase": done["phase"]}},
            ])),
        ])
        .await;
        assert!(outcome.is_ok() && sent.complete, "{outcome:?}");
        let expected = [
            "cron - CronJob/daily true",
            "db - StatefulSet/db false",
            "debug - Deployment/web true",
            "init init@2 Deployment/web true",
            "logs - DaemonSet/logs false",
            "model - Deployment/web true",
            "odd - Odd/a?b true",
            "side - Deployment/web true",
            "web - Deployment/web false",
            "web web@1 Deployment/web true",
        ];
        assert_eq!(lines(&sent.images), expected);
    }

    #[tokio::test]
    async fn a_listing_that_breaks_off_makes_the_report_incomplete() {
        let pod = json!({"metadata": {"namespace": "n", "name": "p"}, "spec": {"containers": [{"image": "a"}]}});
        for (failure, cause) in [
            ((410, json!({"message": "the token has expired"})), "the token has expired"),
            ((200, json!({})), "is not a list"),
            ((FakeNode::DISCONNECT, json!({})), "/api/v1/pods"),
        ] {
            let mut pages = vec![(200, json!({"items": []})); 5];
            pages.extend([(200, json!({"items": [pod], "metadata": {"continue": "next"}})), failure]);
            let (sent, outcome) = report(&pages).await;
            assert_eq!((sent.complete, lines(&sent.images)), (false, vec!["a - Pod/p true".to_owned()]));
            assert!(outcome.unwrap_err().to_string().contains(cause), "{cause}");
        }
    }

    #[test]
    fn a_cluster_beyond_the_limits_gives_a_valid_report_with_a_gap() {
        let mut inventory = Inventory::default();
        for number in 0..=MAX_REPORTED_IMAGES {
            let spec = json!({"containers": [{"image": "sidecar"}, {"image": number.to_string()}]});
            inventory.add("Pod", &json!({"metadata": {"name": number.to_string()}}), &spec);
        }
        let (images, gaps) = inventory.finish();
        assert_eq!((gaps.len(), images.last().unwrap().more_workloads), (1, 20_001 - 50));
        let input = ReportImagesInUseInput { cluster_name: "prod".into(), complete: false, images };
        assert_eq!(ReportImagesInUse::check(&input), Ok(()));
    }
}
