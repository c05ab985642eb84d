//! Tests of mirror rules, which serve another registry's images under their unprefixed names.

use flotilla_aws::{
    ecr::{CreatePullThroughCacheRule, CreatePullThroughCacheRuleInput},
    flotilla::{CreateCacheRule, CreateCacheRuleInput, OptionsToSet},
    secretsmanager::{CreateSecret, CreateSecretInput, Sensitive},
};
use flotilla_registry::{
    Prefix,
    access::PrincipalArn,
    cache_rule::{CacheRule, CacheRuleOptions},
};
use flotilla_state::Op;

use super::world::{UPSTREAM, World};

/// Creates a default rule, as `flotilla dev` does. It mirrors its upstream host, and a user's rule with the same prefix
/// replaces it.
async fn default_rule(world: &World, prefix: &str) {
    let quay: Prefix = "quay".parse().unwrap();
    let quay = world.consensus.view().load().rules.get(&quay).unwrap().clone();
    let rule = CacheRule { prefix: prefix.parse().unwrap(), is_default: true, ..quay };
    let options = CacheRuleOptions { mirror: true, ..CacheRuleOptions::default() };
    let op = Op::CreateCacheRuleWithOptions { rule: Box::new(rule), options: Box::new(options) };
    world.consensus.propose(&PrincipalArn::system(), None, op).await.unwrap();
}

fn rule(prefix: &str, host: &str) -> CreatePullThroughCacheRuleInput {
    CreatePullThroughCacheRuleInput {
        ecr_repository_prefix: prefix.into(),
        upstream_registry_url: host.into(),
        ..Default::default()
    }
}

#[tokio::test]
async fn a_credentialed_rule_replacing_a_default_keeps_mirroring_but_denies_anonymous_callers() {
    const PLAIN: &str = "/v2/a/b/manifests/v1?ns=quay.io";
    let world = World::new(true).await;
    world.upstream.put_image("a/b", "v1", b"layer");
    default_rule(&world, "mine").await;
    assert_eq!(world.get(PLAIN, &[]).await.status, 200);

    let secret = CreateSecretInput {
        name: "ecr-pullthroughcache/mine".into(),
        secret_string: Some(Sensitive(r#"{"username":"u","accessToken":"t"}"#.to_owned())),
        ..Default::default()
    };
    let credential_arn = Some(world.call::<CreateSecret>(&secret).await.unwrap().arn);
    let own = CreatePullThroughCacheRuleInput { credential_arn, ..rule("mine", UPSTREAM) };
    world.call::<CreatePullThroughCacheRule>(&own).await.unwrap();
    let pulled = world.pull(PLAIN, &[]).await;
    assert_eq!(pulled.status, 200, "{}", pulled.text());
    assert_eq!(world.get(PLAIN, &[]).await.status, 401);
}

#[tokio::test]
async fn mirroring_is_not_inherited_for_another_host_or_if_switched_off() {
    let world = World::new(false).await;
    for (prefix, host, mirror, mirrors) in
        [("one", UPSTREAM, None, true), ("two", "ghcr.io", None, false), ("three", UPSTREAM, Some(false), false)]
    {
        default_rule(&world, prefix).await;
        let options = OptionsToSet { mirror, ..OptionsToSet::default() };
        let input = CreateCacheRuleInput { rule: rule(prefix, host), options };
        world.call::<CreateCacheRule>(&input).await.unwrap();
        let view = world.consensus.view().load();
        assert_eq!(view.rules.options(&prefix.parse().unwrap()).mirror, mirrors, "{prefix}");
    }
}
