//! Tests that export images from one in-memory registry to a file and import them into another.

use std::{collections::BTreeMap, convert::Infallible, path::Path, sync::Arc};

use bytes::Bytes;
use flotilla_oci::MediaType;
use http::{Method, Request, Response};
use http_body_util::{BodyExt, Full};
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::{net::TcpListener, task::JoinHandle};

use super::{
    export::{self, ExportOptions},
    import::{self, ImportOptions},
    tar,
};
use crate::{
    error::CliError,
    options::ClientOptions,
    session::{Report, Session},
    settings::{Environment, tests::environment},
};

/// A blob size that is larger than one upload chunk.
const LARGE: usize = (8 << 20) + 12_345;

#[derive(Default)]
struct Contents {
    /// Manifests, keyed by repository and by tag or digest.
    manifests: BTreeMap<(String, String), Bytes>,
    blobs: BTreeMap<(String, String), Bytes>,
    uploads: Vec<Vec<u8>>,
    /// Whether the next blob response is truncated.
    truncate_next_blob: bool,
}

struct FakeRegistry {
    endpoint: String,
    held: Arc<Mutex<Contents>>,
    server: JoinHandle<()>,
}

impl Drop for FakeRegistry {
    fn drop(&mut self) {
        self.server.abort();
    }
}

fn digest_of(bytes: &[u8]) -> String {
    let hash = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, bytes);
    format!("sha256:{}", hash.as_ref().iter().map(|byte| format!("{byte:02x}")).collect::<String>())
}

impl FakeRegistry {
    async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = format!("http://{}", listener.local_addr().unwrap());
        let held = Arc::new(Mutex::new(Contents::default()));
        let shared = held.clone();
        let server = tokio::spawn(async move {
            let mut connections = tokio::task::JoinSet::new();
            while let Ok((stream, _)) = listener.accept().await {
                let held = shared.clone();
                let service = service_fn(move |request| answer(held.clone(), request));
                connections.spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
            }
        });
        Self { endpoint, held, server }
    }

    fn held<T>(&self, look: impl FnOnce(&mut Contents) -> T) -> T {
        look(&mut self.held.lock())
    }

    fn blob(&self, repository: &str, bytes: Vec<u8>) -> Value {
        let (digest, size) = (digest_of(&bytes), bytes.len());
        self.held(|held| held.blobs.insert((repository.into(), digest.clone()), bytes.into()));
        json!({ "mediaType": "application/vnd.oci.image.config.v1+json", "digest": digest, "size": size })
    }

    fn manifest(&self, repository: &str, tag: Option<&str>, manifest: &Value) -> Value {
        let bytes = Bytes::from(manifest.to_string());
        let (digest, size) = (digest_of(&bytes), bytes.len());
        self.held(|held| {
            for reference in [Some(digest.as_str()), tag].into_iter().flatten() {
                held.manifests.insert((repository.into(), reference.into()), bytes.clone());
            }
        });
        json!({ "mediaType": manifest["mediaType"], "digest": digest, "size": size })
    }

    /// Adds a signed image for two platforms, and returns the descriptor of its index.
    fn multi_platform(&self, repository: &str, tag: &str) -> Value {
        let platform = |architecture: &str, layer: Vec<u8>| {
            let config = self.blob(repository, format!(r#"{{"architecture": "{architecture}"}}"#).into_bytes());
            let layers = [self.blob(repository, layer), self.blob(repository, b"shared".to_vec())];
            let image =
                json!({ "schemaVersion": 2, "mediaType": MediaType::OCI_MANIFEST, "config": config, "layers": layers });
            let mut descriptor = self.manifest(repository, None, &image);
            descriptor["platform"] = json!({ "os": "linux", "architecture": architecture });
            descriptor
        };
        let manifests = [platform("amd64", vec![7; LARGE]), platform("arm64", b"small".to_vec())];
        let list = json!({ "schemaVersion": 2, "mediaType": MediaType::OCI_INDEX, "manifests": manifests });
        let list = self.manifest(repository, Some(tag), &list);
        let config = self.blob(repository, b"{}".to_vec());
        let signature = json!({
            "schemaVersion": 2, "mediaType": MediaType::OCI_MANIFEST, "config": config, "layers": [], "subject": list,
        });
        self.manifest(repository, None, &signature);
        list
    }

    fn session(&self) -> (Session, Environment) {
        let variables = [("AWS_ACCESS_KEY_ID", "AKIDTEST"), ("AWS_SECRET_ACCESS_KEY", "secret")];
        let environment = environment(Path::new("/nowhere"), &variables);
        (Session::with(Some(&self.endpoint), &ClientOptions::default(), &environment).unwrap(), environment)
    }

    async fn export(&self, image: &str, platform: Option<&str>, to: &Path) -> Result<Report, CliError> {
        let (session, environment) = self.session();
        let options = ExportOptions {
            images: vec![image.to_owned()],
            output: to.to_owned(),
            platform: platform.map(str::to_owned),
        };
        export::run(options, &session, &environment).await
    }

    async fn import(&self, from: &Path, to: Option<&str>) -> Result<Report, CliError> {
        let (session, environment) = self.session();
        let options = ImportOptions { file: from.to_owned(), to: to.map(str::to_owned) };
        import::run(options, &session, &environment).await
    }
}

async fn answer(held: Arc<Mutex<Contents>>, request: Request<Incoming>) -> Result<Response<Full<Bytes>>, Infallible> {
    let (head, body) = request.into_parts();
    let body = body.collect().await.map(|body| body.to_bytes()).unwrap_or_default();
    let reply = held.lock().answer(&head, body);
    Ok(reply.unwrap_or_else(|| status(404, r#"{"errors": [{"code": "X", "message": "not here"}]}"#)))
}

fn status(status: u16, body: impl Into<Bytes>) -> Response<Full<Bytes>> {
    Response::builder().status(status).body(Full::new(body.into())).unwrap()
}

fn uploaded(code: u16, repository: &str, number: usize, len: usize) -> Response<Full<Bytes>> {
    let mut reply = status(code, "");
    let location = format!("/v2/{repository}/blobs/uploads/{number}");
    reply.headers_mut().insert("location", location.parse().unwrap());
    reply.headers_mut().insert("range", format!("0-{}", len.saturating_sub(1)).parse().unwrap());
    reply
}

impl Contents {
    fn answer(&mut self, head: &http::request::Parts, body: Bytes) -> Option<Response<Full<Bytes>>> {
        if head.uri.path() == "/" {
            let token = r#"{"authorizationData": [{"authorizationToken": "QVdTOnBhc3M=", "expiresAt": 9e12}]}"#;
            return Some(status(200, token));
        }
        assert_eq!(head.headers["authorization"], "Basic QVdTOnBhc3M=");
        let (path, query) = (head.uri.path().strip_prefix("/v2/")?, head.uri.query().unwrap_or_default());
        let digest = |name: &str| query.split('&').find_map(|pair| pair.strip_prefix(name)).map(str::to_owned);
        if let Some((repository, number)) = path.split_once("/blobs/uploads/") {
            if head.method == Method::POST {
                if self.blobs.contains_key(&(repository.to_owned(), digest("mount=")?)) {
                    return Some(status(201, ""));
                }
                self.uploads.push(Vec::new());
                return Some(uploaded(202, repository, self.uploads.len() - 1, 0));
            }
            let number: usize = number.parse().ok()?;
            let upload = self.uploads.get_mut(number)?;
            if let Some(range) = head.headers.get("content-range") {
                assert!(range.to_str().unwrap().starts_with(&format!("{}-", upload.len())), "{range:?}");
            }
            upload.extend(&body);
            let Some(digest) = digest("digest=") else { return Some(uploaded(202, repository, number, upload.len())) };
            if digest_of(upload) != digest {
                return Some(status(400, r#"{"errors": [{"code": "X", "message": "other bytes"}]}"#));
            }
            let bytes = std::mem::take(upload).into();
            self.blobs.insert((repository.to_owned(), digest), bytes);
            return Some(status(201, ""));
        }
        // A node's `HEAD` denies a blob that lacks copies, so an export must not rely on it.
        if let Some((repository, digest)) = path.split_once("/blobs/").filter(|_| head.method != Method::HEAD) {
            let bytes = self.blobs.get(&(repository.to_owned(), digest.to_owned()))?.clone();
            if let Some(range) = head.headers.get("range") {
                let from: usize =
                    range.to_str().unwrap().trim_start_matches("bytes=").trim_end_matches('-').parse().unwrap();
                return Some(status(206, bytes.slice(from..)));
            }
            let end = if std::mem::take(&mut self.truncate_next_blob) { bytes.len() / 2 } else { bytes.len() };
            return Some(status(200, bytes.slice(..end)));
        }
        if let Some((repository, subject)) = path.split_once("/referrers/") {
            let all = self.manifests.iter().filter(|((of, reference), _)| of == repository && reference.contains(':'));
            let all = all.map(|((_, digest), bytes)| (digest, serde_json::from_slice::<Value>(bytes).unwrap()));
            let refers = all.filter(|(_, manifest)| manifest["subject"]["digest"] == subject);
            let describe = |(digest, _): (&String, Value)| json!({ "mediaType": MediaType::OCI_MANIFEST, "digest": digest, "size": 1 });
            let manifests: Vec<Value> = refers.map(describe).collect();
            return Some(status(200, json!({ "schemaVersion": 2, "manifests": manifests }).to_string()));
        }
        let (repository, reference) = path.split_once("/manifests/")?;
        let key = (repository.to_owned(), reference.to_owned());
        if head.method != Method::PUT {
            let bytes = self.manifests.get(&key)?.clone();
            let manifest: Value = serde_json::from_slice(&bytes).unwrap();
            let mut reply = status(200, bytes.clone());
            reply.headers_mut().insert("content-type", manifest["mediaType"].as_str()?.parse().unwrap());
            reply.headers_mut().insert("docker-content-digest", digest_of(&bytes).parse().unwrap());
            return Some(reply);
        }
        let manifest: Value = serde_json::from_slice(&body).unwrap();
        assert_eq!(manifest["mediaType"], head.headers["content-type"].to_str().unwrap());
        let list = |name: &str| manifest[name].as_array().cloned().unwrap_or_default();
        let of = |named: &Value| (repository.to_owned(), named["digest"].as_str().unwrap_or_default().to_owned());
        let blobs =
            list("layers").into_iter().filter(|layer| layer["urls"].is_null()).chain(manifest.get("config").cloned());
        let is_complete = blobs.into_iter().all(|blob| self.blobs.contains_key(&of(&blob)))
            && list("manifests").iter().all(|child| self.manifests.contains_key(&of(child)));
        if !is_complete {
            return Some(status(404, r#"{"errors": [{"code": "X", "message": "it names what is not here"}]}"#));
        }
        self.manifests.insert((repository.to_owned(), digest_of(&body)), body.clone());
        self.manifests.insert(key, body);
        Some(status(201, ""))
    }
}

#[tokio::test]
async fn images_survive_export_and_import_unchanged() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("images.tar");
    let (one, other) = (FakeRegistry::start().await, FakeRegistry::start().await);
    one.multi_platform("team/app", "v1");
    one.held(|held| held.truncate_next_blob = true);
    one.export("team/app:v1", None, &file).await.unwrap();
    let imported = other.import(&file, None).await.unwrap();
    let held = |registry: &FakeRegistry| registry.held(|held| (held.manifests.clone(), held.blobs.clone()));
    assert!(held(&one) == held(&other), "{}", imported.text);
    assert!(imported.text.ends_with("6 blobs sent, 0 already present\n"), "{}", imported.text);
    let again = other.import(&file, Some("team/app:v2")).await.unwrap();
    assert!(again.text.starts_with("team/app:v2  sha256:") && again.text.contains("0 blobs sent"), "{}", again.text);
    let entries: Vec<_> = std::fs::read_dir(folder.path()).unwrap().collect();
    assert_eq!(entries.len(), 1, "{entries:?}");
}

#[tokio::test]
async fn a_foreign_layer_is_exported_and_imported_if_the_registry_has_it() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("images.tar");
    let (one, other) = (FakeRegistry::start().await, FakeRegistry::start().await);
    let mut layers = [one.blob("team/app", b"uploaded".to_vec()), one.blob("elsewhere", b"absent".to_vec())];
    layers.iter_mut().for_each(|layer| layer["urls"] = json!(["https://vendor.example.test/base"]));
    let config = one.blob("team/app", b"{}".to_vec());
    let image = json!({ "schemaVersion": 2, "mediaType": MediaType::OCI_MANIFEST, "config": config, "layers": layers });
    let child = one.manifest("team/app", Some("single"), &image);
    let index = json!({ "schemaVersion": 2, "mediaType": MediaType::OCI_INDEX, "manifests": [child] });
    one.manifest("team/app", Some("index"), &index);
    for tag in ["single", "index"] {
        let exported = one.export(&format!("team/app:{tag}"), None, &file).await.unwrap();
        assert!(exported.notes.is_empty(), "{:?}", exported.notes);
        other.import(&file, Some(tag)).await.unwrap();
        let has = |bytes: &[u8]| other.held(|held| held.blobs.contains_key(&(tag.to_owned(), digest_of(bytes))));
        assert_eq!((has(b"uploaded"), has(b"absent")), (true, false), "{tag}");
    }
}

#[tokio::test]
async fn one_platform_is_exported_under_its_own_digest() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("arm.tar");
    let (one, other) = (FakeRegistry::start().await, FakeRegistry::start().await);
    let list = one.multi_platform("team/app", "v1");
    let error = one.export("team/app:v1", Some("windows/amd64"), &file).await.unwrap_err();
    assert!(error.to_string().contains("linux/amd64, linux/arm64"), "{error}");
    assert!(!file.exists());
    one.export("team/app:v1", Some("linux/arm64"), &file).await.unwrap();
    other.import(&file, Some("own")).await.unwrap();
    other.held(|held| {
        let image = held.manifests.get(&("own".to_owned(), "v1".to_owned())).unwrap();
        assert!(held.manifests.contains_key(&("own".to_owned(), digest_of(image))));
        assert_ne!(digest_of(image), list["digest"].as_str().unwrap());
        assert_eq!(held.blobs.len(), 3);
    });
}

/// docker 20.10 saves uncompressed layers, each in its own folder, and no OCI image layout.
#[tokio::test]
async fn archives_from_older_docker_versions_are_imported() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("saved.tar");
    let layers = [b"one".as_slice(), b"two"];
    let diff_ids: Vec<String> = layers.iter().map(|layer| digest_of(layer)).collect();
    let config = json!({ "architecture": "amd64", "rootfs": { "type": "layers", "diff_ids": diff_ids } }).to_string();
    let saved = json!([{
        "Config": "c.json", "RepoTags": ["team/app:v1", "localhost:5000/other:v2"], "Layers": ["1/layer.tar", "2/layer.tar"],
    }]);
    let mut archive = Vec::new();
    for (name, bytes) in [
        ("c.json", config.as_bytes()),
        ("1/layer.tar", layers[0]),
        ("2/layer.tar", layers[1]),
        ("manifest.json", saved.to_string().as_bytes()),
    ] {
        let len = bytes.len() as u64;
        archive.extend([tar::header(name, len).as_slice(), bytes, &tar::padding(len)].concat());
    }
    std::fs::write(&file, [archive, tar::end()].concat()).unwrap();
    let registry = FakeRegistry::start().await;
    registry.import(&file, None).await.unwrap();
    registry.held(|held| {
        for (repository, tag) in [("team/app", "v1"), ("other", "v2")] {
            let image = held.manifests.get(&(repository.to_owned(), tag.to_owned())).unwrap();
            let image: Value = serde_json::from_slice(image).unwrap();
            assert_eq!(image["config"]["digest"], digest_of(config.as_bytes()));
            assert_eq!(image["layers"][1]["digest"], digest_of(b"two"));
        }
    });
}

#[tokio::test]
async fn corrupt_blobs_fail_both_export_and_import() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("images.tar");
    let (one, other) = (FakeRegistry::start().await, FakeRegistry::start().await);
    one.multi_platform("team/app", "v1");
    one.export("team/app:v1", None, &file).await.unwrap();
    let mut archive = std::fs::read(&file).unwrap();
    let at = archive.windows(5).position(|bytes| bytes == b"small").unwrap();
    archive[at] = b'S';
    std::fs::write(&file, archive).unwrap();
    let error = other.import(&file, None).await.unwrap_err();
    assert!(error.to_string().contains("other bytes"), "{error}");
    assert!(other.held(|held| !held.manifests.contains_key(&("team/app".to_owned(), "v1".to_owned()))));

    let target = folder.path().join("again.tar");
    one.held(|held| {
        *held.blobs.values_mut().find(|bytes| ***bytes == *b"small").unwrap() = Bytes::from_static(b"SMALL");
    });
    let error = one.export("team/app:v1", None, &target).await.unwrap_err();
    assert!(error.to_string().contains("does not match its digest"), "{error}");
    assert!(!target.exists());
}
