//! `flotilla rewrite`: changes image references so that they point to the cache, or back to their upstreams. It handles
//! Kubernetes manifests, Helm values, compose files and Dockerfiles.
//!
//! Invariants:
//! - Nothing but the references changes, and each file is replaced atomically.
//! - A file that cannot be parsed is reported and left unchanged. Such a file makes `--check` fail, unless it is a Helm
//!   template.

mod diff;
mod dockerfile;
mod edit;
mod format;
mod mention;
mod reference;
mod rules;
mod yaml_images;

use std::{
    collections::BTreeSet,
    fmt::Write as _,
    fs,
    io::{self, Write as _},
    path::{Path, PathBuf},
};

use clap::Args;
use flotilla_base::{ByteLen, count, count_with, text};
use serde::Serialize;

pub(crate) use self::reference::is_host;
use self::{
    edit::{Direction, Edited, Rewritten, SkipReason, edit},
    format::{Format, is_helm_template},
    rules::{Listing, Rule, Rules},
};
use crate::{
    error::CliError,
    files::{atomic_file, input},
    options::ClientOptions,
    output::{plain, terminal},
    registry::rule::describe,
    session::{Report, Session, json},
    settings,
    settings::Environment,
};

/// Maximum size of an input file. Even a large file, such as a bundle of Kubernetes custom resource definitions, has
/// only a few MiB.
const FILE_LIMIT: ByteLen = ByteLen::mib(64);
const FOLDER_DEPTH_MAX: usize = 64;
const MODE: u32 = 0o644;

#[derive(Args, Clone, Debug, Default)]
pub struct RewriteOptions {
    /// File, or folder with YAML files and Dockerfiles; - reads standard input and writes the result to standard output
    #[arg(value_name = "FILE", required = true)]
    pub files: Vec<PathBuf>,
    /// Only list what would change; exit with 1 if anything would change or a file cannot be read
    #[arg(long, conflicts_with = "diff")]
    pub check: bool,
    /// Change nothing; print the changes as a diff
    #[arg(long)]
    pub diff: bool,
    /// Undo the rewrite: make image references name the upstream registries again
    #[arg(long)]
    pub reverse: bool,
    /// Host under which your machines reach the cache; default: that of the endpoint
    #[arg(long, value_name = "HOST[:PORT]")]
    pub registry: Option<String>,
    /// Use these rules instead of asking a node: the output of `flotilla rule list --json`
    #[arg(long, value_name = "FILE")]
    pub rules: Option<PathBuf>,
}

impl RewriteOptions {
    fn reads_stdin(&self) -> bool {
        self.files.iter().any(|file| file.as_os_str() == input::STDIN)
    }

    /// Returns whether the output is a file or a diff, in which every byte counts.
    pub(crate) fn prints_data(&self) -> bool {
        !self.check && (self.diff || self.reads_stdin())
    }
}

/// The result for one file.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct FileResult {
    file: String,
    references: Vec<Rewritten>,
    #[serde(skip_serializing_if = "Option::is_none")]
    left_alone: Option<String>,
    #[serde(skip)]
    is_helm_template: bool,
}

#[derive(Serialize)]
struct FileResults {
    files: Vec<FileResult>,
}

pub(crate) async fn run(
    command: &RewriteOptions,
    options: &ClientOptions,
    environment: &Environment,
) -> Result<Report, CliError> {
    let rules = rules(command, options, environment).await?;
    let direction = if command.reverse { Direction::Reverse } else { Direction::Forward };
    let changes_files = !command.check && !command.diff;
    let mut files = FileResults { files: Vec::new() };
    let (mut output, mut without_rule, mut variable) = (Vec::new(), BTreeSet::new(), Vec::new());
    for given in find(&command.files, environment)? {
        let is_stdin = given.as_os_str() == input::STDIN;
        let name = given.display().to_string();
        let path = if is_stdin { given } else { environment.path(&given) };
        let before = input::bytes(&path, FILE_LIMIT)?;
        let mut file =
            FileResult { file: name.clone(), references: Vec::new(), left_alone: None, is_helm_template: false };
        let edited = match edit(&before, Format::of_name(&path), &rules, direction) {
            Ok(edited) => edited,
            Err(SkipReason::Encoding(source)) if is_stdin && changes_files => return Err(input::failed(&path, source)),
            Err(why) => {
                file.is_helm_template = matches!(why, SkipReason::Yaml(_))
                    && text::decode(&before).is_ok_and(|text| is_helm_template(&path, &text));
                file.left_alone = Some(why.to_string());
                Edited { bytes: before.clone(), ..Edited::default() }
            }
        };
        if command.diff && edited.bytes != before {
            output.extend(diff::unified(&name, &before, &edited.bytes));
        } else if changes_files && is_stdin {
            output.extend(edited.bytes);
        } else if changes_files && edited.bytes != before {
            let path = atomic_file::resolve_links(path);
            atomic_file::put(&path, &edited.bytes, atomic_file::mode(&path).unwrap_or(MODE))?;
        }
        without_rule.extend(edited.without_rule);
        let left = edited.variable.into_iter();
        variable.extend(
            left.map(|(line, image)| format!("{name}:{line}: {image} is left alone: its name contains a variable")),
        );
        file.references = edited.references;
        files.files.push(file);
    }
    let text = if options.json {
        json(&files)
    } else if command.prints_data() {
        report_text(output)?
    } else {
        files.list(command.check)
    };
    let mut report = Report::of(text);
    report.notes = files.notes();
    report.notes.extend(variable);
    if !without_rule.is_empty() {
        let hosts: Vec<String> = without_rule.into_iter().collect();
        report.notes.push(format!("no cache rule covers images of {}", hosts.join(", ")));
    }
    if command.check {
        report.outcome = files.check(direction);
    }
    Ok(report)
}

/// Returns `output` as text for the report. Output that is not valid UTF-8 cannot go into a report. It is written
/// straight to standard output instead, and the result is an empty string.
fn report_text(output: Vec<u8>) -> Result<String, CliError> {
    String::from_utf8(output).or_else(|other| {
        let mut stdout = terminal::data_output();
        match stdout.write_all(other.as_bytes()).and_then(|()| stdout.flush()) {
            Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(CliError::Write(error)),
            _ => Ok(String::new()),
        }
    })
}

impl FileResults {
    fn check(&self, direction: Direction) -> Result<(), CliError> {
        let references: usize = self.files.iter().map(|file| file.references.len()).sum();
        let unchecked = self.files.iter().filter(|file| file.left_alone.is_some() && !file.is_helm_template).count();
        let (one, many) = if direction == Direction::Reverse { ("uses", "use") } else { ("bypasses", "bypass") };
        let failures = [
            (references > 0).then(|| format!("{} the cache", count_with(references as u64, "reference", one, many))),
            (unchecked > 0)
                .then(|| format!("{unchecked} of {} could not be checked", count(self.files.len() as u64, "file"))),
        ];
        let failures: Vec<String> = failures.into_iter().flatten().collect();
        if failures.is_empty() { Ok(()) } else { Err(CliError::Outcome(failures.join(", and "))) }
    }

    /// Formats the changes. With `each`, prints one `file:line` entry per reference, which editors can jump to;
    /// otherwise one line per changed file.
    fn list(&self, each: bool) -> String {
        let mut text = String::new();
        for FileResult { file, references, .. } in self.files.iter().filter(|file| !file.references.is_empty()) {
            if each {
                for Rewritten { line, from, to } in references {
                    let _ = writeln!(text, "{}:{line}: {} -> {}", plain(file), plain(from), plain(to));
                }
            } else {
                let _ = writeln!(text, "{}: {}", plain(file), count(references.len() as u64, "reference"));
            }
        }
        text
    }

    fn notes(&self) -> Vec<String> {
        let note = |file: &FileResult| {
            let hint = if file.is_helm_template { "; it is a Helm template, so rewrite its values" } else { "" };
            Some(format!("{} is left alone: {}{hint}", file.file, file.left_alone.as_ref()?))
        };
        self.files.iter().filter_map(note).collect()
    }
}

async fn rules(
    command: &RewriteOptions,
    options: &ClientOptions,
    environment: &Environment,
) -> Result<Rules, CliError> {
    let endpoint = options.one_endpoint()?;
    let registry = match &command.registry {
        Some(registry) => registry.clone(),
        None => settings::find_endpoint(endpoint, environment)?.authority().to_owned(),
    };
    if !is_host(&registry) {
        let text = format!(
            "'{registry}' cannot be a registry host: docker reads a host without a dot or a port as part of \
             the image name"
        );
        return Err(CliError::Usage(text));
    }
    let rules = match &command.rules {
        Some(path) => {
            let path = environment.path(path);
            let text = input::read(&path, FILE_LIMIT)?;
            let listing: Listing = serde_json::from_str(&text).map_err(|error| {
                CliError::Usage(format!("{} is not what `flotilla rule list --json` prints: {error}", path.display()))
            })?;
            listing.into_rules()
        }
        None => {
            let session = Session::with(endpoint, options, environment)?;
            describe(&session, None).await?.into_iter().map(Rule::from).collect()
        }
    };
    Ok(Rules { registry, rules })
}

/// Lists the given files, and the YAML files and Dockerfiles below the given folders.
fn find(given: &[PathBuf], environment: &Environment) -> Result<BTreeSet<PathBuf>, CliError> {
    let mut files = BTreeSet::new();
    for path in given {
        if environment.path(path).is_dir() {
            find_below(path, environment, 0, &mut files)?;
        } else {
            files.insert(path.clone());
        }
    }
    Ok(files)
}

fn find_below(
    folder: &Path,
    environment: &Environment,
    depth: usize,
    files: &mut BTreeSet<PathBuf>,
) -> Result<(), CliError> {
    let failed = |source| CliError::ReadFile { path: folder.to_owned(), source };
    for entry in fs::read_dir(environment.path(folder)).map_err(failed)? {
        let entry = entry.map_err(failed)?;
        let name = entry.file_name();
        let name = name.to_string_lossy();
        // Symbolic links are skipped, because `file_type` does not follow them. The file that a link points to is still
        // rewritten if the search reaches it directly.
        let kind = entry.file_type().map_err(failed)?;
        let path = folder.join(entry.file_name());
        if kind.is_dir() && !name.starts_with('.') && name != "node_modules" && depth < FOLDER_DEPTH_MAX {
            find_below(&path, environment, depth + 1, files)?;
        } else if kind.is_file() && Format::of_name(&path).is_some() {
            files.insert(path);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        fake_node::FakeNode,
        run::tests::{calls, execute_line},
    };

    const RULES: &str =
        r#"{"cacheRuleOptions": [{"ecrRepositoryPrefix": "hub", "upstreamHost": "registry-1.docker.io"}]}"#;

    fn folder() -> tempfile::TempDir {
        let folder = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &[u8]| fs::write(folder.path().join(name), text).unwrap();
        write("a.yaml", b"image: nginx:1 # one\nb: 1\n");
        write("chart.yaml", b"image: {{ .Values.image }}:x\n");
        write("own.yaml", b"image: gcr.io/a/b:1\n");
        write("readme.md", b"image: nginx\n");
        fs::create_dir(folder.path().join(".git")).unwrap();
        write(".git/x.yaml", b"image: nginx\n");
        folder
    }

    #[tokio::test]
    async fn a_folder_is_checked_shown_changed_and_changed_back() {
        let folder = folder();
        let path = folder.path().display().to_string();
        let text = || fs::read_to_string(folder.path().join("a.yaml")).unwrap();
        let node = FakeNode::start(&[(200, RULES); 6]).await;
        let host = node.endpoint().authority().to_owned();

        let check = execute_line(&node, &["rewrite", "--check", &path]).await.unwrap();
        assert_eq!(check.text, format!("{path}/a.yaml:1: nginx:1 -> {host}/hub/library/nginx:1\n"));
        assert_eq!(check.outcome.unwrap_err().code(), 1);
        assert_eq!(check.notes.len(), 2, "{:?}", check.notes);
        assert!(check.notes[0].contains("chart.yaml is left alone: it is not valid YAML"), "{:?}", check.notes);
        assert_eq!(check.notes[1], "no cache rule covers images of gcr.io");

        let diff = execute_line(&node, &["rewrite", "--diff", &path]).await.unwrap().text;
        assert!(
            diff.contains(&format!("-image: nginx:1 # one\n+image: {host}/hub/library/nginx:1 # one\n b: 1\n")),
            "{diff}"
        );
        assert_eq!(text(), "image: nginx:1 # one\nb: 1\n");

        let report = execute_line(&node, &["rewrite", &path]).await.unwrap();
        assert_eq!(report.text, format!("{path}/a.yaml: 1 reference\n"));
        assert_eq!(text(), format!("image: {host}/hub/library/nginx:1 # one\nb: 1\n"));
        execute_line(&node, &["rewrite", "--check", &path]).await.unwrap().outcome.unwrap();

        execute_line(&node, &["rewrite", "--reverse", &path]).await.unwrap();
        assert_eq!(text(), "image: nginx:1 # one\nb: 1\n");
        assert_eq!(calls(&node).len(), 5);
    }

    #[tokio::test]
    async fn rules_from_a_file_need_no_node() {
        let folder = folder();
        let (rules, file) = (folder.path().join("rules.json"), folder.path().join("a.yaml"));
        fs::write(
            &rules,
            r#"{"pullThroughCacheRules": [{"ecrRepositoryPrefix": "h", "upstreamRegistryUrl": "docker.io"}]}"#,
        )
        .unwrap();
        let (rules, file) = (rules.display().to_string(), file.display().to_string());
        let node = FakeNode::start(&[]).await;
        let line = ["rewrite", "--rules", &rules, "--registry", "cache.example", "--json", "--check", &file];
        let report = execute_line(&node, &line).await.unwrap();
        let report: serde_json::Value = serde_json::from_str(&report.text).unwrap();
        assert_eq!(report["files"][0]["references"][0]["to"], "cache.example/h/library/nginx:1");
        for (registry, rules) in [("cache", &rules), ("cache.example", &file)] {
            let line = ["rewrite", "--rules", rules, "--registry", registry, &file];
            assert_eq!(execute_line(&node, &line).await.unwrap_err().code(), 2);
        }
        fs::write(&file, "image: $HOST/app\n").unwrap();
        let line = ["rewrite", "--rules", &rules, "--registry", "cache.example", "--check", &file];
        let notes = execute_line(&node, &line).await.unwrap().notes;
        assert!(notes[0].contains("a.yaml:1: $HOST/app is left alone"), "{notes:?}");
        assert_eq!(node.calls().len(), 0);
    }

    /// Runs the command on `folder` with rules from a file that has a byte order mark.
    async fn rewrite(folder: &Path, options: &[&str]) -> Report {
        let rules = folder.join("rules.json");
        let listing =
            r#"{"pullThroughCacheRules": [{"ecrRepositoryPrefix": "h", "upstreamRegistryUrl": "docker.io"}]}"#;
        fs::write(&rules, format!("\u{feff}{listing}")).unwrap();
        let line = ["rewrite", "--rules", rules.to_str().unwrap(), "--registry", "c.example", folder.to_str().unwrap()];
        execute_line(&FakeNode::start(&[]).await, &[&line, options].concat()).await.unwrap()
    }

    #[tokio::test]
    async fn files_keep_their_encoding() {
        let files = |image: &str| {
            let utf16 =
                |text: String, unit: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(unit).collect::<Vec<u8>>();
            [
                ("a.yaml", utf16(format!("\u{feff}# für\r\nimage: {image}\r\n\r\n"), u16::to_le_bytes)),
                ("b.yaml", [b"# f\xfcr\nimage: ", image.as_bytes()].concat()),
                ("Dockerfile.dev", utf16(format!("FROM {image}\n"), u16::to_be_bytes)),
                ("web.Containerfile", format!("\u{feff}FROM {image}\r\n").into_bytes()),
            ]
        };
        let folder = tempfile::tempdir().unwrap();
        files("nginx").iter().for_each(|(name, bytes)| fs::write(folder.path().join(name), bytes).unwrap());
        assert_eq!(rewrite(folder.path(), &["--check"]).await.text.lines().count(), 4);
        for (options, image) in [(&[][..], "c.example/h/library/nginx"), (&["--reverse"], "nginx")] {
            rewrite(folder.path(), options).await.outcome.unwrap();
            for (name, bytes) in files(image) {
                assert_eq!(fs::read(folder.path().join(name)).unwrap(), bytes, "{name}");
            }
        }
    }

    #[tokio::test]
    async fn a_check_fails_on_a_file_that_it_cannot_read() {
        for (name, bytes) in [
            ("a.yaml", &b"image: nginx\n b: ["[..]),
            ("a.yaml", b"\0\0\0\x01"),
            ("a.yaml", b"a: {registry: &r docker.io, repository: a/b}\nb: {registry: *r, repository: $X}"),
            ("Dockerfile", b"FORM nginx"),
        ] {
            let folder = tempfile::tempdir().unwrap();
            fs::write(folder.path().join(name), bytes).unwrap();
            let report = rewrite(folder.path(), &["--check"]).await;
            assert!(report.notes[0].contains(name), "{:?}", report.notes);
            let error = report.outcome.unwrap_err();
            assert_eq!((error.code(), error.chain().as_str()), (1, "1 of 1 file could not be checked"));
        }
    }
}
