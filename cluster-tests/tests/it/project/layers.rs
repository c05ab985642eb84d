//! Checks the crates' dependencies against the layer table in `docs/architecture.md`. Cargo itself only rejects cycles.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::Path,
    process::Command,
};

use serde_json::Value;

/// For each crate: its name, its layer, and whether it must be pure (free of I/O).
const LAYERS: &[(&str, u8, bool)] = &[
    ("flotilla-base", 0, true),
    ("flotilla-oci", 1, true),
    ("flotilla-placement", 1, true),
    ("flotilla-runtime", 1, false),
    ("flotilla-aws", 1, true),
    ("flotilla-tls", 1, false),
    ("flotilla-registry", 2, true),
    ("flotilla-console", 3, true),
    ("flotilla-signature", 3, true),
    ("flotilla-state", 3, true),
    ("flotilla-storage", 4, false),
    ("flotilla-peer", 4, false),
    ("flotilla-upstream", 4, false),
    ("flotilla-scanner", 4, false),
    ("flotilla-consensus", 5, false),
    ("flotilla-transfer", 5, false),
    ("flotilla-access", 6, false),
    ("flotilla-fleet", 6, false),
    ("flotilla-agent", 7, false),
    ("flotilla-service", 7, false),
    ("flotilla-admin", 8, false),
    ("flotilla-jobs", 9, false),
    ("flotilla-server", 9, false),
    ("flotilla-api", 10, false),
    ("flotilla-cli", 10, false),
    ("flotilla-dev", 11, false),
    ("flotilla-recovery", 11, false),
    ("flotilla", 12, false),
];

/// Crates that access the clock, the disk or the network. A pure crate must not depend on them, either directly or
/// through another workspace crate.
const IO_CRATES: &[&str] = &["tokio", "hyper", "hyper-util", "quinn", "sled", "openraft", "rustix", "tempfile"];

#[test]
fn crates_depend_only_on_lower_layers_and_pure_crates_stay_pure() {
    let layers: BTreeMap<_, _> = LAYERS.iter().map(|&(name, layer, pure)| (name, (layer, pure))).collect();
    let mut seen = 0;
    for (name, dependencies) in packages() {
        if name == "cluster-tests" || name == "cluster-sim" {
            continue;
        }
        seen += 1;
        let &(layer, pure) = layers.get(name.as_str()).unwrap_or_else(|| panic!("{name} has no layer"));
        for dependency_name in &dependencies {
            assert!(!(pure && IO_CRATES.contains(&dependency_name.as_str())), "pure {name} imports {dependency_name}");
            if let Some(&(below, below_pure)) = layers.get(dependency_name.as_str()) {
                assert!(below < layer, "{name} (layer {layer}) imports {dependency_name} (layer {below})");
                assert!(!pure || below_pure, "{name} is pure and imports {dependency_name}, which is not");
            }
        }
        if name == "flotilla-cli" {
            let server = dependencies
                .iter()
                .find(|dependency_name| layers.get(dependency_name.as_str()).is_some_and(|(layer, _)| *layer > 1));
            assert_eq!(server, None, "the CLI must not depend on server crates");
        }
    }
    assert_eq!(seen, LAYERS.len(), "a crate in the table no longer exists");
}

/// Returns the first name of each path that follows `prefix`, also within braces.
fn names_after<'a>(code: &'a str, prefix: &str) -> Vec<&'a str> {
    let word = |text: &'a str| text.trim_start().split(|c: char| !c.is_alphanumeric() && c != '_').next().unwrap();
    let mut names = Vec::new();
    for (start, _) in code.match_indices(prefix) {
        let (rest, mut depth) = (&code[start + prefix.len()..], 0);
        names.push(word(rest));
        for (at, c) in rest.char_indices() {
            depth += i32::from(c == '{') - i32::from(c == '}');
            match (depth, c) {
                (0, _) => break,
                (1, '{' | ',') => names.push(word(&rest[at + 1..])),
                _ => {}
            }
        }
    }
    names.retain(|name| !name.is_empty());
    names
}

#[test]
fn the_modules_of_service_import_each_other_without_a_circle() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../node/service/src");
    let (root, mut owners) = (fs::read_to_string(folder.join("lib.rs")).unwrap(), BTreeMap::new());
    for export in root.split("pub use ").skip(1) {
        let (module, items) = export.split_once("::").unwrap();
        owners.extend(items.split([',', ';', '{', '}']).map(|item| (item.rsplit(':').next().unwrap().trim(), module)));
    }
    let mut imports = BTreeMap::<String, BTreeSet<String>>::new();
    for path in cluster_tests::process::files_below(&folder) {
        let name = path.strip_prefix(&folder).unwrap().to_str().unwrap();
        if name.contains("test") {
            continue;
        }
        let (module, text) = (name.split(['/', '.']).next().unwrap(), fs::read_to_string(&path).unwrap());
        let lines = text.split("#[cfg(test)]\nmod tests {").next().unwrap().lines();
        let code: String = lines.filter(|line| !line.trim_start().starts_with("//")).collect();
        let used = names_after(&code, "crate::").into_iter().map(|name| owners.get(name).copied().unwrap_or(name));
        imports.entry(module.to_owned()).or_default().extend(used.filter(|it| *it != module).map(str::to_owned));
    }
    assert!(imports["push"].contains("pull") && imports["pull"].contains("servable"), "{imports:?}");
    while let Some((lowest, _)) = imports.iter().find(|(_, used)| !used.iter().any(|it| imports.contains_key(it))) {
        imports.remove(&lowest.clone());
    }
    assert!(imports.is_empty(), "these modules are in or above a circle: {imports:?}");
}

/// Source patterns that open network connections. Clippy bans the direct tokio and std calls, but cannot see HTTP
/// clients that make those calls internally.
const CONNECTING_PATTERNS: &[&str] = &["client::legacy", "HttpConnector", "TcpStream::connect", "TcpSocket"];

#[test]
fn only_the_connector_opens_outgoing_connections() {
    let mut files = 0;
    for path in cluster_tests::process::files_below(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../node")) {
        let name = path.to_string_lossy().replace('\\', "/");
        let is_test = name.contains("/tests/") || name.ends_with("tests.rs") || name.contains("test_client");
        // The client commands and the agent are no part of a node.
        if !name.ends_with(".rs") || is_test || name.contains("/node/cli/") || name.contains("/node/agent/") {
            continue;
        }
        files += 1;
        let text = fs::read_to_string(&path).unwrap();
        let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
        // `object_store` has a trait with the name of hyper's connector. Implementing it keeps that crate on ours.
        let code = code.replace("impl object_store::client::HttpConnector for", "");
        let found = CONNECTING_PATTERNS.iter().find(|client| code.contains(**client));
        assert!(found.is_none() || name.ends_with("/upstream/src/net/connector.rs"), "{name}: {found:?}");
    }
    assert!(files > 100, "{files}");
}

/// Returns the name and the dependencies of every workspace package, excluding dev-dependencies.
fn packages() -> Vec<(String, Vec<String>)> {
    let mut command = Command::new(env!("CARGO"));
    command.args(["metadata", "--format-version=1", "--no-deps", "--offline"]);
    let output = command.current_dir(env!("CARGO_MANIFEST_DIR")).output().unwrap();
    let metadata: Value = serde_json::from_slice(&output.stdout).unwrap();
    let text = |value: &Value| value.as_str().unwrap().to_owned();
    let packages = metadata["packages"].as_array().unwrap().iter();
    packages
        .map(|package| {
            let dependencies = package["dependencies"].as_array().unwrap().iter();
            let dependencies = dependencies.filter(|dependency| dependency["kind"] != "dev");
            (text(&package["name"]), dependencies.map(|dependency| text(&dependency["name"])).collect())
        })
        .collect()
}
