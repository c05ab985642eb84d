use std::path::Path;

use cluster_tests::{Flotilla, aws::Aws};
use serde_json::{Value, json};

use crate::{
    Effort,
    access::{MANIFEST, REPOSITORY, basic, server_with_cached_manifest},
    load,
    table::{Bound, Table},
    weigh::{Workload, measure_workloads},
};

const ONE: &str = "one statement";
const MANY: &str = "2,000 statements";
const WITH_ADDRESS: &str = "2,000, and one about his address";

/// The total number of statements, equal to 100 policies of 20. A user can have only 20 attached policies, so the
/// statements are spread over those.
const STATEMENTS: usize = 2_000;
const ATTACHED: usize = 20;
/// The number of statements in the repository policy, and also in the registry policy.
const RESOURCE_STATEMENTS: usize = 20;

const USER: &str = "bench";
const IAM: &str = "AWSIdentityManagementV20100508";
const READ: &str = "ecr:BatchGetImage";

/// Measures manifest HEAD requests by a user with few or many policy statements. Each case has its own server, because
/// the registry policy applies to all users.
pub fn heads(flotilla: &Path, effort: Effort, table: &mut Table) {
    let servers = [ONE, MANY, WITH_ADDRESS].map(|name| (name, server_with_cached_manifest(flotilla)));
    let all: Vec<_> = servers
        .iter()
        .map(|(name, (_hub, server))| {
            let authorization = create_user(server, *name != ONE, *name == WITH_ADDRESS);
            let client = server.client().with("Authorization", &authorization);
            assert_eq!(client.get(MANIFEST).status, 200, "{name}");
            let request = load::request("HEAD", client.address(), MANIFEST, Some(&authorization));
            Workload { name, server, request }
        })
        .collect();
    let (mut rate, mut cost) = measure_workloads("manifest HEAD by tag, by a user", &all, effort);
    rate.check_relative(MANY, ONE, Bound::MinRatio(0.95));
    rate.compare(WITH_ADDRESS, ONE);
    cost.check_relative(MANY, ONE, Bound::MaxRatio(1.05));
    cost.compare(WITH_ADDRESS, ONE);
    table.add(rate);
    table.add(cost);
    table.note(format!(
        "Policies: {STATEMENTS} statements, as 100 policies of 20 have, in the {ATTACHED} that a user may have attached, the \
         repository's and the registry's. All are about {READ}, half of them forbid it, of other repositories. What was \
         decided is remembered until a record of it changes; not where a statement asks for the caller's address, as in the \
         last case, which has to look at all of them each time."
    ));
}

/// Creates a user who may do everything, and returns the user's `Authorization` header. `many_statements` adds the
/// unrelated statements. `checks_address` makes the permission depend on the client's IP address.
fn create_user(server: &Flotilla, many_statements: bool, checks_address: bool) -> String {
    let root = Aws::root(server);
    let iam = |operation: &str, input: &Value| {
        let done = root.try_call("iam", &format!("{IAM}.{operation}"), input);
        done.unwrap_or_else(|error| panic!("{operation}: {error}"))
    };
    iam("CreateUser", &json!({"UserName": USER}));
    let mut policies = vec![Vec::new()];
    if many_statements {
        let each = (STATEMENTS - 2 * RESOURCE_STATEMENTS) / ATTACHED;
        policies =
            (0..ATTACHED).map(|policy| (0..each).map(|at| unrelated_statement(policy * each + at)).collect()).collect();
        let account =
            |at: usize| json!({"Effect": "Deny", "Principal": {"AWS": format!("{:012}", at + 1)}, "Action": READ});
        let text = document((0..RESOURCE_STATEMENTS).map(account).collect());
        root.ecr("SetRepositoryPolicy", &json!({"repositoryName": REPOSITORY, "policyText": text}));
        let everybody = |at| {
            let mut statement = unrelated_statement(at);
            statement["Principal"] = "*".into();
            statement
        };
        let text = document((0..RESOURCE_STATEMENTS).map(everybody).collect());
        root.ecr("PutRegistryPolicy", &json!({"policyText": text}));
    }
    let mut everything = json!({"Effect": "Allow", "Action": "*", "Resource": "*"});
    if checks_address {
        everything["Condition"] = json!({"IpAddress": {"aws:SourceIp": "127.0.0.0/8"}});
    }
    policies.last_mut().expect("at least one policy").push(everything);
    for (at, statements) in policies.into_iter().enumerate() {
        let input = json!({"PolicyName": format!("p{at}"), "PolicyDocument": document(statements)});
        let arn = iam("CreatePolicy", &input)["Policy"]["Arn"].clone();
        iam("AttachUserPolicy", &json!({"UserName": USER, "PolicyArn": arn}));
    }
    let key = iam("CreateAccessKey", &json!({"UserName": USER}))["AccessKey"].clone();
    let text = |member: &str| key[member].as_str().expect("a new key").to_owned();
    basic(&text("AccessKeyId"), &text("SecretAccessKey"))
}

/// Returns a statement about the measured action on an unrelated repository.
fn unrelated_statement(at: usize) -> Value {
    let effect = if at.is_multiple_of(2) { "Deny" } else { "Allow" };
    json!({"Effect": effect, "Action": READ, "Resource": format!("arn:aws:ecr:*:*:repository/t{at}/*")})
}

fn document(statements: Vec<Value>) -> String {
    json!({"Version": "2012-10-17", "Statement": statements}).to_string()
}
