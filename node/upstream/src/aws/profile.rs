//! Reads profiles from the shared credentials file and the shared config file of the AWS tools.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io,
    os::unix::fs::FileTypeExt,
    path::{Path, PathBuf},
};

use flotilla_base::{ByteLen, Secret, text};

const FILE_LIMIT: ByteLen = ByteLen::mib(1);

/// The profiles of one or more files.
#[derive(Default)]
pub(crate) struct Profiles {
    by_name: BTreeMap<String, Profile>,
    /// The files that were looked at, for error messages.
    paths: Vec<PathBuf>,
}

#[derive(Default)]
pub(crate) struct Profile(BTreeMap<String, Secret>);

impl Profiles {
    /// Adds the profiles of a file. Its values replace those of earlier files. Does blocking I/O.
    pub(crate) fn add_file(&mut self, path: &Path) -> io::Result<()> {
        self.paths.push(path.to_owned());
        self.add(&text::decode(read(path)?.expose())?);
        Ok(())
    }

    fn add(&mut self, text: &str) {
        let (mut section, mut nested_below) = (None, None);
        for line in text.lines() {
            let (indent, line) = (line.len() - line.trim_start().len(), line.trim());
            if line.is_empty() || line.starts_with(['#', ';']) {
                continue;
            }
            if let Some(header) = line.strip_prefix('[') {
                let name = header.split(']').next().unwrap_or_default().trim();
                let name = name.strip_prefix("profile ").map_or(name, bare);
                (section, nested_below) = (Some(self.by_name.entry(name.to_owned()).or_default()), None);
            } else if nested_below.is_none_or(|parent| indent <= parent)
                && let (Some(Profile(values)), Some((key, value))) = (&mut section, line.split_once(['=', ':']))
            {
                // The indented lines after a key without a value, such as `s3 =`, belong to that key.
                nested_below = value.trim().is_empty().then_some(indent);
                if nested_below.is_none() {
                    values.insert(key.trim().to_ascii_lowercase(), value.trim().to_owned().into());
                }
            }
        }
    }

    pub(crate) fn get(&self, name: &str) -> Option<&Profile> {
        self.by_name.get(name)
    }

    /// Names a profile and its files, for an error message.
    pub(crate) fn describe(&self, name: &str) -> String {
        let paths: Vec<_> = self.paths.iter().map(|path| path.display().to_string()).collect();
        format!("profile [{name}] in {}", if paths.is_empty() { "~/.aws".to_owned() } else { paths.join(" or ") })
    }
}

impl Profile {
    /// Returns a value without its trailing comment and its quotes.
    pub(crate) fn get(&self, key: &str) -> Option<&str> {
        self.verbatim(key).map(bare).filter(|value| !value.is_empty())
    }

    pub(crate) fn verbatim(&self, key: &str) -> Option<&str> {
        self.0.get(key)?.expose_str()
    }
}

fn bare(value: &str) -> &str {
    let comment = value.match_indices(['#', ';']).find(|(at, _)| value[..*at].ends_with([' ', '\t']));
    let value = comment.map_or(value, |(at, _)| &value[..at]).trim();
    ['"', '\''].into_iter().find_map(|quote| value.strip_prefix(quote)?.strip_suffix(quote)).unwrap_or(value)
}

/// Reads a file that holds secrets. Does blocking I/O.
pub(crate) fn read(path: &Path) -> io::Result<Secret> {
    // The file is read again at each renewal, and opening a pipe without a writer would never return.
    if fs::metadata(path)?.file_type().is_fifo() {
        return Err(io::Error::other("it is a pipe, which can be read only once"));
    }
    text::read_bytes(File::open(path)?, FILE_LIMIT).map(Secret::new)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comments_quotes_and_nested_keys_are_not_values() {
        let mut profiles = Profiles::default();
        profiles.add(
            "stray = 1\n[profile \"a b\"] ; c\n  K = \"x\" # old\n  s3 =\n    k = nested\n  run: \"a\" \"b\"\n[c]\nk=1",
        );
        profiles.add("[c]\nk = 2=3");
        let profile = profiles.get("a b").unwrap();
        assert_eq!((profile.get("k"), profile.get("s3"), profile.get("stray")), (Some("x"), None, None));
        assert_eq!(profile.verbatim("run"), Some("\"a\" \"b\""));
        assert_eq!(profiles.get("c").unwrap().get("k"), Some("2=3"));
    }
}
