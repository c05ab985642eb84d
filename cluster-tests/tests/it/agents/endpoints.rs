//! How an agent reaches the nodes, and what else it passes on to them.

use std::{fs, net::UdpSocket, time::Duration};

use cluster_tests::{
    Agent, Client, Image, Upstream, agent,
    clients::{is_root, required},
    image::ACCEPT_ALL,
    ports,
};
use flotilla_fleet::ASK_HEADER;
use tempfile::TempDir;

use super::fixture::{Download, Site, Source, files_of, pause, received, source_of, source_since};
use crate::{
    node::serve::{ServeFixture, certificate},
    support::{
        common::{APP, MIB, assert_complete, blob_path, manifest_path, pull},
        push,
    },
};

fn start_agent(endpoints: &[&str], arguments: &[&str]) -> Agent {
    let endpoints: Vec<String> = endpoints.iter().map(|url| (*url).to_owned()).collect();
    Agent::start(crate::FLOTILLA.as_ref(), &endpoints, arguments)
}

#[test]
fn an_agent_serves_mirrors_and_tokens_but_no_pushes() {
    let site = Site::start(1);
    let (agent, [other]) = (site.agent_of(0).args(&["--mirror-listen", "127.0.0.1:0"]).start(), site.agents());
    let (image, mirror) = (Image::oci(4350, &[MIB]), Client::new(&agent.mirror_url()).with("Accept", ACCEPT_ALL));
    let blob = &image.layers()[0];
    site.hub.put("library/app", "latest", &image);
    site.node(0).run(&["rule", "set", "docker-hub", "--mirror"]);

    pull(&mirror, "library/app", "latest", &image);
    assert_eq!(source_since(&agent, [0, 0]), Source::Nodes);
    assert_eq!(other.client().get(&(manifest_path("library/app", "latest") + "?ns=docker.io")).status, 200);
    assert_complete(&other.client().fetch(&(blob_path("library/app", blob) + "?ns=docker.io"), &[]), blob);
    assert_eq!(source_since(&other, [0, 0]), Source::Agents, "all names of a blob must share one rollout");

    let (own, root) = (Image::oci(4351, &[MIB]), push::authorization(&site.aws(0)));
    push::image(&push::root(&site, 0), "team/app", "v1", &own);
    assert_eq!(mirror.get(&manifest_path("team/app", "v1")).status, 404, "the mirror stands only for Docker Hub");

    for client in [agent.client(), mirror] {
        let challenge = client.get("/v2/");
        let realm = format!("Bearer realm=\"http://{}/v2/token\"", client.address());
        assert!(challenge.header("www-authenticate").unwrap().starts_with(&realm), "{challenge:?}");
    }
    let scope = "scope=repository:team/app:pull";
    let by_get = agent.client().with("Authorization", &root).get(&format!("/v2/token?{scope}")).json();
    let password = site.node(0).run(&["login-password"]);
    let password: String = url::form_urlencoded::byte_serialize(password.trim().as_bytes()).collect();
    let form = format!("grant_type=password&client_id=test&service=x&username=AWS&password={password}&{scope}");
    let form_type = [("Content-Type", "application/x-www-form-urlencoded")];
    let by_post = agent.client().request("POST", "/v2/token", &form_type, form.as_bytes()).json();
    for token in [&by_get["token"], &by_post["access_token"]] {
        let bearer = format!("Bearer {}", token.as_str().unwrap());
        pull(&agent.client().with("Authorization", &bearer), "team/app", "v1", &own);
    }
    assert_eq!(files_of(&agent, &own.layers()[0]).len(), 1);

    let signed_in = agent.client().with("Authorization", &root);
    let manifest = manifest_path("team/app", "v1");
    for (method, path) in [("POST", "/v2/team/app/blobs/uploads/"), ("PUT", &manifest), ("DELETE", &manifest)] {
        let refused = signed_in.request(method, path, &[], b"");
        assert!(refused.status == 405 && refused.text().contains("push to a node"), "{method}: {}", refused.text());
    }
    for path in ["/", "/console/"] {
        assert_eq!(signed_in.get(path).status, 404, "{path}");
    }
    let rebound = format!("GET {manifest} HTTP/1.1\r\nHost: page.example\r\n\r\n");
    assert_eq!(agent.client().connect().unwrap().send_raw("GET", rebound.as_bytes()).unwrap().status, 421);

    // A newer agent's ask.
    let unknown = site.client(0).fetch(&blob_path(APP, blob), &[(ASK_HEADER, r#"{"later":{"from":1}}"#)]);
    assert_complete(&unknown, blob);
}

#[test]
fn an_endpoint_that_knows_no_agents_still_serves_pulls() {
    let (older, image) = (Upstream::start(), Image::oci(4360, &[2 * MIB]));
    older.put("team/app", "v1", &image);
    let agent = start_agent(&[&older.url()], &[]);
    pull(&agent.client(), "team/app", "v1", &image);
    let blob = &image.layers()[0];
    assert!(older.requests().iter().any(|request| request.header(ASK_HEADER).is_some()));
    assert_eq!((older.blob_gets(blob.digest()), received(&agent)), (1, [0, 0]));
    let part = agent.client().request("GET", &blob_path("team/app", blob), &[("Range", "bytes=9-")], b"");
    assert!(part.status == 206 && part.body == blob.range(9, blob.len()));
}

#[test]
fn a_tls_endpoint_is_trusted_through_a_ca_file_in_any_usual_encoding() {
    let (fixture, folder) = (ServeFixture::new(""), TempDir::new().unwrap());
    let (certificate, key) = certificate(folder.path());
    fixture.write(&format!(
        "tls = {{ cert_file = {certificate:?}, key_file = {key:?} }}\n[access.anonymous]\npull = true"
    ));
    let (node, image) = (fixture.builder().arg("--init").start(), Image::oci(4370, &[MIB]));
    node.run(&["rule", "add", "docker-hub", "--endpoint", node.endpoint(), "--ca-file", certificate.to_str().unwrap()]);
    fixture.hub().put("library/app", "v1", &image);

    let refused = start_agent(&[node.endpoint()], &[]).client().get(&manifest_path(APP, "v1"));
    assert!(refused.status == 502 && refused.text().contains("certificate"), "{}", refused.text());

    let pem = fs::read_to_string(&certificate).unwrap();
    let windows = format!("\u{feff}{}", pem.replace('\n', "\r\n"));
    let utf16: Vec<u8> = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
    let agents = [pem.as_bytes(), windows.as_bytes(), &utf16].map(|text| {
        let file = folder.path().join("ca.crt");
        fs::write(&file, text).unwrap();
        start_agent(&[node.endpoint()], &["--ca-file", file.to_str().unwrap()])
    });
    let sources = agents.each_ref().map(|agent| source_of(agent, APP, &image.layers()[0]));
    assert_eq!(sources, [Source::Nodes, Source::Agents, Source::Agents]);
    let challenge = agents[0].client().get("/v2/");
    assert!(challenge.header("www-authenticate").unwrap().contains(&format!("\"{}/v2/token\"", agents[0].url())));
    assert_eq!(challenge.header("strict-transport-security"), None);
}

#[test]
fn pulls_survive_a_killed_and_a_frozen_node() {
    let mut site = Site::start(3);
    let dead = format!("http://{}", ports::free());
    let endpoints = [&dead, site.node(1).endpoint(), site.node(0).endpoint(), site.node(2).endpoint()];
    let agents = [(); 2].map(|()| start_agent(&endpoints, &[]));
    let blob = site.cold_blob(4380, 6 * MIB);
    pause(&site.hub, &blob);
    // The first node fetches the blob, and the agents' node follows it.
    let mut direct = Download::begin(&site.client(0), APP, &blob, &[]);
    assert!(direct.read_up_to(MIB));
    let downloads = agents.each_ref().map(|agent| Download::until_pause(agent, APP, &blob));
    site.cluster.kill(1);
    site.hub.heal();
    downloads.into_iter().for_each(|download| download.finish(&blob));
    let next = site.cold_blob(4381, MIB);
    assert_eq!(source_of(&agents[0], APP, &next), Source::Nodes);

    site.cluster.restart(1);
    site.wait_until_healthy();
    assert_complete(&site.client(2).fetch(&blob_path(APP, &next), &[]), &next);
    let agent = start_agent(&[site.node(1).endpoint(), site.node(2).endpoint()], &[]);
    site.freeze(1);
    // containerd waits this long for a response to begin.
    let engine = agent.client().with_timeout(Duration::from_secs(30));
    assert_complete(&engine.fetch(&blob_path(APP, &next), &[]), &next);
}

#[test]
fn an_agent_shares_although_its_first_name_server_is_silent() {
    let Some(()) = required(is_root().then_some(()), "a mount namespace, as root") else { return };
    let (site, folder) = (Site::start(1), TempDir::new().unwrap());
    let silent = (2..=254).find_map(|host| UdpSocket::bind(format!("127.53.0.{host}:53")).ok()).unwrap();
    let (server, (address, port)) = (silent.local_addr().unwrap().ip(), site.node(0).host().rsplit_once(':').unwrap());
    let mut script = String::new();
    for (name, text) in [
        ("hosts", format!("{address} localhost\n")),
        ("nsswitch.conf", "hosts: dns files\n".to_owned()),
        ("resolv.conf", format!("nameserver {server}\nsearch .\noptions timeout:3 attempts:1\n")),
    ] {
        fs::write(folder.path().join(name), text).unwrap();
        script.push_str(&["mount --bind \"$0/", name, "\" /etc/", name, "; "].concat());
    }
    let launcher = ["unshare", "--mount", "sh", "-ec", &(script + "exec \"$@\""), folder.path().to_str().unwrap()];
    let builder = agent::Builder::new(crate::FLOTILLA, &[format!("http://localhost:{port}")]);
    let builder = builder.with_launcher(&launcher.map(str::to_owned)).args(&["--peer-listen", "0.0.0.0:0"]);
    let (agent, [other], blob) = (builder.start(), site.agents(), site.cold_blob(4358, MIB));

    assert_eq!(agent.client().get("/v2/").status, 401);
    assert_eq!([&agent, &other].map(|it| source_of(it, APP, &blob)), [Source::Nodes, Source::Agents]);
}
