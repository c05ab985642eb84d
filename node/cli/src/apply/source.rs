//! Reads templates from files, from standard input, and from the `cdk.out` folders that `cdk synth` writes.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
};

use flotilla_base::ByteLen;
use serde::Deserialize;

use super::{TemplateError, template::Template};
use crate::{error::CliError, files::input, settings::Environment};

/// Maximum size of a template file. It is well above CloudFormation's own limit of 1 MB.
const TEMPLATE_LIMIT: ByteLen = ByteLen::mib(8);
/// Maximum nesting depth of the output folders of `cdk synth`. Each CDK stage gets a folder of its own, and stages can
/// be nested.
const DEPTH_MAX: usize = 8;

#[derive(Clone, Debug)]
pub(super) struct Stack {
    pub(super) name: String,
    pub(super) template: Template,
}

/// `manifest.json` of a `cdk.out`.
#[derive(Deserialize)]
struct Manifest {
    #[serde(default)]
    artifacts: BTreeMap<String, Artifact>,
}

#[derive(Deserialize)]
struct Artifact {
    #[serde(rename = "type")]
    kind: String,
    #[serde(default)]
    properties: ArtifactProperties,
    #[serde(default)]
    dependencies: Vec<String>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct ArtifactProperties {
    template_file: Option<String>,
    stack_name: Option<String>,
    directory_name: Option<String>,
}

/// Reads the stacks of all `files`. The stacks of a `cdk.out` folder come after the stacks that they depend on.
///
/// # Errors
/// Fails if a file cannot be read or is not a template.
pub(super) fn read(files: &[PathBuf], name: Option<&str>, environment: &Environment) -> Result<Vec<Stack>, CliError> {
    let mut stacks = Vec::new();
    let mut is_one = files.len() == 1;
    for file in files {
        let path = environment.path(file);
        if file.as_os_str() == input::STDIN {
            stacks.push(stack("stdin".to_owned(), &file_text(file)?, input::name(file))?);
        } else if path.is_dir() {
            is_one = false;
            read_assembly(&path, 0, &mut stacks)?;
        } else {
            let stem = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
            let name = stem.split('.').next().unwrap_or_default().replace('_', "-");
            stacks.push(stack(name, &file_text(&path)?, file)?);
        }
    }
    match name {
        // With a single template, `--stack` overrides the name derived from the file name.
        Some(name) if is_one => stacks.iter_mut().for_each(|stack| name.clone_into(&mut stack.name)),
        Some(name) => {
            let known = stacks.iter().map(|stack| stack.name.clone()).collect();
            stacks.retain(|stack| stack.name == name);
            if stacks.is_empty() {
                return Err(TemplateError::NoStack { name: name.to_owned(), known }.into());
            }
        }
        None => {}
    }
    let mut names = BTreeSet::new();
    for Stack { name, .. } in &stacks {
        if name.is_empty() || !name.bytes().all(|c| c.is_ascii_alphanumeric() || c == b'-') || name.starts_with('-') {
            return Err(TemplateError::StackName(name.clone()).into());
        }
        if !names.insert(name) {
            return Err(TemplateError::DuplicateStack(name.clone()).into());
        }
    }
    Ok(stacks)
}

fn read_assembly(folder: &Path, depth: usize, stacks: &mut Vec<Stack>) -> Result<(), CliError> {
    let manifest = folder.join("manifest.json");
    if depth == DEPTH_MAX || !manifest.is_file() {
        return Err(TemplateError::NoAssembly(folder.to_owned()).into());
    }
    let manifest: Manifest = serde_json::from_str(&file_text(&manifest)?)
        .map_err(|error| TemplateError::Shape(error).within(manifest.display().to_string()))?;
    let mut done = BTreeSet::new();
    for id in manifest.artifacts.keys() {
        read_artifact(id, folder, &manifest, depth, &mut done, stacks)?;
    }
    Ok(())
}

/// Adds the stacks of the artifact `id` to `stacks`, after the stacks that it depends on. Each artifact is visited only
/// once, so a dependency cycle cannot cause endless recursion.
fn read_artifact<'a>(
    id: &'a str,
    folder: &Path,
    manifest: &'a Manifest,
    depth: usize,
    done: &mut BTreeSet<&'a str>,
    stacks: &mut Vec<Stack>,
) -> Result<(), CliError> {
    let Some(artifact_of_id) = manifest.artifacts.get(id).filter(|_| done.insert(id)) else { return Ok(()) };
    for dependency in &artifact_of_id.dependencies {
        read_artifact(dependency, folder, manifest, depth, done, stacks)?;
    }
    let properties = &artifact_of_id.properties;
    match (artifact_of_id.kind.as_str(), &properties.template_file, &properties.directory_name) {
        ("aws:cloudformation:stack", Some(file), _) => {
            let path = folder.join(file);
            let name = properties.stack_name.clone().unwrap_or_else(|| id.to_owned());
            stacks.push(stack(name, &file_text(&path)?, &path)?);
            Ok(())
        }
        ("cdk:cloud-assembly", _, Some(directory)) => read_assembly(&folder.join(directory), depth + 1, stacks),
        _ => Ok(()),
    }
}

fn stack(name: String, text: &str, file: &Path) -> Result<Stack, CliError> {
    let template = Template::parse(text).map_err(|error| error.within(file.display().to_string()))?;
    Ok(Stack { name, template })
}

fn file_text(path: &Path) -> Result<String, CliError> {
    input::read(path, TEMPLATE_LIMIT)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::settings::tests::environment;

    const EMPTY: &str = "Resources: {}";

    fn names(files: &[&str], name: Option<&str>, folder: &Path) -> Result<Vec<String>, String> {
        let files: Vec<PathBuf> = files.iter().map(PathBuf::from).collect();
        let stacks = read(&files, name, &environment(folder, &[])).map_err(|error| error.chain())?;
        Ok(stacks.into_iter().map(|stack| stack.name).collect())
    }

    #[test]
    fn stacks_are_named_after_their_files_unless_a_name_is_given() {
        let folder = tempfile::tempdir().unwrap();
        let write = |name: &str| fs::write(folder.path().join(name), EMPTY).unwrap();
        ["image_cache.template.yaml", "b.json", "b.yaml", "ä.yaml"].into_iter().for_each(write);
        let names = |files: &[&str], name| names(files, name, folder.path());
        assert_eq!(names(&["image_cache.template.yaml", "b.json"], None).unwrap(), ["image-cache", "b"]);
        assert_eq!(names(&["ä.yaml"], Some("cache")).unwrap(), ["cache"]);
        assert_eq!(names(&["b.json", "image_cache.template.yaml"], Some("b")).unwrap(), ["b"]);
        for (files, name, says) in [
            (&["b.json", "b.yaml"][..], None, "two stacks are named 'b'"),
            (&["ä.yaml"], None, "'ä' is not a valid stack name"),
            (&["b.json", "image_cache.template.yaml"], Some("c"), "no stack is named 'c': there are b, image-cache"),
            (&["missing"], None, "cannot read"),
            (&["."], None, "is not a cdk.out folder"),
        ] {
            let error = names(files, name).unwrap_err();
            assert!(error.contains(says), "{error}");
        }
    }

    #[test]
    fn cdk_stacks_are_ordered_by_their_dependencies() {
        let folder = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| fs::write(folder.path().join(name), text).unwrap();
        write("t.json", EMPTY);
        let stack = |name: &str, needs: &str| {
            format!(
                r#""{name}": {{"type": "aws:cloudformation:stack", "properties": {{"templateFile": "t.json", "stackName": "{name}-x"}},
                    "dependencies": [{needs}]}}"#
            )
        };
        let read_assembly = r#""Stage": {"type": "cdk:cloud-assembly", "properties": {"directoryName": "inner"}}"#;
        let artifacts =
            [stack("A", r#""C", "missing""#), stack("B", ""), stack("C", r#""A""#), read_assembly.into()].join(",");
        write("manifest.json", &format!(r#"{{"artifacts": {{{artifacts}}}}}"#));
        fs::create_dir(folder.path().join("inner")).unwrap();
        write("inner/t.json", EMPTY);
        write("inner/manifest.json", &format!(r#"{{"artifacts": {{{}}}}}"#, stack("D", "")));
        assert_eq!(names(&["."], None, folder.path()).unwrap(), ["C-x", "A-x", "B-x", "D-x"]);
    }
}
