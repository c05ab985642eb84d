//! Detects the format of a file, and whether it is a Helm template.

use std::path::Path;

use super::dockerfile::is_dockerfile;

/// Extensions of files that are not Dockerfiles despite their name, such as `dockerfile.go` or `Dockerfile.bak`.
const OTHER_EXTENSIONS: &str = "dockerignore md rst html json go rs py rb js ts sh vim bak orig rej";
/// Words that mark a `{{ … }}` as an action of a Helm template.
const HELM_WORDS: [&str; 8] =
    [".Values", ".Release", ".Chart", ".Capabilities", ".Files", "include \"", "template \"", "define \""];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Format {
    Yaml,
    Dockerfile,
}

impl Format {
    /// Detects the format from the file name. Returns `None` for an unrecognized name; such files are skipped when a
    /// folder is searched.
    pub(super) fn of_name(path: &Path) -> Option<Self> {
        let name = path.file_name()?.to_string_lossy().to_ascii_lowercase();
        let extension = name.rsplit('.').next().unwrap_or_default();
        let first_word = name.split(['.', '-', '_']).next().unwrap_or_default();
        let is_build_file = |word: &str| ["dockerfile", "containerfile"].contains(&word);
        if name.contains('.') && ["yaml", "yml"].contains(&extension) || name == "kustomization" {
            Some(Self::Yaml)
        } else if OTHER_EXTENSIONS.split(' ').any(|other| other == extension) {
            None
        } else {
            (is_build_file(first_word) || is_build_file(extension)).then_some(Self::Dockerfile)
        }
    }

    pub(super) fn of_text(text: &str) -> Self {
        if is_dockerfile(text) { Self::Dockerfile } else { Self::Yaml }
    }
}

/// Returns whether a file that is not valid YAML is a Helm template. `--check` tolerates such templates, but fails for
/// other invalid files.
///
/// Merely containing `{{` does not make a file a template. Alerting rules and CI pipelines use `{{` too, and their
/// syntax errors must still be reported.
pub(super) fn is_helm_template(path: &Path, text: &str) -> bool {
    let is_templates = |folder: &Path| folder.ends_with("templates") && folder.with_file_name("Chart.yaml").is_file();
    let has_action = |line: &str| {
        let Some((before, action)) = line.split_once("{{").filter(|_| !line.starts_with('#')) else { return false };
        let begins_value = before.ends_with(": ") || before == "- ";
        before.is_empty() && action.trim_start().starts_with(['-', '/'])
            || begins_value && action.trim_start().starts_with(['.', '$', '-'])
            || HELM_WORDS.iter().any(|word| action.contains(word))
    };
    text.contains("{{") && (path.ancestors().any(is_templates) || text.lines().map(str::trim_start).any(has_action))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_or_else_the_content_gives_the_format() {
        for (names, format) in [
            (
                "Dockerfile a/Containerfile dockerfile Dockerfile.dev Dockerfile-arm x.Dockerfile",
                Some(Format::Dockerfile),
            ),
            ("a.yaml A.YML Dockerfile.yaml Kustomization", Some(Format::Yaml)),
            ("Dockerfile.dockerignore dockerfile.go Dockerfiles yaml - a.json", None),
        ] {
            names.split(' ').for_each(|name| assert_eq!(Format::of_name(Path::new(name)), format, "{name}"));
        }
        assert_eq!(Format::of_text("# syntax=x\n\narg A=1\nFROM a"), Format::Dockerfile);
        assert_eq!(Format::of_text("junk\nFROM a"), Format::Dockerfile);
        assert_eq!(Format::of_text("from : a\nimage: b"), Format::Yaml);
    }

    #[test]
    fn braces_alone_do_not_make_a_helm_template() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("templates/a.yaml");
        for text in ["a: {{ .name }}:x", "{{- if true }}", "a: \"b-{{ include \"x\" . }}\""] {
            assert!(is_helm_template(&path, text), "{text}");
        }
        let others = ["a: [\nb: '{{ $labels.x }}'", "a: [ ${{ github.sha }}", "# {{ .Values.x }}\na: ["];
        assert!(others.iter().all(|text| !is_helm_template(&path, text)));
        std::fs::write(folder.path().join("Chart.yaml"), "").unwrap();
        assert!(others.iter().all(|text| is_helm_template(&path, text)));
    }
}
