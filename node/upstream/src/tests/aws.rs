//! Tests the chain of AWS credentials against scripted servers on loopback. The default addresses of the metadata
//! services are only compared as text.

use std::{
    fs,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicU16, AtomicU64, Ordering},
    },
    time::Duration,
};

use flotilla_aws::kms::{DataKeyInput, Decrypt};
use flotilla_base::{Glob, Timestamp};
use flotilla_runtime::{Clock, Host};
use prometheus_client::registry::Registry;
use serde_json::json;
use tempfile::TempDir;
use url::Url;

use super::{
    HOST, TEST_TIMEOUT, elapse, name,
    server::{Reply, Request, Server},
    tag,
};
use crate::{
    Account, AuthFailure, AwsConfig, AwsError, AwsIdentity, AwsVariables, Credential, HostConfig, KeyServiceError,
    Resolver, UpstreamConfig, UpstreamError, Upstreams,
    aws::{metadata, source, sts},
};

const ROLE: &str = "arn:aws:iam::111122223333:role/cache";
const START: Timestamp = Timestamp(1_800_000_000_000);
const HOUR: Duration = Duration::from_secs(3600);
const KEYS: [(&str, &str); 2] = [("AWS_ACCESS_KEY_ID", "VARIABLE"), ("AWS_SECRET_ACCESS_KEY", "hunter2")];

/// A home folder and a clock.
struct Machine {
    home: TempDir,
    now: Arc<AtomicU64>,
}

impl Machine {
    fn new() -> Self {
        let home = TempDir::new().unwrap();
        fs::create_dir(home.path().join(".aws")).unwrap();
        Self { home, now: Arc::new(START.0.into()) }
    }

    fn write(&self, name: &str, content: impl AsRef<[u8]>) -> String {
        let path = self.home.path().join(name);
        fs::write(&path, content).unwrap();
        path.to_str().unwrap().to_owned()
    }

    fn advance(&self, seconds: u64) {
        self.now.fetch_add(seconds * 1000, Ordering::Relaxed);
    }

    fn config(&self, variables: &[(&str, &str)]) -> AwsConfig {
        let home = ("HOME", self.home.path().to_str().unwrap());
        AwsConfig { variables: variables.iter().copied().chain([home]).collect(), ..AwsConfig::default() }
    }

    fn upstreams(&self, config: UpstreamConfig) -> Upstreams {
        let host = Host { clock: Clock::Simulated(self.now.clone()), ..Host::system() };
        Upstreams::new(host, config, &mut Registry::default()).unwrap()
    }

    fn identity(&self, aws: AwsConfig) -> AwsIdentity {
        self.upstreams(UpstreamConfig { aws, ..UpstreamConfig::default() }).aws_identity(None)
    }

    async fn key_id(&self, variables: &[(&str, &str)]) -> Result<String, AwsError> {
        key_id(&self.identity(self.config(variables))).await
    }
}

async fn key_id(identity: &AwsIdentity) -> Result<String, AwsError> {
    identity.keys().await.map(|keys| keys.access_key_id)
}

fn profile(header: &str, id: &str) -> String {
    format!("[{header}]\naws_access_key_id = {id}\naws_secret_access_key = hunter2\n")
}

fn variables(pairs: &[(&str, &str)]) -> AwsVariables {
    pairs.iter().copied().collect()
}

fn json_keys(id: &str, expires: Timestamp) -> Reply {
    let keys =
        json!({"AccessKeyId": id, "SecretAccessKey": "hunter2", "Token": "t", "Expiration": expires.to_rfc3339()});
    Reply::ok(keys.to_string())
}

fn xml_keys(id: &str) -> Reply {
    let expires = START.plus(HOUR).to_rfc3339_ms();
    Reply::ok(format!(
        "<Response>\n<Credentials>\n<SessionToken>t</SessionToken><SecretAccessKey>hunter2</SecretAccessKey>\
         <Expiration>{expires}</Expiration><AccessKeyId>{id}</AccessKeyId></Credentials></Response>"
    ))
}

fn xml_error(status: u16, code: &str, message: &str) -> Reply {
    Reply::new(status).body(format!("<Error><Code>{code}</Code><Message>{message}</Message></Error>"))
}

fn member(request: &Request, name: &str) -> Option<String> {
    url::form_urlencoded::parse(request.body.as_bytes()).find(|(key, _)| key == name).map(|(_, value)| value.into())
}

fn is_signed(request: &Request, key_id: &str, scope: &str) -> bool {
    request.header("authorization").is_some_and(|text| text.contains(&format!("={key_id}/")) && text.contains(scope))
}

#[track_caller]
fn assert_unusable(outcome: Result<String, AwsError>, named: &str) {
    let is_named = |why: &str| why.contains(named) && !why.contains("hunter2");
    assert!(matches!(&outcome, Err(AwsError::Unusable(why)) if is_named(why)), "{named}: {outcome:?}");
}

#[tokio::test]
async fn sources_are_tried_in_the_order_of_the_sdks() {
    let server = Server::start(|request| match request.method.as_str() {
        "POST" => xml_keys("WEB"),
        _ => json_keys("POD", START.plus(HOUR)),
    })
    .await;
    let (machine, url) = (Machine::new(), server.url("/"));
    assert_unusable(machine.key_id(&[]).await, "aws.instance_role");
    let mut set = vec![("AWS_CONTAINER_CREDENTIALS_FULL_URI", url.as_str())];
    assert_eq!(machine.key_id(&set).await.unwrap(), "POD");
    machine.write(".aws/config", profile("default", "CONFIG") + &profile("profile other", "OTHER"));
    assert_eq!(machine.key_id(&set).await.unwrap(), "CONFIG");
    machine.write(".aws/credentials", profile("default", "SHARED"));
    assert_eq!(machine.key_id(&set).await.unwrap(), "SHARED");
    set.push(("AWS_PROFILE", "other"));
    assert_eq!(machine.key_id(&set).await.unwrap(), "OTHER");
    let token = machine.write("token", "jwt");
    set.extend([("AWS_WEB_IDENTITY_TOKEN_FILE", &*token), ("AWS_ROLE_ARN", ROLE), ("AWS_ENDPOINT_URL_STS", &url)]);
    assert_eq!(machine.key_id(&set).await.unwrap(), "WEB");
    set.extend(KEYS);
    assert_eq!(machine.key_id(&set).await.unwrap(), "VARIABLE");

    let mut aws = AwsConfig { profile: Some("other".into()), ..machine.config(&set) };
    assert_eq!(key_id(&machine.identity(aws.clone())).await.unwrap(), "OTHER");
    let file = PathBuf::from(machine.write("own", profile("default", "OWN") + &profile("other", "NAMED")));
    aws.credentials_file = Some(file.clone());
    let upstreams = machine.upstreams(UpstreamConfig { aws, ..UpstreamConfig::default() });
    assert_eq!(key_id(&upstreams.aws_identity(None)).await.unwrap(), "NAMED");
    assert_eq!(key_id(&upstreams.aws_identity(Some(&file))).await.unwrap(), "OWN");
}

#[tokio::test]
async fn a_broken_source_is_named_and_never_gives_way_to_the_next() {
    let server = Server::start(|_| json_keys("POD", START.plus(HOUR))).await;
    let (machine, url) = (Machine::new(), server.url("/"));
    let next = ("AWS_CONTAINER_CREDENTIALS_FULL_URI", url.as_str());
    for (variable, named) in [
        (KEYS[1], "AWS_ACCESS_KEY_ID is not"),
        (("AWS_PROFILE", "gone"), "profile [gone]"),
        (("AWS_WEB_IDENTITY_TOKEN_FILE", "/nowhere"), "AWS_ROLE_ARN"),
        (("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", "/nowhere"), "cannot read /nowhere"),
        (("AWS_CONTAINER_AUTHORIZATION_TOKEN", "hunter2\nx"), "single line"),
    ] {
        assert_unusable(machine.key_id(&[variable, next]).await, named);
    }
    for (keys, named) in [
        ("aws_access_key_id = a", "aws_secret_access_key is not"),
        ("sso_session = a", "export-credentials"),
        ("role_arn = a", "source_profile"),
        ("role_arn = a\nsource_profile = b\n[b]\nrole_arn = a\nsource_profile = default", "circle"),
        ("credential_process = /nowhere hunter2", "'/nowhere' cannot be run"),
        ("credential_process = sh -c 'echo hunter2; exit 3'", "exit status: 3"),
        ("credential_process = echo hunter2", "JSON"),
        (r#"credential_process = echo '{"Version": 1, "SecretAccessKey": "hunter2"}'"#, "no AccessKeyId"),
        ("credential_process = yes hunter2", "more than 64 KiB"),
    ] {
        machine.write(".aws/config", format!("[default]\n{keys}"));
        assert_unusable(machine.key_id(&[next]).await, named);
    }
    assert_eq!(server.log().len(), 0);
}

#[tokio::test]
async fn a_file_is_read_again_and_may_come_from_windows() {
    let machine = Machine::new();
    machine.write(".aws/credentials", profile("default", "OLD"));
    let identity = machine.identity(machine.config(&[]));
    assert_eq!(key_id(&identity).await.unwrap(), "OLD");
    let text = format!("\u{feff}# keys\n{}", profile("default", "NEW")).replace('\n', "\r\n");
    machine.write(".aws/credentials", text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>());
    machine.advance(1);
    assert_eq!(key_id(&identity).await.unwrap(), "NEW");
}

#[tokio::test]
async fn a_credential_process_gives_keys_and_is_stopped_if_it_hangs() {
    let machine = Machine::new();
    let keys =
        json!({"Version": 1, "AccessKeyId": "RUN", "SecretAccessKey": "s", "SessionToken": "t", "Expiration": null});
    let file = machine.write("my keys", format!("\u{feff}{keys}\r\n"));
    machine.write(".aws/credentials", format!("[default]\ncredential_process = cat \"{file}\""));
    let keys = machine.identity(machine.config(&[])).keys().await.unwrap();
    assert_eq!((keys.access_key_id.as_str(), keys.session_token.unwrap().expose()), ("RUN", &b"t"[..]));

    let started = machine.home.path().join("started");
    let line = format!("credential_process = sh -c 'touch {}; exec sleep 100'", started.display());
    machine.write(".aws/credentials", format!("[default]\n{line}"));
    let wait_out = async {
        while !started.exists() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        elapse(Duration::from_secs(30)).await;
    };
    let (outcome, ()) = tokio::join!(machine.key_id(&[]), wait_out);
    assert!(matches!(&outcome, Err(AwsError::Unavailable(why)) if why.contains("within 30 s")), "{outcome:?}");
}

#[tokio::test]
async fn a_web_identity_token_is_exchanged_and_a_refusal_is_no_outage() {
    let server = Server::start(|request| match member(request, "WebIdentityToken").unwrap().as_str() {
        "good+token" => xml_keys("WEB"),
        "throttled" => xml_error(400, "Throttling", "slow down"),
        "down" => Reply::new(503),
        token => xml_error(400, "InvalidIdentityToken", &format!("&lt;{token}&gt; is wrong")),
    })
    .await;
    let (machine, url) = (Machine::new(), server.url("/"));
    let file = machine.write("token", "good+token\n");
    let set = [("AWS_WEB_IDENTITY_TOKEN_FILE", &*file), ("AWS_ROLE_ARN", ROLE), ("AWS_ENDPOINT_URL_STS", &url)];
    let identity = machine.identity(machine.config(&set));
    assert_eq!(key_id(&identity).await.unwrap(), "WEB");
    let request = &server.log()[0];
    let members = ["Action", "Version", "RoleArn", "RoleSessionName"].map(|name| member(request, name).unwrap());
    assert_eq!(members, ["AssumeRoleWithWebIdentity", "2011-06-15", ROLE, "flotilla"]);
    assert_eq!(request.header("authorization"), None);
    for (token, is_outage) in [("throttled", true), ("down", true), ("the-secret-token", false)] {
        machine.write("token", token);
        machine.advance(3600);
        match key_id(&identity).await.unwrap_err() {
            AwsError::Busy(_) if is_outage => {}
            AwsError::Rejected(why) if !is_outage => assert!(why.ends_with("Token <(hidden)> is wrong"), "{why}"),
            other => panic!("{token}: {other}"),
        }
    }
}

#[tokio::test]
async fn a_profile_assumes_its_role_with_the_keys_of_its_source() {
    let server = Server::start(|_| xml_keys("ROLE")).await;
    let machine = Machine::new();
    let role = format!("[default]\nrole_arn = {ROLE}\nsource_profile = base\nexternal_id = x\n");
    machine.write(".aws/config", role + &profile("profile base", "BASE"));
    let set = [("AWS_ENDPOINT_URL_STS", &*server.url("/")), ("AWS_REGION", "eu-west-1")];
    assert_eq!(machine.key_id(&set).await.unwrap(), "ROLE");
    let request = &server.log()[0];
    assert!(is_signed(request, "BASE", "/eu-west-1/sts/"), "{request:?}");
    assert_eq!(["Action", "ExternalId"].map(|name| member(request, name).unwrap()), ["AssumeRole", "x"]);
    assert_unusable(machine.key_id(&[("AWS_ENDPOINT_URL_STS", "http://sts.example")]).await, "allow_hosts");
}

#[test]
fn sts_is_chosen_by_the_region_and_the_partition_of_the_role() {
    for (partition, region, host) in [
        ("aws", "", "sts.us-east-1.amazonaws.com"),
        ("aws", "eu-west-1", "sts.eu-west-1.amazonaws.com"),
        ("aws", "auto", "sts.us-east-1.amazonaws.com"),
        ("aws", "a-b-c.example/", "sts.us-east-1.amazonaws.com"),
        ("aws-cn", "cn-northwest-1", "sts.cn-northwest-1.amazonaws.com.cn"),
        ("aws-cn", "eu-west-1", "sts.cn-north-1.amazonaws.com.cn"),
        ("aws-us-gov", "", "sts.us-gov-west-1.amazonaws.com"),
    ] {
        let set = Machine::new().config(&[("AWS_REGION", region), ("AWS_ENDPOINT_URL", "http://registry.example")]);
        let (url, region) = sts::endpoint(&set, &format!("arn:{partition}:iam::111122223333:role/a")).unwrap();
        assert_eq!((url.as_str(), Some(&*region)), (&*format!("https://{host}/"), host.split('.').nth(1)));
    }
    let fips = Machine::new().config(&[("AWS_USE_FIPS_ENDPOINT", "true")]);
    assert_eq!(sts::endpoint(&fips, ROLE).unwrap().0.as_str(), "https://sts-fips.us-east-1.amazonaws.com/");
    assert!(sts::endpoint(&AwsConfig::default(), "role").unwrap_err().contains("AWS_ENDPOINT_URL_STS"));
}

#[test]
fn a_container_endpoint_must_be_one_that_the_sdks_allow() {
    let url = |form: &str, value| {
        let set = variables(&[(&format!("AWS_CONTAINER_CREDENTIALS_{form}_URI"), value)]);
        metadata::container_url(&set).ok().flatten().map(String::from)
    };
    assert_eq!(url("RELATIVE", "/v2/a").unwrap(), "http://169.254.170.2/v2/a");
    assert_eq!((url("RELATIVE", "@a.example/"), url("RELATIVE", "3/")), (None, None));
    for good in ["http://169.254.170.23/v1", "http://[fd00:ec2::23]/v1", "http://localhost:1/", "https://a.example/"] {
        assert_eq!(url("FULL", good).as_deref(), Some(good));
    }
    for bad in ["http://a.example/", "http://169.254.169.254/", "http://localhost.example/", "file:///a", "a"] {
        assert_eq!(url("FULL", bad), None, "{bad}");
    }
}

#[test]
fn the_instance_role_is_chosen_only_if_the_setting_asks_for_it() {
    let machine = Machine::new();
    let choose = |instance_role, set: &[(&str, &str)]| match source::choose(
        &AwsConfig { instance_role, ..machine.config(set) },
        None,
    ) {
        Ok(source::Source::Instance(url)) => url.to_string(),
        other => other.unwrap_err(),
    };
    assert_eq!(choose(true, &[]), "http://169.254.169.254/");
    assert_eq!(choose(true, &[("AWS_EC2_METADATA_SERVICE_ENDPOINT_MODE", "IPv6")]), "http://[fd00:ec2::254]/");
    assert!(choose(true, &[("AWS_EC2_METADATA_DISABLED", "True")]).contains("DISABLED"));
    assert!(
        choose(false, &[("AWS_EC2_METADATA_SERVICE_ENDPOINT", "http://127.0.0.1:1")]).contains("aws.instance_role")
    );
    machine.write(".aws/config", "[default]\nrole_arn = a\ncredential_source = Ec2InstanceMetadata");
    assert!(choose(false, &[]).contains("aws.instance_role"));
}

#[tokio::test]
async fn the_instance_role_is_fetched_with_a_session_token_and_never_through_a_proxy() {
    let server = Server::start(|request| {
        let has_token = request.header("x-aws-ec2-metadata-token") == Some("session");
        let has_ttl = request.header("x-aws-ec2-metadata-token-ttl-seconds").is_some();
        match (request.method.as_str(), request.target.as_str(), request.nth) {
            ("PUT", "/latest/api/token", _) if has_ttl => Reply::ok("session"),
            ("GET", "/latest/meta-data/iam/security-credentials/", 0 | 1) if has_token => Reply::ok("node\n"),
            ("GET", "/latest/meta-data/iam/security-credentials/node", 0) if has_token => json_keys("EC2", START),
            (_, _, 1) => Reply::ok(r#"{"Code": "AssumeRoleUnauthorizedAccess", "Message": "no"}"#),
            _ => Reply::new(404),
        }
    })
    .await;
    let (machine, proxy, address) = (Machine::new(), Server::start(|_| Reply::new(502)).await, server.address());
    // A loopback address is never proxied, so the mock needs a name.
    let endpoint = format!("http://metadata.test:{}", address.port());
    let aws = AwsConfig { instance_role: true, ..machine.config(&[("AWS_EC2_METADATA_SERVICE_ENDPOINT", &endpoint)]) };
    let (http_proxy, resolver) =
        (Some(proxy.url("").into()), Resolver::Scripted(Arc::new(move |_| vec![address.ip()])));
    let config = UpstreamConfig { aws, http_proxy, resolver, ..UpstreamConfig::default() };
    let identity = machine.upstreams(config).aws_identity(None);
    assert_eq!(key_id(&identity).await.unwrap(), "EC2");
    machine.advance(1);
    assert!(matches!(key_id(&identity).await, Err(AwsError::Rejected(why)) if why.contains("Unauthorized")));
    machine.advance(1);
    assert_unusable(key_id(&identity).await, "has no role");
    assert_eq!(proxy.log().len(), 0);
}

#[tokio::test]
async fn keys_are_renewed_once_and_early_and_outlast_a_failed_renewal() {
    let (machine, status) = (Machine::new(), Arc::new(AtomicU16::new(200)));
    let (now, answer) = (machine.now.clone(), status.clone());
    let server = Server::start(move |request| match answer.load(Ordering::Relaxed) {
        200 => json_keys(&format!("K{}", request.nth), Timestamp(now.load(Ordering::Relaxed)).plus(HOUR)),
        status => Reply::new(status),
    })
    .await;
    let (url, token) = (server.url("/v1/credentials"), machine.write("token", "first"));
    let set = [("AWS_CONTAINER_CREDENTIALS_FULL_URI", &*url), ("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", &token)];
    let identity = machine.identity(machine.config(&set));
    let ten_get = async |expected: &str| {
        let all = futures_util::future::join_all((0..10).map(|_| key_id(&identity))).await;
        assert!(all.iter().all(|id| id.as_deref() == Ok(expected)), "{all:?}");
    };
    ten_get("K0").await;
    machine.advance(44 * 60);
    ten_get("K0").await;
    assert_eq!(server.log().len(), 1);

    machine.write("token", "second");
    machine.advance(2 * 60);
    assert_eq!(key_id(&identity).await.unwrap(), "K0", "nobody waits for an early renewal");
    let renewed = async {
        while key_id(&identity).await.unwrap() != "K1" {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, renewed).await.unwrap();
    let tokens: Vec<_> = server.log().iter().map(|request| request.headers["authorization"].clone()).collect();
    assert_eq!(tokens, ["first", "second"]);

    status.store(500, Ordering::Relaxed);
    machine.advance(3600 - 30);
    ten_get("K1").await;
    ten_get("K1").await;
    assert_eq!(server.log().len(), 3, "a failed renewal is not repeated at once");
    machine.advance(30);
    assert!(matches!(key_id(&identity).await, Err(AwsError::Busy(_))));
    status.store(200, Ordering::Relaxed);
    machine.advance(1);
    ten_get("K4").await;
}

#[tokio::test]
async fn the_key_service_tells_rejected_credentials_from_a_refused_key_and_an_outage() {
    let codes = ["UnrecognizedClientException", "ExpiredTokenException", "DisabledException", "ThrottlingException"];
    let server =
        Server::start(move |request| Reply::new(400).body(json!({"__type": codes[request.nth]}).to_string())).await;
    let (machine, allow_hosts) = (Machine::new(), vec![server.address().to_string()]);
    let call = async |set: &[(&str, &str)]| {
        let config =
            UpstreamConfig { aws: machine.config(set), allow_hosts: allow_hosts.clone(), ..Default::default() };
        let upstreams = machine.upstreams(config);
        let service = upstreams.key_service(&server.url("/"), "eu-west-1", upstreams.aws_identity(None)).unwrap();
        service.call::<Decrypt>(&DataKeyInput::default()).await.map(drop).unwrap_err()
    };
    assert!(matches!(call(&[]).await, KeyServiceError::Credentials(why) if why.contains("none were found")));
    for _ in 0..2 {
        assert!(matches!(call(&KEYS).await, KeyServiceError::Credentials(why) if why.contains("rejected")));
    }
    assert!(matches!(call(&KEYS).await, KeyServiceError::Closed(_)));
    assert!(matches!(call(&KEYS).await, KeyServiceError::Unreachable(_)));
}

#[tokio::test]
async fn ecr_sees_only_the_keys_of_the_role_and_never_those_of_the_node() {
    let sts = Server::start(|request| match member(request, "RoleArn").unwrap().strip_prefix(ROLE) {
        Some("") => xml_keys("ROLE"),
        Some("-down") => Reply::new(503),
        _ => xml_error(403, "AccessDenied", "not authorized"),
    })
    .await;
    let ecr = Server::start(|request| match request.header("authorization") {
        _ if request.method == "POST" => {
            let data = json!({"authorizationToken": "QVdTOnA=", "expiresAt": START.plus(HOUR).seconds()});
            Reply::ok(json!({"authorizationData": [data]}).to_string())
        }
        Some("Basic QVdTOnA=") => Reply::ok("{}"),
        _ => Reply::new(401).header("WWW-Authenticate", "Basic realm=\"x\""),
    })
    .await;
    let (machine, sts_url, url) = (Machine::new(), sts.url("/"), Url::parse(&ecr.url("")).ok());
    let pull = async |host: &str, role: &str, keys: &[(&str, &str)]| {
        let set = [keys, &[("AWS_ENDPOINT_URL_STS", &sts_url)]].concat();
        let aws = AwsConfig { allowed_roles: vec![Glob(format!("{ROLE}*"))], ..machine.config(&set) };
        let ecr_endpoint = url.clone().filter(|_| host != HOST);
        let hosts = [(host.to_owned(), HostConfig { base_url: url.clone(), ecr_endpoint, ..HostConfig::default() })];
        let upstreams = machine.upstreams(UpstreamConfig { aws, hosts: hosts.into(), ..UpstreamConfig::default() });
        assert!(upstreams.aws_role("arn:aws:iam::111122223333:role/admin").is_none());
        let credential = Some(Credential::Role(upstreams.aws_role(&format!("{ROLE}{role}")).unwrap()));
        let outcome = upstreams.client(&Account { host: host.to_owned(), credential }).head(&name(), &tag()).await;
        outcome.map(drop).map_err(|error| match error {
            UpstreamError::Unauthorized { reason, .. } => Some(reason),
            UpstreamError::Unavailable { .. } => None,
            other => panic!("{other}"),
        })
    };
    let dual_stack = "123456789012.dkr-ecr.eu-west-1.on.aws";
    assert_eq!(pull(HOST, "", &KEYS).await, Err(Some(AuthFailure::NotEcr)));
    assert_eq!(pull(dual_stack, "", &[]).await, Err(Some(AuthFailure::NoAwsIdentity)));
    assert_eq!(sts.log().len(), 0);
    assert_eq!(pull(dual_stack, "-denied", &KEYS).await, Err(Some(AuthFailure::RoleDenied)));
    assert_eq!(pull(dual_stack, "-down", &KEYS).await, Err(None));
    assert_eq!(pull(dual_stack, "", &KEYS).await, Ok(()));
    assert!(sts.log().iter().all(|request| is_signed(request, "VARIABLE", "/sts/")));
    let logins: Vec<_> = ecr.log().into_iter().filter(|request| request.method == "POST").collect();
    assert!(matches!(&logins[..], [login] if is_signed(login, "ROLE", "/eu-west-1/ecr/")), "{logins:?}");
}
