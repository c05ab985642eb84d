//! Finds the images that a Dockerfile pulls: in `FROM`, `COPY --from` and `RUN --mount=from=`.

mod instruction;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use self::instruction::{Instruction, Word, instructions};
use super::mention::{Field, Mention};

#[derive(Debug, thiserror::Error)]
#[error("line {line}: {why}")]
pub(super) struct SyntaxError {
    line: usize,
    why: &'static str,
}

#[derive(Default)]
pub(super) struct Dockerfile {
    pub(super) images: Vec<Mention>,
    /// The names of the build stages, in lower case.
    stages: BTreeSet<String>,
}

impl Dockerfile {
    pub(super) fn parse(text: &str) -> Result<Self, SyntaxError> {
        let mut file = Self::default();
        let mut sources = Vec::new();
        for instruction in instructions(text)? {
            if instruction.keyword == "FROM" {
                file.add_stage(&instruction)?;
                continue;
            }
            // `--from=NAME` can name an image or a build stage. An `ONBUILD` instruction runs inside another
            // Dockerfile, whose stages are unknown here. So in `ONBUILD`, treat a name as an image only if it contains
            // `:`, `/` or `@`, which a stage name cannot.
            let may_be_image =
                |source: &Mention| !instruction.is_trigger || source.name.value.contains([':', '/', '@']);
            sources.extend(instruction.flags().filter_map(|flag| source(&instruction, flag)).filter(may_be_image));
        }
        // Drop the sources that name a build stage instead of an image. This has to wait until the whole file is read,
        // because `--from` and `--mount` can name a stage that is defined later.
        sources.retain(|source| !file.is_stage(&source.name.value));
        file.images.extend(sources);
        file.images.sort_by_key(|image| image.line);
        Ok(file)
    }

    /// Returns whether `--from` would treat `name` as a build stage instead of an image.
    pub(super) fn is_stage(&self, name: &str) -> bool {
        name == "scratch"
            || name.bytes().all(|byte| byte.is_ascii_digit())
            || self.stages.contains(&name.to_lowercase())
    }

    fn add_stage(&mut self, from: &Instruction) -> Result<(), SyntaxError> {
        let mut arguments = from.words().skip(from.flags().count());
        let image = arguments.next().ok_or(SyntaxError { line: from.line, why: "FROM names no image" })?.unquoted();
        if image.text != "scratch" && !self.stages.contains(&image.text.to_lowercase()) {
            self.images.push(mention(from, image));
        }
        if let (Some(keyword), Some(name)) = (arguments.next(), arguments.next())
            && keyword.text.eq_ignore_ascii_case("as")
        {
            self.stages.insert(name.text.to_lowercase());
        }
        Ok(())
    }
}

/// Returns the stage or image that a flag of `COPY` or `RUN` reads from.
fn source(instruction: &Instruction, flag: Word<'_>) -> Option<Mention> {
    let value = match instruction.keyword.as_str() {
        "COPY" => flag.after("--from=")?,
        "RUN" => {
            flag.after("--mount=")?.unquoted().split_commas().find_map(|option| option.unquoted().after("from="))?
        }
        _ => return None,
    };
    Some(mention(instruction, value.unquoted()))
}

fn mention(instruction: &Instruction, word: Word<'_>) -> Mention {
    let (line, range) = instruction.locate(word);
    Mention { line, registry: None, name: Field { value: word.text.to_owned(), range, is_plain_yaml: false } }
}

/// Returns whether a text looks like a Dockerfile: its first instruction is `FROM` or `ARG`, or any line starts with
/// `FROM`.
///
/// The search in all lines catches Dockerfiles whose beginning is damaged. Otherwise such a file would be read as YAML,
/// where it is often one valid string, and `--check` would report no problem.
pub(super) fn is_dockerfile(text: &str) -> bool {
    let first = text.lines().map(str::trim).find(|line| !line.is_empty() && !line.starts_with('#'));
    let mut words = first.unwrap_or_default().split_whitespace();
    let is_keyword = |word: &str| word.eq_ignore_ascii_case("FROM") || word.eq_ignore_ascii_case("ARG");
    let begins = words.next().is_some_and(is_keyword) && words.next().is_some_and(|word| !word.starts_with(':'));
    begins || text.lines().any(|line| line.starts_with("FROM "))
}
