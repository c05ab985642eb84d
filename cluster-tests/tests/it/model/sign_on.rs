//! Signs a pod in with its identity token. Its role must admit it and no other pod, on every node and through every
//! fault. A session must last, obey a repository's Deny, and stay ended once it was ended.

use serde_json::{Value, json};

use super::{
    access::Holder,
    catalogue::REPOSITORIES,
    client::{Attempt, Node, done_if, ensure},
    reference::Model,
    site::{Site, eventually},
};
use crate::support::issuer::ISSUER;

pub const ROLE_ARN: &str = "arn:aws:iam::000000000000:role/pod";
const LIFE_SECONDS: u32 = 43_200;

pub struct Session {
    access_key_id: String,
    secret: String,
    token: String,
}

impl Session {
    /// Exchanges the token of a service account for a session.
    fn begin(site: &Site<'_>, node: &Node, account: &str) -> Attempt<Self> {
        let form = format!(
            "Action=AssumeRoleWithWebIdentity&Version=2011-06-15&RoleArn={ROLE_ARN}&RoleSessionName=model&\
             DurationSeconds={LIFE_SECONDS}&WebIdentityToken={}",
            site.issuer.token(account, "flotilla")
        );
        let headers = [("Content-Type", "application/x-www-form-urlencoded")];
        let answer = node.anonymous().try_request("POST", "/", &headers, form.as_bytes());
        let text = answer.map_err(|error| format!("the sign-in: {error}"))?.text();
        let element = |name: &str| {
            let found = text.split_once(&format!("<{name}>")).and_then(|(_, rest)| rest.split('<').next());
            found.map(str::to_owned).ok_or_else(|| format!("the sign-in: {text}"))
        };
        Ok(Self {
            access_key_id: element("AccessKeyId")?,
            secret: element("SecretAccessKey")?,
            token: element("SessionToken")?,
        })
    }

    /// Calls an operation, and returns the code of the refusal if there is one.
    fn call(&self, node: &Node, service: &str, target: &str, input: &Value) -> Attempt<Option<String>> {
        let mut aws = node.aws.clone();
        (aws.access_key_id, aws.secret) = (self.access_key_id.clone(), self.secret.clone());
        let headers = [
            ("Content-Type", "application/x-amz-json-1.1"),
            ("X-Amz-Target", target),
            ("X-Amz-Security-Token", &self.token),
        ];
        let answer = aws.post(service, &headers, input.to_string().as_bytes());
        let answer = answer.map_err(|error| format!("{target}: {error}"))?;
        ensure(answer.status < 500, || format!("{target}: {}", answer.text()))?;
        Ok((answer.status != 200).then(|| answer.json()["__type"].as_str().unwrap().to_owned()))
    }

    fn expect_listing(&self, node: &Node, repository: &str, expected: Option<&str>) -> Attempt {
        let target = "AmazonEC2ContainerRegistry_V20150921.ListImages";
        let found = self.call(node, "ecr", target, &json!({"repositoryName": repository}))?;
        // The comparison of the listings checks which repositories exist.
        let found = found.filter(|code| code != "RepositoryNotFoundException");
        ensure(found.as_deref() == expected, || format!("a session lists {repository}: {found:?}, not {expected:?}"))
    }
}

/// Creates the role. Returns a session of it, one that has been ended, and one of a deleted role of the same name.
pub fn prepare(site: &Site<'_>, node: &Node) -> [Session; 3] {
    let create = format!(
        "role create pod --issuer {ISSUER} --subject system:serviceaccount:shop:web --max-session {LIFE_SECONDS}"
    );
    let create_role = || {
        eventually(|| done_if("already exists", node.run(&create)));
        eventually(|| node.run("role policy attach pod arn:aws:iam::aws:policy/AmazonEC2ContainerRegistryReadOnly"));
    };
    let begin = || eventually(|| Session::begin(site, node, "web"));
    create_role();
    let of_deleted_role = begin();
    eventually(|| done_if("NoSuchEntity", node.run("role delete pod --force")));
    create_role();
    let (lasting, ended) = (begin(), begin());
    eventually(|| ended.call(node, "flotilla", "Flotilla_20261101.EndSession", &json!({})));
    [lasting, ended, of_deleted_role]
}

pub fn compare(site: &Site<'_>, node: &Node, model: &Model<'_>) -> Attempt {
    match Session::begin(site, node, "batch") {
        Ok(_) => panic!("the role admits a pod that it does not trust"),
        Err(error) => ensure(error.contains("AccessDenied"), || error)?,
    }
    let (fresh, [lasting, ended @ ..]) = (Session::begin(site, node, "web")?, site.sessions.as_ref().unwrap());
    let (valid, invalid) = if model.state.has_ended_sessions { (&fresh, Some(lasting)) } else { (lasting, None) };
    for session in ended.iter().chain(invalid) {
        session.expect_listing(node, REPOSITORIES[0].name, Some("UnrecognizedClientException"))?;
    }
    for (id, repository) in REPOSITORIES.iter().enumerate().filter(|(_, it)| !it.is_private) {
        let refusal = model.state.denies.contains(&(id, Holder::Repository)).then_some("AccessDeniedException");
        [valid, &fresh].iter().try_for_each(|session| session.expect_listing(node, repository.name, refusal))?;
    }
    Ok(())
}
