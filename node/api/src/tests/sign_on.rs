//! Tests which roles and which name the token of a person leads to. The tests of the code flow need a real provider,
//! and are in `cluster-tests`.

use flotilla_aws::{
    Operation,
    Service::Iam,
    ecr::DescribeRepositories,
    flotilla::{DescribeSignIn, ListAssumableRoles, ListAuditRecords, ListAuditRecordsInput},
    iam,
    sts::{self, AssumeRole, AssumeRoleWithWebIdentity},
};
use flotilla_runtime::Host;
use flotilla_server::test_client::send;
use flotilla_service::{AccessConfig, OidcIssuer};
use serde_json::{Value, json};

use super::{
    sessions::{ISSUER, Issuer, assume, keys_of, role, trust},
    world::{ACCOUNT, World},
};

/// A node that knows one issuer twice: for workloads with the audience `flotilla`, and for people.
struct Setup {
    world: World,
    issuer: Issuer,
}

impl Setup {
    async fn new() -> Self {
        let issuer = Issuer::new();
        let people = OidcIssuer { audience: None, client_id: Some("people".into()), ..issuer.config() };
        let access = AccessConfig { oidc: vec![issuer.config(), people], ..AccessConfig::default() };
        Self { world: World::open(Host::system(), access, |listeners| listeners).await, issuer }
    }

    /// Creates a role whose trust policy tests the groups with `operator`.
    async fn role(&self, name: &str, operator: &str, groups: &[&str]) -> iam::Role {
        let provider = json!({"Federated": format!("arn:aws:iam::{ACCOUNT}:oidc-provider/kubernetes.example/cluster")});
        let condition = json!({operator: {"kubernetes.example/cluster:groups": groups}}).to_string();
        role(&self.world, name, trust(&provider.to_string(), "sts:AssumeRoleWithWebIdentity", &condition)).await
    }

    /// Signs a token of a member of the group `a`, in which `changes` replace the claims.
    fn token(&self, changes: Value) -> String {
        let exp = self.world.host.clock.now().seconds() + 600.0;
        let mut claims = json!({"iss": ISSUER, "sub": "1", "aud": "people", "exp": exp, "groups": ["a"]});
        let Value::Object(changes) = changes else { panic!("{changes}") };
        claims.as_object_mut().unwrap().extend(changes);
        claims.as_object_mut().unwrap().retain(|_, value| !value.is_null());
        self.issuer.token(&json!({"alg": "ES256", "kid": "k1"}), &claims)
    }

    async fn unsigned<O: Operation>(&self, input: Value) -> Result<O::Output, String> {
        let lines = ["Content-Type: application/x-amz-json-1.1", &format!("X-Amz-Target: {}", O::target())];
        let reply = send(self.world.to, "POST", "/", &lines, input.to_string().as_bytes()).await;
        if reply.status == 200 { Ok(serde_json::from_slice(&reply.body).unwrap()) } else { Err(reply.text().into()) }
    }

    async fn roles(&self, changes: Value) -> Result<String, String> {
        let listed = self.unsigned::<ListAssumableRoles>(json!({"webIdentityToken": self.token(changes)})).await?;
        Ok(listed.roles.into_iter().map(|role| role.role_name).collect::<Vec<_>>().join(" "))
    }

    async fn assume(
        &self,
        role: &iam::Role,
        name: &str,
        changes: Value,
    ) -> Result<sts::AssumeRoleWithWebIdentityOutput, String> {
        let input = json!({"RoleArn": role.arn, "RoleSessionName": name, "WebIdentityToken": self.token(changes)});
        self.unsigned::<AssumeRoleWithWebIdentity>(input).await
    }
}

#[tokio::test]
async fn trust_policies_see_the_groups_of_people_and_of_nobody_else() {
    let setup = Setup::new().await;
    let providers = setup.unsigned::<DescribeSignIn>(json!({})).await.unwrap().providers;
    assert_eq!(providers.iter().map(|it| (&*it.client_id, &*it.claims[0])).collect::<Vec<_>>(), [("people", "groups")]);
    let any = setup.role("any", "ForAnyValue:StringEquals", &["a"]).await;
    setup.role("only", "ForAllValues:StringEquals", &["a", "b"]).await;
    setup.role("outside", "StringNotEquals", &["a"]).await;
    let many: Vec<_> = (0..1_500).map(|n| format!("{n:036}")).chain(["a".to_owned()]).collect();
    for (changes, roles) in [
        (json!({}), "any only"),
        (json!({"groups": "a"}), "any only"),
        (json!({"groups": ["b", "a"]}), "any only"),
        (json!({"groups": ["c", "a"]}), "any"),
        (json!({"groups": ["c", "A"]}), "outside"),
        (json!({"groups": []}), "only outside"),
        (json!({"groups": null}), ""),
        (json!({"groups": [{"name": "a"}]}), ""),
        (json!({"groups": many}), "any"),
        (json!({"aud": ["people", "other"], "azp": "people"}), "any only"),
        (json!({"aud": "flotilla"}), ""),
        (json!({"aud": ["flotilla", "people"]}), ""),
    ] {
        assert_eq!(setup.roles(changes.clone()).await.as_deref(), Ok(roles), "{changes}");
        assert_eq!(setup.assume(&any, "me", changes.clone()).await.is_ok(), roles.starts_with("any"), "{changes}");
    }
    for (changes, reason) in [
        (json!({"groups": null, "_claim_names": {"groups": "src1"}}), "left the claim 'groups' out"),
        (json!({"azp": "other"}), "not with this audience"),
        (json!({"aud": ["people", "other"]}), "not with this audience"),
        (json!({"exp": 1}), "expired"),
        (json!({"pipeline_id": "574"}), "belongs to a job"),
    ] {
        let error = setup.roles(changes.clone()).await.unwrap_err();
        assert!(error.contains(reason), "{changes}: {error}");
    }
}

#[tokio::test]
async fn nobody_can_choose_the_name_of_a_person() {
    let setup = Setup::new().await;
    let (world, member) = (&setup.world, json!({"email": "member@example.com"}));
    let team = setup.role("team", "ForAnyValue:StringEquals", &["a"]).await;
    let name_of = async |asked: &str, changes: Value| {
        let arn = setup.assume(&team, asked, changes).await.unwrap().assumed_role_user.arn;
        arn.strip_prefix(&format!("arn:aws:sts::{ACCOUNT}:assumed-role/team/")).unwrap().to_owned()
    };
    let name = name_of("admin", member.clone()).await;
    let fingerprint = name.strip_prefix("member@example.com~").unwrap();
    assert_ne!(name_of(&name, json!({"email": "member@example.com", "sub": "2"})).await, name);
    let odd = name_of("", json!({"email": "~/:\u{3}".repeat(20)})).await;
    assert_eq!(odd, format!("{}~{fingerprint}", "_".repeat(47)));

    let anyone = role(world, "anyone", trust(r#"{"AWS": "*"}"#, "sts:AssumeRole", "{}")).await;
    let keys = keys_of(&setup.assume(&team, "", member.clone()).await.unwrap().credentials);
    let chained = world.call_with::<AssumeRole>(&keys, &assume(&anyone)).await.unwrap().assumed_role_user.arn;
    assert!(chained.ends_with(&format!("/anyone/{name}")), "{chained}");
    let posing = sts::AssumeRoleInput { role_session_name: name.clone(), ..assume(&anyone) };
    assert!(world.call::<AssumeRole>(&posing).await.is_err());
    let provider = json!({"Federated": format!("arn:aws:iam::{ACCOUNT}:oidc-provider/kubernetes.example/cluster")});
    let jobs = role(world, "jobs", trust(&provider.to_string(), "sts:AssumeRoleWithWebIdentity", "{}")).await;
    assert!(setup.assume(&jobs, &name, json!({"aud": "flotilla"})).await.unwrap_err().contains("RoleSessionName"));

    setup.assume(&team, "", json!({"email": "member@example.com", "groups": []})).await.unwrap_err();
    let input = ListAuditRecordsInput { principal: Some(name), ..ListAuditRecordsInput::default() };
    let records = world.call::<ListAuditRecords>(&input).await.unwrap().audit_records;
    let mut outcomes: Vec<_> = records.iter().map(|record| record.outcome.as_str()).collect();
    outcomes.sort_unstable();
    assert_eq!(outcomes, ["DENIED", "DONE", "DONE"]);
    assert!(records.iter().all(|it| it.resource.as_deref() == Some("oidc-provider/kubernetes.example/cluster:1")));
}

#[tokio::test]
async fn a_deny_locks_one_person_out_of_a_running_session() {
    let setup = Setup::new().await;
    let (world, team) = (&setup.world, setup.role("team", "ForAnyValue:StringEquals", &["a"]).await);
    let put = async |name: &str, statement: Value| {
        let policy = json!({"Version": "2012-10-17", "Statement": [statement]}).to_string();
        world
            .json(Iam, "PutRolePolicy", json!({"RoleName": "team", "PolicyName": name, "PolicyDocument": policy}))
            .await
    };
    put("all", json!({"Effect": "Allow", "Action": "*", "Resource": "*"})).await;
    let leaver = setup.assume(&team, "", json!({"sub": "1"})).await.unwrap();
    let other = setup.assume(&team, "", json!({"sub": "2"})).await.unwrap();
    let fingerprint = leaver.assumed_role_user.arn.rsplit('~').next().unwrap();
    let condition = json!({"StringLike": {"aws:userid": format!("*~{fingerprint}")}});
    put("leaver", json!({"Effect": "Deny", "Action": "*", "Resource": "*", "Condition": condition})).await;
    for (session, is_allowed) in [(leaver, false), (other, true)] {
        let listed = world.call_with::<DescribeRepositories>(&keys_of(&session.credentials), &Default::default()).await;
        assert_eq!(listed.is_ok(), is_allowed);
    }
}

#[tokio::test]
async fn a_person_of_entra_id_has_one_name_unless_a_policy_names_their_former_one() {
    let setup = Setup::new().await;
    let name = async |changes| {
        setup
            .unsigned::<ListAssumableRoles>(json!({"webIdentityToken": setup.token(changes)}))
            .await
            .unwrap()
            .session_name
    };
    let at_client = |subject: &str| json!({"sub": subject, "tid": "tenant", "oid": "person", "email": "a@example.com"});
    assert_eq!(name(at_client("1")).await, name(at_client("2")).await);
    let former = name(json!({"email": "a@example.com"})).await;
    assert_ne!(name(at_client("1")).await, former);
    setup.role("lock-out", "StringNotEquals", &[&former]).await;
    assert_eq!(name(at_client("1")).await, former);
}
