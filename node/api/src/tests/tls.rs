//! Tests of `http.tls = "internal"` with a client that trusts only the certificate from `flotilla ca export`.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use flotilla_aws::flotilla::{ExportHttpAuthority, ExportHttpAuthorityInput, RotateClusterKey, RotateClusterKeyInput};
use prometheus_client::registry::Registry;
use rustls::{ClientConfig, RootCertStore, crypto::aws_lc_rs};
use rustls_pki_types::{CertificateDer, ServerName, pem::PemObject};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};
use tokio_rustls::TlsConnector;

use super::world::World;
use crate::{AppState, BoundListeners, HttpConfig, ListenersConfig, Server, TlsConfig};

/// A timeout that is only reached if something is broken.
const DEADLINE: Duration = Duration::from_secs(60);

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
    let server = bound.serve(app).await;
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
