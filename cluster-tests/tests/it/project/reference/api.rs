//! Generates the reference of the API from the source of the routes, the operation table, the operations and their
//! handlers. Unit tests beside the table and the registry's routes compare the page with the compiled permissions.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    before, between, check_page, code_list, link, prose,
    shapes::{Shapes, lines},
    sources, table,
};

/// The title of each AWS service, by its module in the operation table. ECR's operations have none there.
const SERVICES: [(&str, &str); 8] = [
    ("", "ECR"),
    ("cloudwatch", "CloudWatch"),
    ("events", "EventBridge"),
    ("iam", "IAM"),
    ("kms", "KMS"),
    ("secretsmanager", "Secrets Manager"),
    ("signer", "Signer"),
    ("sts", "STS"),
];

/// The resource in a policy that each expression of a handler stands for.
const RESOURCES: [(&str, &str); 8] = [
    ("repository_resource", "`repository/NAME`"),
    ("scope_resource", "`repository/NAME`, or `*` for a prefix"),
    ("all_below", "`repository/PREFIX/*`"),
    ("Resource::Prefix", "`repository/PREFIX/*`"),
    ("Resource::SigningProfile", "the signing profile"),
    ("Entity::Role", "the role"),
    ("Resource::Registry", "`*`"),
    ("Resource::Cluster", "`*`"),
];

/// Returns the routes in the comments of `source`. Each is a list item that begins with its methods and path.
fn routes(source: &str) -> String {
    let docs: String = lines(source).iter().map(|line| format!("\n{}", line.doc)).collect();
    let routes = docs.split("\n- `").skip(1).filter_map(|item| before(item, "\n\n").split_once("`: "));
    table(["Route", "Purpose"], routes.map(|(route, purpose)| [format!("`{route}`"), purpose.to_owned()]))
}

/// Returns the code that declares the permission of one of Flotilla's operations.
fn handler<'a>(files: &[&'a str], name: &str) -> &'a str {
    let in_file = |file: &&'a str| {
        let by_own_macro = file.contains(&format!("!({name}, "));
        let header = format!("impl Handle for {} {{", if by_own_macro { "$operation" } else { name });
        between(file, &header, "fn handle").or_else(|| {
            let calls = file.split("\ncalls").skip(1).map(|call| before(call, "\n}"));
            let row = format!(" {name}: ");
            let (start, rest) = calls.filter(|it| it.contains("\"flotilla\"")).find_map(|it| it.split_once(&row))?;
            Some(match start {
                _ if start.starts_with("_on!") => before(rest, ";"),
                _ if start.contains("repository {") => "repository_resource",
                _ => "Resource::Registry",
            })
        })
    };
    files.iter().find_map(in_file).unwrap_or_else(|| panic!("the generator finds no handler of {name}"))
}

/// Describes the permission that `handler` declares. `actions` has each operation's action by its name.
fn permission(name: &str, handler: &str, actions: &BTreeMap<&str, String>) -> String {
    if handler.contains("OpenTo::Unsigned") {
        return "The call needs no signature.".into();
    }
    if handler.contains("OpenTo::Signers") {
        return "The call needs a signature, and any permission that is named above.".into();
    }
    let declared = between(handler, "HoldersOf(", ");").or(between(handler, "ACTION: Action = ", ";")).unwrap_or("");
    let owner = declared.strip_suffix("::ACTION").unwrap_or(name);
    let action = between(declared, "Action(\"", "\"").unwrap_or(&actions[owner]);
    let resources: Vec<_> = RESOURCES.iter().filter(|(code, _)| handler.contains(code)).map(|it| it.1).collect();
    assert!(!resources.is_empty(), "`RESOURCES` lacks the resource of {name}");
    let mut text = format!("Action: `{action}`. Resource: {}.", resources.join(", or else "));
    if handler.contains("demand.also") || handler.contains("demand.hands_over") {
        text += " Further [checks](../policies.md#know-what-else-a-call-needs) apply.";
    }
    text
}

#[test]
fn the_page_is_current() {
    let (sources, mut shapes) = (sources("node"), Shapes::read());
    let with = |code: &str| Vec::from_iter(sources.iter().map(|it| it.1.as_str()).filter(|text| text.contains(code)));
    let mut text = String::new();
    for (title, route) in [("Registry routes", "/// - `GET, HEAD /v2/`"), ("Health routes", "/// - `GET /healthz`")] {
        text += &format!("## {title}\n\n{}", routes(with(route)[0]));
    }

    let declarations = lines(&with("Flotilla::").concat().replace("operation!(", "operation!(\n"));
    let own = declarations.iter().filter_map(|line| Some((before(line.code.strip_prefix("Flotilla::")?, "("), line)));
    let own: BTreeMap<_, _> = own.collect();
    let rows = with(" row::<").into_iter().flat_map(|file| file.split(" row::<").skip(1)).map(|row| before(row, ">"));
    let mut served = BTreeMap::<_, BTreeSet<_>>::new();
    for path in rows.filter(|path| !own.contains_key(path)) {
        let (modules, name) = path.rsplit_once("::").unwrap_or(("", path));
        served.entry(before(modules, "::")).or_default().insert(name);
    }
    assert!(served.keys().copied().eq(SERVICES.map(|it| it.0)), "`SERVICES` must list {:?}", served.keys());

    text += "## AWS operations\n\n";
    let mut actions = BTreeMap::new();
    for (module, title) in SERVICES {
        text += &format!("### {title}\n\n{}", prose(&code_list(&served[module])));
        let service = if module.is_empty() { "ecr" } else { module };
        actions.extend(served[module].iter().map(|name| (*name, format!("{service}:{name}"))));
    }
    actions.extend(own.keys().map(|name| (*name, format!("flotilla:{name}"))));

    text += "## Flotilla's operations\n\n";
    text += &prose(&own.keys().map(|name| link(name)).collect::<Vec<_>>().join(", "));
    let handlers = with("flotilla::");
    for (name, line) in own {
        assert!(!line.doc.is_empty(), "the operation {name} lacks a doc comment");
        text += &format!("### {name}\n\n{}", prose(&shapes.in_wire_terms(&line.doc)));
        text += &prose(&permission(name, handler(&handlers, name), &actions));
        for (title, start, end) in [("Input", "(", ")"), ("Output", "-> ", ",")] {
            text += &table([title, "Type", "Meaning"], shapes.members(between(&line.code, start, end).unwrap()));
        }
    }
    check_page("api.md", &format!("{text}## Types\n\n{}", shapes.sections()));
}
