//! Tests of temporary STS credentials: how they are obtained, used and revoked.

use std::time::Duration;

use aws_lc_rs::{
    rand::SystemRandom,
    signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair},
};
use base64::{
    Engine,
    prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD},
};
use flotilla_aws::{
    Service,
    ecr::{GetAuthorizationToken, GetAuthorizationTokenInput, NoInput},
    flotilla::{EndSession, GetStatus, GetStatusInput},
    iam, json,
    sigv4::{self, Credentials},
    sts::{
        self, AssumeRole, AssumeRoleInput, GetCallerIdentity, GetCallerIdentityInput, GetSessionToken,
        GetSessionTokenInput,
    },
};
use flotilla_base::{RequestId, Secret};
use flotilla_registry::access::{Action, PrincipalArn};
use flotilla_runtime::Host;
use flotilla_server::test_client::send;
use flotilla_service::{AccessConfig, Caller, OidcIssuer};
use http::Request;

use super::{
    iam::{key, user},
    world::{ACCOUNT, KEY_ID, SECRET, World, basic},
};

pub(super) fn keys_of(credentials: &sts::Credentials) -> Credentials {
    Credentials {
        access_key_id: credentials.access_key_id.clone(),
        secret_access_key: Secret::from(credentials.secret_access_key.0.clone()),
        session_token: Some(Secret::from(credentials.session_token.0.clone())),
    }
}

/// Builds a trust policy for one principal, with a condition.
pub(super) fn trust(principal: &str, action: &str, condition: &str) -> String {
    format!(
        r#"{{"Version":"2012-10-17","Statement":[{{"Effect":"Allow","Principal":{principal},"Action":"{action}","Condition":{condition}}}]}}"#
    )
}

pub(super) async fn role(world: &World, name: &str, trust: String) -> iam::Role {
    let input = iam::CreateRoleInput {
        role_name: name.into(),
        assume_role_policy_document: trust,
        ..iam::CreateRoleInput::default()
    };
    world.call::<iam::CreateRole>(&input).await.unwrap().role
}

pub(super) fn assume(role: &iam::Role) -> AssumeRoleInput {
    AssumeRoleInput { role_arn: role.arn.clone(), role_session_name: "me".into(), ..AssumeRoleInput::default() }
}

async fn caller_arn(world: &World, keys: &Credentials) -> Result<String, String> {
    let identity = world.call_with::<GetCallerIdentity>(keys, &GetCallerIdentityInput {}).await;
    identity.map(|identity| identity.arn).map_err(|failure| failure.code)
}

/// Creates a user and a role, and assumes the role. Returns the user's access key, the role and the session
/// credentials.
pub(super) async fn assumed_role(world: &World) -> ((String, String), iam::Role, Credentials) {
    let dev = user(world, "dev").await;
    let pair = key(world, "dev").await;
    let role = role(world, "ci", trust(&format!(r#"{{"AWS":"{}"}}"#, dev.arn), "sts:AssumeRole", "{}")).await;
    let assumed_role = world.call_as::<AssumeRole>((&pair.0, &pair.1), &assume(&role)).await.unwrap();
    let arn = format!("arn:aws:sts::{ACCOUNT}:assumed-role/ci/me");
    assert_eq!(assumed_role.assumed_role_user.arn, arn);
    assert_eq!(assumed_role.assumed_role_user.assumed_role_id, format!("{}:me", role.role_id));
    let keys = keys_of(&assumed_role.credentials);
    assert_eq!(caller_arn(world, &keys).await, Ok(arn));
    (pair, role, keys)
}

#[tokio::test]
async fn only_trusted_principals_can_assume_a_role() {
    let world = World::new(false).await;
    let (_, role, keys) = assumed_role(&world).await;
    user(&world, "eve").await;
    let eve = key(&world, "eve").await;
    let refused = world.call_as::<AssumeRole>((&eve.0, &eve.1), &assume(&role)).await.unwrap_err();
    let text = format!(
        "User: arn:aws:iam::{ACCOUNT}:user/eve is not authorized to perform: sts:AssumeRole on resource: {}",
        role.arn
    );
    assert_eq!((refused.code.as_str(), refused.message), ("AccessDeniedException", text));
    let absent = AssumeRoleInput { role_arn: format!("{}x", role.arn), ..assume(&role) };
    let absent = world.call_as::<AssumeRole>((&eve.0, &eve.1), &absent).await.unwrap_err();
    assert_eq!(absent.code, "AccessDeniedException", "the refusal must not reveal that the role is missing");

    let external =
        trust(&format!(r#"{{"AWS":"{ACCOUNT}"}}"#), "sts:AssumeRole", r#"{"StringEquals":{"sts:ExternalId":"x1"}}"#);
    let partner = self::role(&world, "partner", external).await;
    let without = world.call::<AssumeRole>(&assume(&partner)).await.unwrap_err();
    assert_eq!(without.code, "AccessDeniedException");
    let with = AssumeRoleInput { external_id: Some("x1".into()), ..assume(&partner) };
    assert!(world.call::<AssumeRole>(&with).await.is_ok());
    let by_account = world.call_as::<AssumeRole>((&eve.0, &eve.1), &with).await.unwrap_err();
    assert_eq!(
        by_account.code, "AccessDeniedException",
        "a user of a trusted account must also need its own permission"
    );

    let long = AssumeRoleInput { duration_seconds: Some(7200), ..assume(&role) };
    assert_eq!(world.call_with::<AssumeRole>(&keys, &long).await.unwrap_err().code, "AccessDeniedException");
    let status = world.call_with::<GetStatus>(&keys, &GetStatusInput::default()).await.unwrap_err();
    assert_eq!(status.code, "AccessDeniedException", "a role without a policy must be denied");
}

#[tokio::test]
async fn a_session_is_revoked_with_its_key_or_role() {
    let world = World::new(false).await;
    let (pair, role, keys) = assumed_role(&world).await;
    let own = world.call_as::<GetSessionToken>((&pair.0, &pair.1), &GetSessionTokenInput::default()).await.unwrap();
    let own = keys_of(&own.credentials);
    assert_eq!(caller_arn(&world, &own).await, Ok(format!("arn:aws:iam::{ACCOUNT}:user/dev")));
    let again = world.call_with::<GetSessionToken>(&own, &GetSessionTokenInput::default()).await.unwrap_err();
    assert_eq!(again.code, "AccessDeniedException", "a session must not create another session");

    let gone = || Err("UnrecognizedClientException".to_owned());
    let update = iam::UpdateAccessKeyInput {
        user_name: Some("dev".into()),
        access_key_id: pair.0.clone(),
        status: iam::INACTIVE.into(),
    };
    world.call::<iam::UpdateAccessKey>(&update).await.unwrap();
    assert_eq!((caller_arn(&world, &keys).await, caller_arn(&world, &own).await), (gone(), gone()));

    let assumed_role = world.call::<AssumeRole>(&AssumeRoleInput { ..assume(&role) }).await;
    assert_eq!(
        assumed_role.unwrap_err().code,
        "AccessDeniedException",
        "root must not assume a role that does not trust it"
    );
    let open = self::role(&world, "open", trust(r#""*""#, "sts:AssumeRole", "{}")).await;
    let assumed_role = keys_of(&world.call::<AssumeRole>(&assume(&open)).await.unwrap().credentials);
    assert!(caller_arn(&world, &assumed_role).await.is_ok());
    world.call::<iam::DeleteRole>(&iam::RoleInput { role_name: "open".into() }).await.unwrap();
    assert_eq!(caller_arn(&world, &assumed_role).await, gone());
    self::role(&world, "open", trust(r#""*""#, "sts:AssumeRole", "{}")).await;
    assert_eq!(caller_arn(&world, &assumed_role).await, gone(), "recreating a role must not revive its sessions");
}

#[tokio::test]
async fn ending_a_session_ends_its_tokens_and_no_other_session() {
    let world = World::new(false).await;
    let open = role(&world, "open", trust(r#""*""#, "sts:AssumeRole", "{}")).await;
    let policy_arn = "arn:aws:iam::aws:policy/AdministratorAccess".to_owned();
    world.call::<iam::role::AttachRolePolicy>(&iam::role::PolicyAt { owner: "open".into(), policy_arn }).await.unwrap();
    // Sessions with one name end at the same time if they stem from a shorter one, or begin in the same millisecond.
    let short = AssumeRoleInput { duration_seconds: Some(900), role_session_name: "first".into(), ..assume(&open) };
    let first = keys_of(&world.call::<AssumeRole>(&short).await.unwrap().credentials);
    let begin = async || keys_of(&world.call_with::<AssumeRole>(&first, &assume(&open)).await.unwrap().credentials);
    let (ended, other) = (begin().await, begin().await);
    let login = world.call_with::<GetAuthorizationToken>(&ended, &GetAuthorizationTokenInput::default()).await.unwrap();
    let login = format!("Authorization: Basic {}", login.authorization_data[0].authorization_token);
    let reply: serde_json::Value = serde_json::from_slice(&world.get("/v2/token", &[&login]).await.body).unwrap();
    let bearer = format!("Authorization: Bearer {}", reply["token"].as_str().unwrap());
    assert_eq!(world.get("/v2/", &[&bearer]).await.status, 200);

    world.call_with::<EndSession>(&ended, &NoInput {}).await.unwrap();
    let works = async |keys| caller_arn(&world, &keys).await.is_ok();
    let sessions = [works(ended).await, works(other).await, works(begin().await).await];
    assert_eq!((sessions, world.get("/v2/", &[&bearer]).await.status), ([false, true, true], 401));
}

#[tokio::test]
async fn a_chain_of_sessions_ends_with_its_first_session_and_with_that_ones_role() {
    let world = World::new(false).await;
    let anyone = || trust(r#""*""#, "sts:AssumeRole", "{}");
    let (first, further) = (role(&world, "first", anyone()).await, role(&world, "further", anyone()).await);
    let begin_chain = async || {
        let mut chain = vec![keys_of(&world.call::<AssumeRole>(&assume(&first)).await.unwrap().credentials)];
        for at in 0..2 {
            let next = world.call_with::<AssumeRole>(&chain[at], &assume(&further)).await.unwrap();
            chain.push(keys_of(&next.credentials));
        }
        chain
    };
    let (ended, other) = (begin_chain().await, begin_chain().await);
    let works = async |keys| caller_arn(&world, keys).await.is_ok();
    world.call_with::<EndSession>(&ended[0], &NoInput {}).await.unwrap();
    assert_eq!([works(&ended[1]).await, works(&ended[2]).await, works(&other[2]).await], [false, false, true]);
    world.json(Service::Flotilla, "DeleteRoleWithPolicies", serde_json::json!({"roleName": "first"})).await;
    assert_eq!([works(&other[1]).await, works(&other[2]).await], [false, false]);
}

#[tokio::test]
async fn a_registry_login_is_revoked_with_its_session() {
    let world = World::new(false).await;
    let root = world.call::<GetSessionToken>(&GetSessionTokenInput::default()).await.unwrap();
    let keys = keys_of(&root.credentials);
    let data = world.call_with::<GetAuthorizationToken>(&keys, &GetAuthorizationTokenInput::default()).await.unwrap();
    let data = &data.authorization_data[0];
    assert!(data.expires_at <= root.credentials.expiration.0.seconds() + 1.0);
    let text = String::from_utf8(BASE64_STANDARD.decode(&data.authorization_token).unwrap()).unwrap();
    let (user, password) = text.split_once(':').unwrap();
    let login = basic(user, password);
    world.upstream.put_image("a/b", "v1", b"layer");
    assert_eq!(world.get("/v2/quay/a/b/manifests/v1", &[&login]).await.status, 200);
    let reply = world.get("/v2/token?scope=repository:quay/a/b:pull", &[&login]).await;
    let reply: serde_json::Value = serde_json::from_slice(&reply.body).unwrap();
    let bearer = format!("Authorization: Bearer {}", reply["token"].as_str().unwrap());
    assert_eq!(world.get("/v2/quay/a/b/manifests/v1", &[&bearer]).await.status, 200);

    // Create a second root key, and use it to disable the key that the session was derived from.
    let second = world.call::<iam::CreateAccessKey>(&iam::CreateAccessKeyInput::default()).await.unwrap().access_key;
    let pair = (second.access_key_id.as_str(), second.secret_access_key.0.as_str());
    let update =
        iam::UpdateAccessKeyInput { user_name: None, access_key_id: KEY_ID.into(), status: iam::INACTIVE.into() };
    world.call_as::<iam::UpdateAccessKey>(pair, &update).await.unwrap();
    for line in [&login, &bearer] {
        assert_eq!(world.get("/v2/quay/a/b/manifests/v1", &[line]).await.status, 401);
    }
}

#[tokio::test]
async fn session_keys_are_rejected_without_their_valid_token() {
    let world = World::new(false).await;
    let (_, _, keys) = assumed_role(&world).await;
    let unknown = || Err("UnrecognizedClientException".to_owned());
    assert_eq!(caller_arn(&world, &Credentials { session_token: None, ..keys.clone() }).await, unknown());
    let token = keys.session_token.as_ref().and_then(Secret::expose_str).unwrap().to_owned();
    for at in [0, token.len() / 2, token.len() - 2] {
        let mut letters = token.clone().into_bytes();
        letters[at] = if letters[at] == b'A' { b'B' } else { b'A' };
        let forged = Some(Secret::new(letters));
        assert_eq!(caller_arn(&world, &Credentials { session_token: forged, ..keys.clone() }).await, unknown(), "{at}");
    }
    // The token is rejected with another session's key id, a wrong secret, or a long-term key.
    let other = Credentials { access_key_id: "ASIA0000000000000000".into(), ..keys.clone() };
    assert_eq!(caller_arn(&world, &other).await, unknown());
    let other = Credentials { secret_access_key: Secret::from(SECRET.to_owned()), ..keys.clone() };
    assert_eq!(caller_arn(&world, &other).await, Err("InvalidSignatureException".into()));
    let other = Credentials { access_key_id: KEY_ID.into(), ..other };
    assert_eq!(caller_arn(&world, &other).await, unknown());

    // A login token is not accepted as a session token, and neither is an expired session token.
    let login = world.call::<GetAuthorizationToken>(&GetAuthorizationTokenInput::default()).await.unwrap();
    let login = BASE64_STANDARD.decode(&login.authorization_data[0].authorization_token).unwrap();
    let login = String::from_utf8(login).unwrap().split_off(4);
    assert_eq!(
        caller_arn(&world, &Credentials { session_token: Some(Secret::from(login)), ..keys.clone() }).await,
        unknown()
    );
    let caller =
        Caller { access_key: Some(KEY_ID.into()), ..Caller::internal(PrincipalArn::root(ACCOUNT), RequestId(1)) };
    let permit = world.services.access.allow_unchecked(&caller, Action("sts:GetSessionToken"));
    let ended = world.services.sessions.session_token(permit, Some(Duration::ZERO)).await.unwrap();
    let ended = Credentials {
        access_key_id: ended.id,
        secret_access_key: ended.secret,
        session_token: Some(Secret::from(ended.token)),
    };
    assert_eq!(caller_arn(&world, &ended).await, Err("ExpiredTokenException".into()));
}

/// Signs a request as a client would, applies `change` to its header lines, sends it and returns the error code.
async fn error_with_changed_headers(
    world: &World,
    keys: &Credentials,
    service: &str,
    change: impl FnOnce(&mut Vec<String>),
) -> String {
    let body = json::encode(&GetCallerIdentityInput {});
    let request = Request::post("/")
        .header("host", world.to.to_string())
        .header("content-type", "application/x-amz-json-1.1")
        .header("x-amz-target", <GetCallerIdentity as flotilla_aws::Operation>::target());
    let (mut head, ()) = request.body(()).unwrap().into_parts();
    sigv4::sign(&mut head, &body, keys, "us-west-2", service, world.host.clock.now()).unwrap();
    let mut lines: Vec<String> =
        head.headers.iter().map(|(name, value)| format!("{name}: {}", value.to_str().unwrap())).collect();
    change(&mut lines);
    let lines: Vec<&str> = lines.iter().map(String::as_str).collect();
    let reply = send(world.to, "POST", "/", &lines, &body).await;
    let error: flotilla_aws::ErrorBody = serde_json::from_slice(&reply.body).unwrap();
    error.code
}

#[tokio::test]
async fn a_session_token_must_be_signed_and_sent_only_once() {
    let world = World::new(false).await;
    let (_, _, keys) = assumed_role(&world).await;
    let token = keys.session_token.as_ref().and_then(Secret::expose_str).unwrap().to_owned();
    let line = format!("x-amz-security-token: {token}");
    let without = Credentials { session_token: None, ..keys.clone() };
    let unsigned = error_with_changed_headers(&world, &without, "sts", |lines| lines.push(line.clone())).await;
    assert_eq!(unsigned, "IncompleteSignatureException");
    let twice = error_with_changed_headers(&world, &keys, "sts", |lines| lines.push(line.clone())).await;
    assert_eq!(twice, "IncompleteSignatureException");
    assert_eq!(error_with_changed_headers(&world, &keys, "ecr", |_| {}).await, "InvalidSignatureException");
}

/// An OIDC token issuer whose public keys are in a JWKS file.
pub(super) struct Issuer {
    pair: EcdsaKeyPair,
    folder: tempfile::TempDir,
}

pub(super) const ISSUER: &str = "https://kubernetes.example/cluster";

impl Issuer {
    pub(super) fn new() -> Self {
        let document = EcdsaKeyPair::generate_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, &SystemRandom::new()).unwrap();
        let pair = EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, document.as_ref()).unwrap();
        let (x, y) = pair.public_key().as_ref()[1..].split_at(32);
        let coordinate = |bytes: &[u8]| BASE64_URL_SAFE_NO_PAD.encode(bytes);
        let keys = serde_json::json!({"keys": [
            {"kty": "oct", "k": "eA"},
            {"kty": "EC", "kid": "k1", "crv": "P-256", "x": coordinate(x), "y": coordinate(y)},
        ]});
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join("jwks.json"), keys.to_string()).unwrap();
        Self { pair, folder }
    }

    pub(super) fn config(&self) -> OidcIssuer {
        OidcIssuer {
            issuer: ISSUER.into(),
            audience: Some("flotilla".into()),
            jwks_file: Some(self.folder.path().join("jwks.json")),
            ..OidcIssuer::default()
        }
    }

    pub(super) fn token(&self, header: &serde_json::Value, claims: &serde_json::Value) -> String {
        let part = |part: &serde_json::Value| BASE64_URL_SAFE_NO_PAD.encode(part.to_string());
        let signed = format!("{}.{}", part(header), part(claims));
        let signature = self.pair.sign(&SystemRandom::new(), signed.as_bytes()).unwrap();
        format!("{signed}.{}", BASE64_URL_SAFE_NO_PAD.encode(signature))
    }
}

#[tokio::test]
async fn a_web_identity_token_assumes_a_role_that_trusts_its_subject() {
    let issuer = Issuer::new();
    let access = AccessConfig { oidc: vec![issuer.config()], ..AccessConfig::default() };
    let world = World::open(Host::system(), access, |listeners| listeners).await;
    let provider = format!(r#"{{"Federated":"arn:aws:iam::{ACCOUNT}:oidc-provider/kubernetes.example/cluster"}}"#);
    let subject = "system:serviceaccount:ci:builder";
    let condition = format!(
        r#"{{"StringEquals":{{"kubernetes.example/cluster:sub":"{subject}","kubernetes.example/cluster:aud":"flotilla"}}}}"#
    );
    let role = role(&world, "builder", trust(&provider, "sts:AssumeRoleWithWebIdentity", &condition)).await;
    let now = world.host.clock.now().seconds();
    let header = serde_json::json!({"alg": "ES256", "kid": "k1"});
    let claims = |subject: &str, audience: &str, exp: f64| serde_json::json!({"iss": ISSUER, "sub": subject, "aud": [audience], "exp": exp, "iat": now});
    let ask = async |token: &str| {
        let body = format!(
            "Action=AssumeRoleWithWebIdentity&Version=2011-06-15&RoleArn={}&RoleSessionName=pod&WebIdentityToken={token}",
            role.arn
        );
        let form = "Content-Type: application/x-www-form-urlencoded";
        send(world.to, "POST", "/", &[form], body.as_bytes()).await
    };
    let good = ask(&issuer.token(&header, &claims(subject, "flotilla", now + 600.0))).await;
    let text = good.text();
    assert_eq!(good.status, 200, "{text}");
    let member = |name: &str| {
        let rest = text.split(&format!("<{name}>")).nth(1).unwrap();
        rest.split("</").next().unwrap().to_owned()
    };
    let keys = Credentials {
        access_key_id: member("AccessKeyId"),
        secret_access_key: Secret::from(member("SecretAccessKey")),
        session_token: Some(Secret::from(member("SessionToken"))),
    };
    assert_eq!(caller_arn(&world, &keys).await, Ok(format!("arn:aws:sts::{ACCOUNT}:assumed-role/builder/pod")));

    let other = Issuer::new();
    let good_claims = claims(subject, "flotilla", now + 600.0);
    let none = serde_json::json!({"alg": "none", "kid": "k1"});
    let rs256 = serde_json::json!({"alg": "RS256", "kid": "k1"});
    for (token, code) in [
        (issuer.token(&header, &claims("system:serviceaccount:ci:other", "flotilla", now + 600.0)), "AccessDenied"),
        (issuer.token(&header, &claims(subject, "other", now + 600.0)), "InvalidIdentityToken"),
        (issuer.token(&header, &claims(subject, "flotilla", now - 1.0)), "ExpiredTokenException"),
        (other.token(&header, &good_claims), "InvalidIdentityToken"),
        (issuer.token(&none, &good_claims), "InvalidIdentityToken"),
        (issuer.token(&rs256, &good_claims), "InvalidIdentityToken"),
        ("a.b.c".to_owned(), "InvalidIdentityToken"),
    ] {
        let reply = ask(&token).await;
        let reply = reply.text();
        assert!(reply.contains(&format!("<Code>{code}</Code>")), "{code}: {reply}");
    }
    // Other STS operations still require a signature.
    let form = "Content-Type: application/x-www-form-urlencoded";
    let unsigned = send(world.to, "POST", "/", &[form], b"Action=GetCallerIdentity&Version=2011-06-15").await;
    assert!(unsigned.text().contains("<Code>MissingAuthenticationToken</Code>"), "{}", unsigned.text());
}
