//! Reads the API's structs and enums from their source, because only the source has their doc comments. An unknown type
//! or serde attribute fails the test, so that the page cannot silently differ from the wire.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem::take,
};

use super::{before, between, link, prose, sources, table};

/// The meanings of the members that recur. A member's own comment takes precedence.
const RECURRING: [(&str, &str); 20] = [
    ("credential_arn", "The secret, named `ecr-pullthroughcache/…`, that signs in to the other registry."),
    ("custom_role_arn", "The IAM role that signs in to the other registry, if that is ECR."),
    ("ecr_repository_prefix", "The cache rule's prefix, such as `docker-hub`."),
    ("file_path", "The package's file in the image."),
    ("fixed_in_version", "The package's version with the fix; absent if none is known."),
    ("image_digest", "The manifest's digest, as `sha256:HEX`."),
    ("layer_digest", "The blob's digest, as `sha256:HEX`."),
    ("limit_bytes", "The prefix's quota for pushed images."),
    ("max_results", "The most entries in a page, from 1 to 1,000. Default: 100."),
    ("migration_id", "The id that `StartMigration` assigns."),
    ("next_token", "Pass a reply's token to the next call to continue. The last page has none."),
    ("principal_arn", "The name by which policies know the principal."),
    ("registry_id", "The registry's account, as 12 digits."),
    ("repository_name", "The whole name without a host, such as `team/app`."),
    ("source_ip", "The client's address."),
    ("stack_name", "Up to 128 letters, digits and hyphens."),
    ("upstream_registry_url", "The upstream's address, such as `registry-1.docker.io`."),
    ("vulnerability_id", "An id such as `CVE-2023-4911`."),
    ("warming_id", "The id that `StartWarming` assigns."),
    ("warnings", "Warnings for the operator, one sentence each."),
];

/// The endings of the names of the numbers that are points in time.
const TIME_ENDINGS: [&str; 5] = ["_at", "since", "start", "time", "until"];

/// A line of code, with the doc comment, the serde attributes and the `+` of `shapes!` that precede it.
#[derive(Clone, Default)]
pub(super) struct Line {
    pub code: String,
    pub doc: String,
    serde: Vec<String>,
    is_optional: bool,
}

pub(super) fn lines(source: &str) -> Vec<Line> {
    let (mut lines, mut next) = (Vec::new(), Line::default());
    for line in source.lines().map(str::trim) {
        next.is_optional |= line.starts_with('+');
        let line = line.trim_start_matches(['+', ' ']);
        if let Some(doc) = line.strip_prefix("///") {
            next.doc += &format!("{}\n", doc.trim().replace("[`", "`").replace("`]", "`"));
        } else if let Some(attributes) = between(line, "#[serde(", ")]") {
            next.serde.extend(attributes.split(", ").map(str::to_owned));
        } else if !line.is_empty() && !line.starts_with(['#', '/']) {
            lines.push(Line { code: line.trim_start_matches("pub ").to_owned(), ..take(&mut next) });
        }
    }
    lines
}

impl Line {
    /// Returns the name that this member or variant of `shape` has in JSON.
    fn wire_name(&self, shape: &Self) -> String {
        let known = ["rename", "rename_all", "default", "flatten", "other", "skip_serializing_if"];
        let attributes = || self.serde.iter().chain(&shape.serde);
        assert!(attributes().all(|it| known.contains(&before(it, " "))), "{}: unknown serde attribute", self.code);
        let value = |key: &str| attributes().find_map(|it| between(it, &format!("{key} = \""), "\""));
        let name = before(&self.code, ":").trim_end_matches(',').trim_start_matches("r#");
        match (value("rename"), value("rename_all")) {
            (Some(name), _) => name.to_owned(),
            (_, None | Some("camelCase")) => camel_case(name),
            (_, Some("PascalCase")) => camel_case(&format!("_{name}")),
            (_, Some("SCREAMING_SNAKE_CASE")) => {
                let parts = name.chars().map(|c| if c.is_uppercase() { format!("_{c}") } else { c.to_string() });
                parts.collect::<String>()[1..].to_uppercase()
            }
            (_, Some(case)) => panic!("{}: unknown case {case}", shape.code),
        }
    }
}

fn camel_case(name: &str) -> String {
    let later = name.split('_').skip(1).map(|word| word[..1].to_uppercase() + &word[1..]);
    format!("{}{}", before(name, "_"), later.collect::<String>())
}

#[derive(Default)]
pub(super) struct Shapes {
    /// The first line and the members of each type.
    declared: BTreeMap<String, (Line, Vec<Line>)>,
    member_names: BTreeSet<String>,
    /// The types to which the page has a link.
    linked: BTreeSet<String>,
}

impl Shapes {
    /// Reads the types of ECR and of Flotilla.
    pub(super) fn read() -> Self {
        let mut shapes = Self::default();
        // Flotilla borrows this one type from another service.
        shapes.declare("NoOutput {}");
        for (file, source) in sources("node/aws/src") {
            if !file.with_extension("").iter().any(|part| part == "ecr" || part == "flotilla") {
                continue;
            }
            for (start, is_macro) in [("\npub struct ", false), ("\npub enum ", false), ("\nshapes! {", true)] {
                for (at, _) in source.match_indices(start) {
                    let end = at + before(&source[at..], "\n}").len();
                    let from = if is_macro { at + start.len() } else { source[..=at].rfind("\n\n").unwrap_or(0) };
                    shapes.declare(&source[from..end]);
                }
            }
            for alias in source.split("\npub type ").skip(1) {
                let (name, target) = before(alias, ";").split_once(" = ").unwrap();
                shapes.declare(&format!("{name} {{\n#[serde(flatten)]\nall: {target},"));
            }
        }
        shapes
    }

    /// Adds one struct, one enum, or the contents of one `shapes!`.
    fn declare(&mut self, source: &str) {
        let case = between(source, "case = ", ";").map(|case| format!("rename_all = {case}"));
        let mut lines = lines(source).into_iter().filter(|line| !line.code.starts_with("case = "));
        while let Some(mut head) = lines.next() {
            let Some((name, rest)) = head.code.split_once(" {") else { return };
            let members = match rest {
                "" => lines.by_ref().take_while(|line| line.code != "}").collect(),
                _ => self::lines(&rest.trim_end_matches('}').replace(", ", ",\n")),
            };
            head.serde.extend(case.clone());
            self.member_names.extend(members.iter().filter_map(|it| Some(it.code.split_once(':')?.0.to_owned())));
            let name = name.rsplit(' ').next().unwrap().to_owned();
            assert!(self.declared.insert(name.clone(), (head, members)).is_none(), "two types are named {name}");
        }
    }

    /// Spells the members that a doc comment quotes as they are in JSON.
    pub(super) fn in_wire_terms(&self, doc: &str) -> String {
        let spell = |part: &str| if self.member_names.contains(part) { camel_case(part) } else { part.to_owned() };
        doc.split('`').map(spell).collect::<Vec<_>>().join("`")
    }

    fn json_type(&mut self, rust: &str) -> String {
        match rust.strip_suffix('>').and_then(|it| it.split_once('<')).unwrap_or((rust, "")) {
            ("Option", inner) => format!("{}, optional", self.json_type(inner)),
            ("Box", inner) => self.json_type(inner),
            ("Vec", item) => format!("list of {}", self.json_type(item)),
            (array, _) if array.starts_with('[') => format!("list of {}", self.json_type(before(&array[1..], ";"))),
            ("BTreeMap", pair) => format!("map of {}", self.json_type(pair.split_once(", ").unwrap().1)),
            ("String" | "Sensitive", _) => "string".into(),
            ("Base64", _) => "Base64 string".into(),
            ("bool", _) => "boolean".into(),
            ("u8" | "u16" | "u32" | "u64" | "usize" | "i32" | "i64", _) => "integer".into(),
            ("f32" | "f64", _) => "number".into(),
            ("Value" | "serde_json::Value", _) => "any JSON".into(),
            _ => {
                let name = rust.rsplit("::").next().unwrap();
                self.linked.insert(name.to_owned());
                link(name)
            }
        }
    }

    fn get(&self, name: &str) -> (Line, Vec<Line>) {
        self.declared.get(name).unwrap_or_else(|| panic!("the generator does not know the type {name}")).clone()
    }

    /// Returns the name, type and meaning of each member of a struct.
    pub(super) fn members(&mut self, name: &str) -> Vec<[String; 3]> {
        let ((head, members), mut rows) = (self.get(name), Vec::new());
        for member in members {
            let (field, rust) = member.code.trim_end_matches(',').split_once(": ").unwrap();
            if member.serde.iter().any(|it| it == "flatten") {
                rows.extend(self.members(rust));
                continue;
            }
            let is_skipped = member.is_optional || member.serde.iter().any(|it| it.starts_with("skip_serializing_if"));
            let optional = if is_skipped && !rust.starts_with("Option<") { ", optional" } else { "" };
            let name = format!("`{}`", member.wire_name(&head));
            let is_time = rust == "f64" && TIME_ENDINGS.iter().any(|ending| field.ends_with(*ending));
            let kind = if is_time { "time".to_owned() } else { self.json_type(rust) };
            let recurring = RECURRING.iter().find(|it| it.0 == field && member.doc.is_empty());
            rows.push([name, kind + optional, self.in_wire_terms(recurring.map_or(member.doc.as_str(), |it| it.1))]);
        }
        rows
    }

    /// Returns a section for each type that the members so far have named, directly or through other types.
    pub(super) fn sections(mut self) -> String {
        let mut sections = BTreeMap::new();
        while let Some(name) = self.linked.iter().find(|name| !sections.contains_key(*name)).cloned() {
            let (head, variants) = self.get(&name);
            let body = if head.code.starts_with("enum ") {
                let row = |it: &Line| [format!("`{}`", it.wire_name(&head)), self.in_wire_terms(&it.doc)];
                table(["Value", "Meaning"], variants.iter().map(row))
            } else {
                table(["Member", "Type", "Meaning"], self.members(&name))
            };
            let section = format!("### {name}\n\n{}{body}", prose(&self.in_wire_terms(&head.doc)));
            sections.insert(name, section);
        }
        sections.into_values().collect()
    }
}
