//! Connects the browser scripts to a cluster, and builds images with labels and annotations.

use cluster_tests::{
    Cluster, Content, Image,
    aws::Aws,
    clients::Browser,
    image::{OCI_INDEX, OCI_MANIFEST},
};
use serde_json::{Value, json};

/// The repositories below `team/`, as a resource in a policy.
pub const TEAM: &str = "arn:aws:ecr:*:*:repository/team/*";

/// Runs a browser script that needs nothing but the cluster's API.
#[track_caller]
pub fn browse(browser: &Browser, script: &str, cluster: &Cluster, input: Value) {
    browser.run(script, &script_input(cluster, input), |request| call_api(&cluster.aws(0), request));
}

/// Adds the nodes' URLs and root's key to `input`.
pub fn script_input(cluster: &Cluster, mut input: Value) -> Value {
    input["nodes"] = (0..cluster.len()).map(|node| cluster.node(node).endpoint()).collect();
    input["root"] = key_of(&cluster.aws(0));
    input
}

pub fn key_of(principal: &Aws) -> Value {
    json!({"accessKeyId": principal.access_key_id, "secretAccessKey": principal.secret})
}

/// Answers a script's request `[service, operation, input]` with the operation's output, or with its error code.
pub fn call_api(aws: &Aws, request: &[Value]) -> Value {
    let (operation, input) = (request[1].as_str().unwrap(), &request[2]);
    let output = match request[0].as_str().unwrap() {
        "ecr" => aws.try_ecr(operation, input),
        "secrets" => aws.try_secrets(operation, input),
        "flotilla" => aws.try_flotilla(operation, input),
        other => panic!("the script asks for {other}"),
    };
    output.unwrap_or_else(|error| json!({"error": error.code()}))
}

/// Creates a user whose only policy allows `actions` on `resource`.
pub fn user(cluster: &Cluster, name: &str, actions: &[&str], resource: &str) -> Aws {
    let node = cluster.node(0);
    let statement = json!({"Effect": "Allow", "Action": actions, "Resource": resource});
    let policy = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&policy, json!({"Version": "2012-10-17", "Statement": [statement]}).to_string()).unwrap();
    node.run(&["user", "create", name]);
    node.run(&["user", "policy", "put", name, "only", policy.path().to_str().unwrap()]);
    let made: Value = serde_json::from_str(&node.run(&["key", "create", "--user", name, "--json"])).unwrap();
    let text = |member: &str| made["accessKey"][member].as_str().unwrap().to_owned();
    Aws { access_key_id: text("accessKeyId"), secret: text("secretAccessKey"), ..cluster.aws(0) }
}

/// Returns a Linux image that has `labels` both as its labels and as its manifest's annotations.
pub fn labelled(architecture: &str, labels: &Value, layers: Vec<Content>) -> Image {
    // The first label's value also fills the other texts that an image's page shows.
    let text = labels.as_object().and_then(|labels| labels.values().next()?.as_str()).unwrap_or_default();
    let config = document(&json!({
        "architecture": architecture, "os": "linux", "history": vec![json!({"created_by": text}); layers.len()],
        "config": {"Labels": labels, "WorkingDir": text, "Env": [format!("NOTE={text}")]},
        "rootfs": {"type": "layers", "diff_ids": layers.iter().map(Content::digest).collect::<Vec<_>>()},
    }));
    let listed: Vec<_> = layers.iter().map(|it| descriptor("application/vnd.oci.image.layer.v1.tar", it)).collect();
    let manifest = document(&json!({
        "schemaVersion": 2, "mediaType": OCI_MANIFEST, "annotations": labels, "layers": listed,
        "config": descriptor("application/vnd.oci.image.config.v1+json", &config),
    }));
    Image::from_parts(OCI_MANIFEST, manifest, [vec![config], layers].concat(), Vec::new())
}

/// Returns an index of images that [`labelled`] made.
pub fn index(annotations: &Value, children: Vec<Image>) -> Image {
    let entry = |child: &Image| {
        let config: Value = serde_json::from_slice(&child.blobs[0].bytes()).unwrap();
        let mut entry = descriptor(OCI_MANIFEST, &child.manifest);
        entry["platform"] = json!({"os": "linux", "architecture": config["architecture"]});
        entry
    };
    let entries: Vec<_> = children.iter().map(entry).collect();
    let index = json!({"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": entries, "annotations": annotations});
    Image::from_parts(OCI_INDEX, document(&index), Vec::new(), children)
}

/// Returns an artifact, such as a signature, that refers to `subject`.
pub fn referrer(artifact_type: &str, annotations: &Value, subject: &Image) -> Image {
    let (config, payload) = (document(&json!({})), document(&json!([artifact_type, subject.digest()])));
    let manifest = document(&json!({
        "schemaVersion": 2, "mediaType": OCI_MANIFEST, "artifactType": artifact_type, "annotations": annotations,
        "config": descriptor("application/vnd.oci.empty.v1+json", &config),
        "layers": [descriptor("application/json", &payload)],
        "subject": descriptor(subject.media_type, &subject.manifest),
    }));
    Image::from_parts(OCI_MANIFEST, manifest, vec![config, payload], Vec::new())
}

fn document(value: &Value) -> Content {
    Content::from_bytes(value.to_string())
}

fn descriptor(media_type: &str, content: &Content) -> Value {
    json!({"mediaType": media_type, "digest": content.digest(), "size": content.len()})
}
