//! Tests of `http.tls = "internal"` with a client that trusts only the certificate from `flotilla ca export`.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use flotilla_aws::flotilla::{
    CancelHttpAuthorityRotation, ExportHttpAuthority, ExportHttpAuthorityInput, FinishHttpAuthorityRotation,
    HttpAuthorityRotationInput, RotateClusterKey, RotateClusterKeyInput, StartHttpAuthorityRotation,
};
use flotilla_registry::{
    access::PrincipalArn,
    document::{DocumentId, HttpAuthority, NextHttpAuthority},
};
use flotilla_runtime::Host;
use flotilla_server::{AppState, BoundListeners, HttpConfig, ListenersConfig, Server, TlsConfig};
use flotilla_service::AccessConfig;
use flotilla_state::Op;
use prometheus_client::registry::Registry;
use rustls::{ClientConfig, RootCertStore, crypto::aws_lc_rs};
use rustls_pki_types::{CertificateDer, ServerName, pem::PemObject};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};
use tokio_rustls::TlsConnector;

use super::world::World;

/// A timeout that is only reached if something is broken.
const DEADLINE: Duration = Duration::from_secs(60);
const STEP: &HttpAuthorityRotationInput = &HttpAuthorityRotationInput {};

fn tls_listeners(name: &str) -> ListenersConfig {
    let http = HttpConfig {
        listen: vec!["127.0.0.1:0".parse().unwrap()],
        tls: Some(TlsConfig::Internal),
        allowed_hosts: vec![name.to_owned()],
        ..HttpConfig::default()
    };
    ListenersConfig { http, ..ListenersConfig::default() }
}

/// Starts another listener for the test node, with internal TLS and `name` as an allowed host.
async fn open(world: &World, name: &str) -> (SocketAddr, Server) {
    let config = tls_listeners(name);
    let bound = BoundListeners::bind(config.clone()).unwrap();
    let app =
        AppState::new(world.services.clone(), world.admin.clone(), world.host.clone(), config, Registry::default());
    let server = bound.serve(app, &crate::ManagementRoutes).await;
    (server.addresses()[0], server)
}

async fn export(world: &World) -> String {
    world.call::<ExportHttpAuthority>(&ExportHttpAuthorityInput {}).await.unwrap().certificate
}

/// Returns whether a client that connects to `name` accepts the node's certificate. If so, asserts that a request
/// succeeds.
async fn is_served(to: SocketAddr, name: &str, authority: &str) -> bool {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(authority.as_bytes()).unwrap()).unwrap();
    let client = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    let stream = TcpStream::connect(to).await.unwrap();
    let called = ServerName::try_from(name.to_owned()).unwrap();
    let Ok(mut stream) = TlsConnector::from(Arc::new(client)).connect(called, stream).await else { return false };
    let request = format!("GET /healthz HTTP/1.1\r\nHost: {name}\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut answer = String::new();
    // The server may close the connection without a TLS `close_notify`.
    let _ = stream.read_to_string(&mut answer).await;
    assert!(answer.starts_with("HTTP/1.1 200 "), "{name}: {answer}");
    true
}

/// Waits until the node serves a certificate for `name`. On a busy machine, issuing it may take several attempts.
async fn until_served(to: SocketAddr, name: &str, authority: &str) {
    let served = async {
        while !is_served(to, name, authority).await {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(DEADLINE, served).await.expect("the node must serve a certificate for this name");
}

#[tokio::test]
async fn the_internal_certificate_is_valid_for_every_name_of_the_node() {
    let world = World::new(false).await;
    let (to, server) = open(&world, "registry.example").await;
    let authority = export(&world).await;
    assert_eq!(authority.matches("-----BEGIN ").count(), 1, "the export must hold only the certificate");
    until_served(to, "registry.example", &authority).await;
    for (name, served) in [("registry.example", true), ("localhost", true), ("127.0.0.1", true), ("new.example", false)]
    {
        assert_eq!(is_served(to, name, &authority).await, served, "{name}");
    }
    server.reload(&tls_listeners("new.example")).await.unwrap();
    until_served(to, "new.example", &authority).await;
}

#[tokio::test]
async fn the_http_authority_survives_cluster_key_rotation() {
    let world = World::new(false).await;
    let before = export(&world).await;
    let done = world.call::<RotateClusterKey>(&RotateClusterKeyInput {}).await.unwrap();
    assert_eq!(done.resealed, 2, "root's key and the authority's key must be re-encrypted");
    assert_eq!(export(&world).await, before);
    let (to, _server) = open(&world, "registry.example").await;
    until_served(to, "registry.example", &before).await;
}

#[tokio::test]
async fn the_next_authority_survives_cluster_key_rotation() {
    let world = World::new(false).await;
    let (to, _server) = open(&world, "registry.example").await;
    let old = export(&world).await;
    world.call::<StartHttpAuthorityRotation>(STEP).await.unwrap();
    let new = export(&world).await.strip_prefix(&old).unwrap().to_owned();
    world.call::<RotateClusterKey>(&RotateClusterKeyInput {}).await.unwrap();
    until_served(to, "registry.example", &old).await;
    assert!(world.call::<FinishHttpAuthorityRotation>(STEP).await.unwrap().nodes_behind.is_empty());
    until_served(to, "registry.example", &new).await;
    assert_eq!(export(&world).await, new);
}

#[tokio::test]
async fn a_cancelled_rotation_cannot_be_finished() {
    let world = World::new(false).await;
    let old = export(&world).await;
    let started = world.call::<StartHttpAuthorityRotation>(STEP).await.unwrap();
    for _ in 0..2 {
        let cancelled = world.call::<CancelHttpAuthorityRotation>(STEP).await.unwrap();
        assert_eq!((&cancelled.fingerprint, cancelled.next_fingerprint), (&started.fingerprint, None));
    }
    let refused = world.call::<FinishHttpAuthorityRotation>(STEP).await.unwrap_err();
    assert!(refused.code == "ConflictException" && refused.message.contains("starts one"), "{refused:?}");
    assert_eq!(export(&world).await, old);
}

#[tokio::test]
async fn an_interrupted_finish_can_be_repeated_or_followed_by_a_start() {
    let world = World::new(false).await;
    export(&world).await;
    let view = world.consensus.view();
    let finish_halfway = async || {
        let started = world.call::<StartHttpAuthorityRotation>(STEP).await.unwrap();
        let documents = &view.load().documents;
        let expect_revision = documents.record(&DocumentId::of::<HttpAuthority>("")).unwrap().revision;
        let document = Box::new(documents.only::<NextHttpAuthority>().unwrap().authority.clone().into());
        let op = Op::PutDocument { expect_revision, document };
        world.consensus.propose(&PrincipalArn::system(), None, op).await.unwrap();
        assert_eq!(export(&world).await.matches("-----BEGIN ").count(), 1);
        started.next_fingerprint.unwrap()
    };
    let (first, second) = (finish_halfway().await, finish_halfway().await);
    assert_ne!(first, second);
    assert_eq!(world.call::<FinishHttpAuthorityRotation>(STEP).await.unwrap().fingerprint, second);
    assert!(view.load().documents.only::<NextHttpAuthority>().is_none());
}

#[tokio::test]
async fn a_rotation_needs_an_authority_and_level_13() {
    let world = World::at_level(12, Host::system(), AccessConfig::default(), |listeners| listeners).await;
    let refused = world.call::<StartHttpAuthorityRotation>(STEP).await.unwrap_err();
    assert!(refused.message.contains("no client CA"), "{refused:?}");
    export(&world).await;
    let refused = world.call::<StartHttpAuthorityRotation>(STEP).await.unwrap_err();
    assert!(refused.message.contains("flotilla upgrade finalize"), "{refused:?}");
}
