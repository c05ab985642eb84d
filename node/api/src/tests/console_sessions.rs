//! Tests the sessions and links of the web console, below its HTTP layer.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use base64::{Engine, prelude::BASE64_STANDARD};
use flotilla_aws::{
    Service::{Ecr, Flotilla},
    ecr::NoInput,
    flotilla::{CreateConsoleLink, GetStatus, GetStatusInput, ListAuditRecords, ListAuditRecordsInput},
    iam,
    sigv4::Credentials,
    sts::{AssumeRole, AssumeRoleInput},
};
use flotilla_base::{RequestId, Secret};
use flotilla_registry::access::{Action, PrincipalArn, Resource};
use flotilla_runtime::{Clock, Host};
use flotilla_server::{BoundListeners, HttpConfig, ListenersConfig};
use flotilla_service::{AccessConfig, Caller, ConsoleSignInError};
use serde_json::json;

use super::{
    iam::{PULL, key, user},
    sessions::{assume, assumed_role, keys_of},
    world::{ACCOUNT, KEY_ID, SECRET, World, basic, long_term_credentials},
};

const MINUTE_MS: u64 = 60_000;

fn visitor(address: &str) -> Caller {
    Caller { source_ip: address.parse().ok(), ..Caller::internal(PrincipalArn::anonymous(), RequestId(1)) }
}

fn root() -> Credentials {
    long_term_credentials((KEY_ID, SECRET))
}

async fn sign_in(world: &World, (id, secret): (&str, &str)) -> Result<String, ConsoleSignInError> {
    Ok(world.services.console.sign_in(&visitor("192.0.2.1"), id, secret).await?.token)
}

async fn redeem(world: &World, token: &str) -> Result<String, ConsoleSignInError> {
    Ok(world.services.console.redeem_link(&visitor("192.0.2.1"), token).await?.token)
}

async fn resume(world: &World, token: &str) -> Option<Caller> {
    world.services.console.resume(&visitor("192.0.2.2"), token).await.unwrap()
}

async fn sign_out(world: &World, token: &str) {
    world.services.console.sign_out(&visitor("192.0.2.2"), token).await.unwrap();
}

/// Creates a link, and returns its token.
async fn link(world: &World, keys: &Credentials) -> String {
    let url = world.call_with::<CreateConsoleLink>(keys, &NoInput {}).await.unwrap().url.0.clone();
    url.strip_prefix(&format!("http://{}/console/link?token=", world.to)).unwrap().to_owned()
}

async fn with_clock() -> (World, Arc<AtomicU64>) {
    let clock = Arc::new(AtomicU64::new(Host::system().clock.now().0));
    let host = Host { clock: Clock::Simulated(clock.clone()), ..Host::system() };
    (World::open(host, AccessConfig::default(), |listeners| listeners).await, clock)
}

#[tokio::test]
async fn a_session_acts_as_its_key_until_sign_out_and_is_audited() {
    let world = World::new(false).await;
    assert!(matches!(sign_in(&world, (KEY_ID, "wrong")).await, Err(ConsoleSignInError::Wrong)));
    let first = sign_in(&world, (KEY_ID, SECRET)).await.unwrap();
    let second = sign_in(&world, (KEY_ID, SECRET)).await.unwrap();
    let caller = resume(&world, &first).await.unwrap();
    assert!(caller.principal.is_root(ACCOUNT) && caller.session.is_none());
    assert_eq!((caller.access_key.as_deref(), caller.region.as_deref()), (Some(KEY_ID), Some("eu-central-1")));
    assert_eq!(caller.source_ip, "192.0.2.2".parse().ok());
    for token in [&first, &first, "nonsense"] {
        sign_out(&world, token).await;
    }
    assert!(resume(&world, &first).await.is_none() && resume(&world, &second).await.is_some());

    // Asking what a caller may do leaves no record.
    assert!(!world.services.access.would_allow(&visitor("192.0.2.1"), Action("ecr:PutImage"), &Resource::Registry));
    assert!(world.services.access.would_allow(&caller, Action("ecr:PutImage"), &Resource::Registry));
    let mut records = world.call::<ListAuditRecords>(&ListAuditRecordsInput::default()).await.unwrap().audit_records;
    records.retain(|record| record.source_ip.as_deref() != Some("127.0.0.1"));
    assert!(records.iter().all(|record| record.access_key_id.as_deref() == Some(KEY_ID)), "{records:?}");
    let mut seen: Vec<_> = records.iter().map(|it| it.action.as_deref().unwrap_or(&it.outcome)).collect();
    seen.sort_unstable();
    assert_eq!(seen, ["WRONG_KEY", "flotilla:ConsoleSignIn", "flotilla:ConsoleSignIn", "flotilla:ConsoleSignOut"]);
}

#[tokio::test]
async fn disabling_a_key_ends_its_sessions_and_links_for_good() {
    let world = World::new(false).await;
    user(&world, "dev").await;
    let (id, secret) = key(&world, "dev").await;
    let session = sign_in(&world, (&id, &secret)).await.unwrap();
    let link = link(&world, &long_term_credentials((&id, &secret))).await;
    for status in ["Inactive", "Active"] {
        let input = json!({ "UserName": "dev", "AccessKeyId": id, "Status": status });
        world.call::<iam::UpdateAccessKey>(&serde_json::from_value(input).unwrap()).await.unwrap();
        assert!(resume(&world, &session).await.is_none(), "{status}");
        assert!(matches!(redeem(&world, &link).await, Err(ConsoleSignInError::InvalidLink)), "{status}");
        assert_eq!(sign_in(&world, (&id, &secret)).await.is_ok(), status == "Active");
    }
    let session = sign_in(&world, (&id, &secret)).await.unwrap();
    world.json(Flotilla, "DeleteAccessKey", json!({ "accessKeyId": id })).await;
    assert!(resume(&world, &session).await.is_none());
}

#[tokio::test]
async fn a_link_lasts_15_minutes_and_its_session_12_hours() {
    let (world, clock) = with_clock().await;
    let (early, late) = (link(&world, &root()).await, link(&world, &root()).await);
    clock.fetch_add(15 * MINUTE_MS - 1, Ordering::Relaxed);
    let session = redeem(&world, &early).await.unwrap();
    clock.fetch_add(1, Ordering::Relaxed);
    assert!(matches!(redeem(&world, &late).await, Err(ConsoleSignInError::InvalidLink)));
    clock.fetch_add(12 * 60 * MINUTE_MS - 2, Ordering::Relaxed);
    assert!(resume(&world, &session).await.is_some());
    clock.fetch_add(1, Ordering::Relaxed);
    assert!(resume(&world, &session).await.is_none());
}

#[tokio::test]
async fn a_link_works_once_even_in_a_race() {
    let world = World::new(false).await;
    let token = link(&world, &root()).await;
    let outcomes: [_; 3] = tokio::join!(redeem(&world, &token), redeem(&world, &token), redeem(&world, &token)).into();
    assert_eq!(outcomes.iter().filter(|it| matches!(it, Err(ConsoleSignInError::InvalidLink))).count(), 2);
    let session = outcomes.into_iter().find_map(Result::ok).unwrap();
    assert_eq!(resume(&world, &session).await.unwrap().access_key.as_deref(), Some(KEY_ID));
    assert!(matches!(redeem(&world, &token).await, Err(ConsoleSignInError::InvalidLink)));
}

#[tokio::test]
async fn a_links_session_inherits_the_role_the_session_policy_and_the_end() {
    let (world, _) = with_clock().await;
    let ((id, secret), role, _) = assumed_role(&world).await;
    let input = AssumeRoleInput { policy: Some(PULL.into()), ..assume(&role) };
    let keys = keys_of(&world.call_as::<AssumeRole>((&id, &secret), &input).await.unwrap().credentials);
    let session = world.services.console.redeem_link(&visitor("192.0.2.1"), &link(&world, &keys).await).await.unwrap();
    assert_eq!(session.expires_at.0 - session.issued_at.0, 60 * MINUTE_MS);
    let caller = resume(&world, &session.token).await.unwrap();
    assert_eq!(caller.principal.0, format!("arn:aws:sts::{ACCOUNT}:assumed-role/ci/me"));
    assert_eq!((caller.access_key, caller.session_policy.as_deref()), (Some(keys.access_key_id), Some(PULL)));
    assert!(caller.session.is_some());
    world.call::<iam::DeleteRole>(&serde_json::from_value(json!({ "RoleName": "ci" })).unwrap()).await.unwrap();
    assert!(resume(&world, &session.token).await.is_none());
}

#[tokio::test]
async fn console_tokens_and_other_credentials_are_not_interchangeable() {
    let world = World::new(false).await;
    let (session, link) = (sign_in(&world, (KEY_ID, SECRET)).await.unwrap(), link(&world, &root()).await);
    for token in [&session, &link] {
        for line in [basic("AWS", token), basic(KEY_ID, token), format!("Authorization: Bearer {token}")] {
            assert_eq!(world.get("/v2/", &[&line]).await.status, 401);
        }
        let keys = Credentials { session_token: Some(Secret::from(token.clone())), ..root() };
        let refused = world.call_with::<GetStatus>(&keys, &GetStatusInput::default()).await.unwrap_err();
        assert_eq!(refused.code, "UnrecognizedClientException");
    }
    let reply = world.json(Ecr, "GetAuthorizationToken", json!({})).await;
    let login = BASE64_STANDARD.decode(reply["authorizationData"][0]["authorizationToken"].as_str().unwrap()).unwrap();
    let login = str::from_utf8(&login).unwrap().strip_prefix("AWS:").unwrap();
    assert_eq!(world.get("/v2/", &[&basic("AWS", login)]).await.status, 200);
    assert!(matches!(sign_in(&world, ("AWS", login)).await, Err(ConsoleSignInError::Wrong)));
    let temporary = assumed_role(&world).await.2.session_token.unwrap();
    let temporary = str::from_utf8(temporary.expose()).unwrap();
    for token in [login, temporary, &link] {
        assert!(resume(&world, token).await.is_none());
    }
    for token in [login, temporary, &session] {
        assert!(matches!(redeem(&world, token).await, Err(ConsoleSignInError::InvalidLink)));
    }
}

#[tokio::test]
async fn ten_failures_lock_an_address_out_and_successes_do_not_count() {
    let world = World::new(false).await;
    let token = link(&world, &root()).await;
    for _ in 0..5 {
        assert!(matches!(sign_in(&world, (KEY_ID, "wrong")).await, Err(ConsoleSignInError::Wrong)));
        sign_in(&world, (KEY_ID, SECRET)).await.unwrap();
        assert!(matches!(redeem(&world, "wrong").await, Err(ConsoleSignInError::InvalidLink)));
    }
    for refused in [sign_in(&world, (KEY_ID, SECRET)).await, redeem(&world, &token).await] {
        assert!(matches!(refused, Err(ConsoleSignInError::TooManyAttempts { .. })));
    }
    assert!(world.services.console.redeem_link(&visitor("192.0.2.9"), &token).await.is_ok());
}

#[tokio::test]
async fn below_level_10_keys_sign_in_and_links_are_refused() {
    let world = World::at_level(9, Host::system(), AccessConfig::default(), |listeners| listeners).await;
    let session = sign_in(&world, (KEY_ID, SECRET)).await.unwrap();
    assert!(resume(&world, &session).await.is_some());
    assert!(
        !world.services.console.sign_out(&visitor("192.0.2.2"), &session).await.unwrap(),
        "a sign-out must not be recorded below level 10"
    );
    let refused = world.call::<CreateConsoleLink>(&NoInput {}).await.unwrap_err();
    assert!(refused.message.contains("flotilla upgrade finalize"), "{refused:?}");
}

#[tokio::test]
async fn no_link_is_made_that_the_console_would_refuse() {
    let link = async |change: fn(&mut HttpConfig)| {
        let world = World::with(false, |mut listeners| {
            change(&mut listeners.http);
            listeners
        });
        world.await.call::<CreateConsoleLink>(&NoInput {}).await
    };
    let refused = link(|http| http.console = false).await.unwrap_err();
    assert!(refused.message.contains("`http.console`"), "{refused:?}");
    let url = link(|http| http.public_url = Some("http://r.example".into())).await.unwrap().url;
    assert!(url.0.starts_with("http://127.0.0.1:"), "a caller on loopback needs no plain public URL");
}

#[tokio::test]
async fn a_link_from_the_socket_uses_an_address_at_which_a_browser_can_sign_in() {
    for (public_url, expected) in
        [("https://r.example", "https://r.example"), ("http://r.example", "http://127.0.0.1:")]
    {
        let (listen, public_url) = (vec!["0.0.0.0:0".parse().unwrap()], Some(public_url.into()));
        let http = HttpConfig { listen, public_url, ..HttpConfig::default() };
        let bound = BoundListeners::bind(ListenersConfig { http, ..ListenersConfig::default() }).unwrap();
        assert!(bound.browser_url().unwrap().to_string().starts_with(expected));
        let has_public_link = expected.starts_with("https");
        assert_eq!(bound.forwarded_url().is_none(), has_public_link, "a usable public URL needs no forwarded port");
    }
}
