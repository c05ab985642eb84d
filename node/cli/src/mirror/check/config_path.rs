//! Finds the `config_path` that containerd really uses. containerd ignores the setting in a table that does not suit
//! the file's `version`, and its two generations differ in that, and in how they merge imported files.

use std::{
    collections::VecDeque,
    path::{Path, PathBuf},
    process::Command,
};

use toml::{Table, Value};

use super::config::read;

/// The plugin that has the registry settings in a file of version 1, of version 2, and of any later one.
const PLUGINS: [&str; 3] = ["cri", "io.containerd.grpc.v1.cri", "io.containerd.cri.v1.images"];
/// Maximum number of files in one configuration.
const MAX_FILES: usize = 1_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Generation {
    One,
    Two,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Found {
    pub(super) folders: String,
    /// Why containerd may not use these folders.
    pub(super) doubt: Option<String>,
}

/// Returns the setting of the configuration `file`. Calls `installed` if the answer depends on containerd's generation.
pub(super) fn find(file: &Path, installed: impl FnOnce() -> Option<Generation>) -> Result<Found, String> {
    let files = with_imports(file)?;
    let format = files.first().map_or(0, format_of);
    let advice = format!(
        "add [plugins.\"{}\".registry] with config_path = \"/etc/containerd/certs.d\" to the last file that \
         configures that plugin, and restart containerd",
        PLUGINS[format]
    );
    let two = read_by_generation_two(&files);
    // The first generation does not start with a file of version 3.
    let one = if format < 2 { read_by_generation_one(&files, format) } else { two };
    let (folders, doubt) = match (one != two).then(installed) {
        None | Some(Some(Generation::One)) => (one, None),
        Some(Some(Generation::Two)) => (two, None),
        Some(None) => {
            let doubt =
                "config_path depends on containerd's version, which is unknown because containerd is not on PATH";
            (two.or(one), Some(format!("{doubt}: {advice}")))
        }
    };
    let is_mentioned = files.iter().any(|file| PLUGINS.iter().any(|plugin| setting(file, plugin).is_some()));
    let cause = if is_mentioned { "containerd ignores this config_path" } else { "config_path is not set" };
    let folders = folders.ok_or_else(|| format!("{cause}, so that no hosts.toml is read: {advice}"))?;
    Ok(Found { folders: folders.to_owned(), doubt })
}

/// Asks the containerd on `PATH` for its generation.
pub(super) fn installed() -> Option<Generation> {
    let output = Command::new("containerd").arg("--version").output().ok()?;
    generation_in(&String::from_utf8_lossy(&output.stdout))
}

fn generation_in(version_line: &str) -> Option<Generation> {
    let version = version_line.split_whitespace().nth(2)?.trim_start_matches('v');
    let major: u32 = version.split('.').next()?.parse().ok()?;
    Some(if major < 2 { Generation::One } else { Generation::Two })
}

/// In containerd 1.x, a file that has the plugin's table replaces that whole table.
fn read_by_generation_one(files: &[Table], format: usize) -> Option<&str> {
    let plugin = PLUGINS[format];
    setting(files.iter().rfind(|file| plugin_table(file, plugin).is_some())?, plugin)
}

/// containerd 2 converts each file to the newest version, and merges them key by key.
fn read_by_generation_two(files: &[Table]) -> Option<&str> {
    let registries = files.iter().filter_map(|file| {
        PLUGINS[format_of(file)..].iter().find_map(|plugin| plugin_table(file, plugin)?.get("registry"))
    });
    registries.filter_map(|registry| registry.get("config_path")?.as_str()).next_back().filter(|path| !path.is_empty())
}

/// Returns the place in [`PLUGINS`] that suits the file's version.
fn format_of(file: &Table) -> usize {
    match file.get("version").and_then(Value::as_integer) {
        None | Some(..=1) => 0,
        Some(2) => 1,
        Some(3..) => 2,
    }
}

fn plugin_table<'a>(file: &'a Table, plugin: &str) -> Option<&'a Value> {
    file.get("plugins")?.get(plugin)
}

fn setting<'a>(file: &'a Table, plugin: &str) -> Option<&'a str> {
    plugin_table(file, plugin)?.get("registry")?.get("config_path")?.as_str().filter(|path| !path.is_empty())
}

/// Reads `root` and the files that it imports, in the order in which containerd merges them.
fn with_imports(root: &Path) -> Result<Vec<Table>, String> {
    let (mut pending, mut seen, mut files) = (VecDeque::from([root.to_owned()]), Vec::<PathBuf>::new(), Vec::new());
    while let Some(path) = pending.pop_front() {
        let real = path.canonicalize().unwrap_or_else(|_| path.clone());
        if seen.contains(&real) {
            continue;
        }
        if seen.len() == MAX_FILES {
            return Err(format!("it imports more than {MAX_FILES} files"));
        }
        let file = read(&path)?;
        for import in file.get("imports").and_then(Value::as_array).into_iter().flatten().filter_map(Value::as_str) {
            let full = path.parent().unwrap_or(Path::new("/")).join(import);
            if import.contains('*') {
                let found = glob::glob(&full.to_string_lossy()).map_err(|error| format!("{import}: {error}"))?;
                pending.extend(found.flatten());
            } else {
                pending.push_back(full);
            }
        }
        seen.push(real);
        files.push(file);
    }
    Ok(files)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::{Generation::*, *};

    /// Returns what each generation reads from the first of `files`, which may import the others from `conf.d`.
    fn read_by_each(files: &[String]) -> [Option<String>; 2] {
        let folder = tempfile::tempdir().unwrap();
        let root = folder.path().join("config.toml");
        fs::create_dir(folder.path().join("conf.d")).unwrap();
        fs::write(&root, format!("imports = [\"conf.d/*.toml\", \"config.toml\"]\n{}", files[0])).unwrap();
        for (at, text) in files.iter().enumerate().skip(1) {
            fs::write(folder.path().join(format!("conf.d/{at}.toml")), text).unwrap();
        }
        let [one, two] = [One, Two].map(|generation| find(&root, || Some(generation)).ok().map(|found| found.folders));
        let is_in_doubt = find(&root, || None).is_ok_and(|found| found.doubt.is_some());
        assert_eq!(is_in_doubt, one != two, "{files:?}");
        [one, two]
    }

    #[test]
    fn the_setting_counts_only_where_containerd_reads_it() {
        let file = |version: u8, plugin: usize, path: &str| {
            format!("version = {version}\n[plugins.\"{}\".registry]\nconfig_path = {path:?}", PLUGINS[plugin])
        };
        let runtime = format!("version = 2\n[plugins.\"{}\".containerd]\nsnapshotter = \"native\"", PLUGINS[1]);
        for (files, expected) in [
            (vec![file(1, 0, "/a")], ["/a", "/a"]),
            (vec![file(1, 1, "/a")], ["", "/a"]),
            (vec![file(2, 1, "/a:/b")], ["/a:/b", "/a:/b"]),
            (vec![file(2, 1, "")], ["", ""]),
            (vec![file(2, 2, "/a")], ["", "/a"]),
            (vec![file(3, 1, "/a")], ["", ""]),
            (vec![file(3, 2, "/a")], ["/a", "/a"]),
            (vec!["version = 2".to_owned(), file(2, 1, "/b")], ["/b", "/b"]),
            (vec![file(2, 1, "/a"), file(2, 1, "/b"), file(2, 1, "/c")], ["/c", "/c"]),
            (vec![file(2, 1, "/a"), runtime], ["", "/a"]),
        ] {
            assert_eq!(read_by_each(&files).map(Option::unwrap_or_default), expected, "{files:?}");
        }
    }

    #[test]
    fn a_failure_names_the_table_that_suits_the_file() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for (text, expected) in [("version = 2", PLUGINS[1]), ("version = 3", PLUGINS[2]), ("no toml = [", "not TOML")]
        {
            fs::write(&file, text).unwrap();
            let error = find(file.path(), || None).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn the_generation_is_read_from_each_builds_version_line() {
        assert_eq!(generation_in("containerd github.com/containerd/containerd 1.6.20~ds1 1.6.20~ds1-1"), Some(One));
        assert_eq!(generation_in("containerd containerd.io v2.1.4 75cb2b7"), Some(Two));
        assert_eq!(generation_in(""), None);
    }
}
