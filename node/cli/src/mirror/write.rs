//! Installs and removes the configuration files of a container engine. Each file is replaced atomically. Its previous
//! content is backed up in `NAME.before-flotilla`. An empty backup means that the file did not exist.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use super::{
    containerd, docker, k3s,
    plan::{Content, Engine, File, HEADER_COMMENT},
    podman,
};
use crate::{
    error::CliError,
    files::{
        atomic_file::{check_replaceable, mode, put, rename, resolve_links, sibling},
        input,
    },
};

const BACKUP: &str = ".before-flotilla";
/// The suffix under which the chart's `mirror.sh` keeps a machine's files.
const CLAIMED: &str = ".before-claim";
const PUBLIC: u32 = 0o644;
const PRIVATE: u32 = 0o600;

/// The action that was taken for one file.
#[derive(Debug)]
pub(super) struct FileChange {
    pub(super) outcome: &'static str,
    pub(super) path: PathBuf,
}

/// Writes `file` below `folder`. This is idempotent.
pub(super) fn install(folder: &Path, file: &File) -> Result<FileChange, CliError> {
    let path = resolve_links(folder.join(&file.name));
    let backup = backup_of(&path);
    let (existing, before) = (read(&path)?, read(&backup)?);
    let text = match &file.content {
        Content::Text(text) => text.clone(),
        Content::DockerMirrors(mirrors) => {
            docker::merge(existing.as_deref(), before.as_deref(), mirrors).map_err(|error| malformed(&path, &error))?
        }
    };
    let mode = if file.private { PRIVATE } else { mode(&path).unwrap_or(PUBLIC) };
    if existing.as_deref() == Some(&text) && mode_is(&path, mode) {
        return Ok(FileChange { outcome: "unchanged", path });
    }
    if let Some(parent) = path.parent() {
        fs::create_dir_all(parent).map_err(|source| CliError::WriteFile { path: parent.to_owned(), source })?;
    }
    // Detect a file that a person or another tool wrote: it lacks the header comment that this command adds. Such a
    // file is always backed up, even if that overwrites an earlier backup.
    let foreign = existing
        .as_deref()
        .filter(|text| matches!(file.content, Content::Text(_)) && !text.starts_with(HEADER_COMMENT));
    if before.is_none() || foreign.is_some() {
        // Back up the raw bytes rather than the decoded text, so that the file can be restored exactly.
        let original = existing.as_ref().map(|_| input::bytes(&path, input::DOCUMENT_LIMIT)).transpose()?;
        put(&backup, &original.unwrap_or_default(), self::mode(&path).unwrap_or(PRIVATE))?;
    }
    put(&path, &text, mode)?;
    Ok(FileChange { outcome: if existing.is_some() { "replaced" } else { "wrote" }, path })
}

/// Undoes the changes that this command made to the engine's configuration files in `folder`. It uses the backups that
/// were saved when the files were written.
pub(super) fn remove(engine: Engine, folder: &Path) -> Result<Vec<FileChange>, CliError> {
    let mut names = match engine {
        Engine::Docker => vec![docker::FILE.to_owned()],
        Engine::Podman | Engine::Crio => vec![podman::FILE.to_owned()],
        Engine::K3s => vec![k3s::FILE.to_owned()],
        Engine::Containerd => {
            let entries =
                fs::read_dir(folder).map_err(|source| CliError::ReadFile { path: folder.to_owned(), source })?;
            let registries = entries.flatten().filter_map(|entry| entry.file_name().into_string().ok());
            registries.map(|registry| format!("{registry}/{}", containerd::FILE)).collect()
        }
    };
    names.sort();
    let mut done = Vec::new();
    for name in names {
        let path = resolve_links(folder.join(name));
        let backup = backup_of(&path);
        if let Some(before) = read(&backup)? {
            done.push(restore(engine, path, &backup, &before)?);
        }
    }
    if done.is_empty() {
        return Err(CliError::Outcome(format!("nothing in {} was written by this command", folder.display())));
    }
    Ok(done)
}

fn restore(engine: Engine, path: PathBuf, backup: &Path, before: &str) -> Result<FileChange, CliError> {
    let existing = read(&path)?;
    let remove_failed = |error| CliError::WriteFile { path: backup.to_owned(), source: error };
    if engine == Engine::Docker
        && let Some(existing) = &existing
    {
        if let Some(rest) = docker::unmerge(existing, before).map_err(|error| malformed(&path, &error))? {
            put(&path, &rest, mode(&path).unwrap_or(PUBLIC))?;
            fs::remove_file(backup).map_err(remove_failed)?;
            return Ok(FileChange { outcome: "taken out of", path });
        }
    } else if existing.as_ref().is_some_and(|text| !text.starts_with(HEADER_COMMENT)) {
        let text =
            format!("{} was changed outside this command; the original is in {}", path.display(), backup.display());
        return Err(CliError::Outcome(text));
    }
    if before.is_empty() {
        match fs::remove_file(&path) {
            Err(source) if source.kind() != io::ErrorKind::NotFound => {
                return Err(CliError::WriteFile { path, source });
            }
            _ => fs::remove_file(backup).map_err(remove_failed)?,
        }
        // Remove containerd's folder for this registry. This fails harmlessly if the folder contains other files.
        if let (Engine::Containerd, Some(folder)) = (engine, path.parent()) {
            let _ = fs::remove_dir(folder);
        }
        return Ok(FileChange { outcome: "removed", path });
    }
    rename(backup, &path)?;
    Ok(FileChange { outcome: "restored", path })
}

/// Returns the operator's own version of a file, even if this command or the Helm chart has moved it aside.
pub(super) fn operators_text(path: &Path) -> Option<String> {
    let claimed = [sibling(path, "", CLAIMED), sibling(&backup_of(path), "", CLAIMED)];
    let paths = [path.to_owned(), backup_of(&resolve_links(path.to_owned()))].into_iter().chain(claimed);
    let mut texts = paths.filter_map(|path| read(&resolve_links(path)).ok()?);
    texts.find(|text| !text.is_empty() && !text.starts_with(HEADER_COMMENT))
}

fn backup_of(path: &Path) -> PathBuf {
    sibling(path, "", BACKUP)
}

/// Reads a file that is about to be replaced or removed.
fn read(path: &Path) -> Result<Option<String>, CliError> {
    check_replaceable(path)?;
    match input::file(path, input::DOCUMENT_LIMIT) {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(source) => Err(CliError::ReadFile { path: path.to_owned(), source }),
    }
}

fn mode_is(path: &Path, wanted: u32) -> bool {
    mode(path) == Some(wanted)
}

fn malformed(path: &Path, error: &serde_json::Error) -> CliError {
    CliError::Outcome(format!("{} is not a JSON object, nothing was changed: {error}", path.display()))
}

#[cfg(test)]
pub(super) mod tests {
    use std::{fs::Permissions, os::unix::fs::PermissionsExt};

    use super::*;

    /// A temporary folder that is deleted on drop.
    pub(in crate::mirror) struct Folder(PathBuf);

    impl Folder {
        pub(in crate::mirror) fn new(name: &str) -> Self {
            let folder = std::env::temp_dir().join(format!("flotilla-mirror-{name}-{}", std::process::id()));
            fs::create_dir_all(&folder).unwrap();
            Self(folder)
        }

        pub(in crate::mirror) fn path(&self, name: &str) -> PathBuf {
            self.0.join(name)
        }
    }

    impl Drop for Folder {
        fn drop(&mut self) {
            let _ = fs::remove_dir_all(&self.0);
        }
    }

    fn generated_file(name: &str, text: &str, private: bool) -> File {
        File { name: name.to_owned(), content: Content::Text(format!("{HEADER_COMMENT}{text}")), private }
    }

    fn outcomes(done: Result<Vec<FileChange>, CliError>) -> Vec<&'static str> {
        done.unwrap().into_iter().map(|done| done.outcome).collect()
    }

    fn files(folder: &Folder) -> usize {
        fs::read_dir(&folder.0).unwrap().count()
    }

    #[test]
    fn a_daemon_json_in_utf16_is_merged_and_restored_byte_for_byte() {
        let folder = Folder::new("utf16");
        let path = folder.path(docker::FILE);
        let before: Vec<u8> = "\u{feff}{\"ipv6\": true}\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
        fs::write(&path, &before).unwrap();
        let content = Content::DockerMirrors(vec!["https://cache.example".to_owned()]);
        install(&folder.0, &File { name: docker::FILE.to_owned(), content, private: false }).unwrap();
        let merged: serde_json::Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
        assert_eq!(merged, serde_json::json!({"ipv6": true, "registry-mirrors": ["https://cache.example"]}));
        assert_eq!(outcomes(remove(Engine::Docker, &folder.0)), ["restored"]);
        assert_eq!(fs::read(&path).unwrap(), before);
    }

    #[test]
    fn installing_is_idempotent_and_removing_leaves_nothing() {
        let folder = Folder::new("nothing");
        let file = generated_file("_default/hosts.toml", "a", false);
        assert_eq!(install(&folder.0, &file).unwrap().outcome, "wrote");
        assert_eq!(install(&folder.0, &file).unwrap().outcome, "unchanged");
        assert_eq!(install(&folder.0, &generated_file("_default/hosts.toml", "b", false)).unwrap().outcome, "replaced");
        assert_eq!(outcomes(remove(Engine::Containerd, &folder.0)), ["removed"]);
        assert_eq!(files(&folder), 0);
        assert!(remove(Engine::Containerd, &folder.0).is_err());
    }

    #[test]
    fn removing_restores_the_original_content_and_mode() {
        let folder = Folder::new("before");
        let path = folder.path(podman::FILE);
        fs::write(&path, "theirs\n").unwrap();
        fs::set_permissions(&path, Permissions::from_mode(0o640)).unwrap();
        for text in ["a", "b"] {
            assert_eq!(install(&folder.0, &generated_file(podman::FILE, text, false)).unwrap().outcome, "replaced");
        }
        assert!(mode_is(&path, 0o640));
        assert_eq!(outcomes(remove(Engine::Podman, &folder.0)), ["restored"]);
        assert_eq!(
            (fs::read_to_string(&path).unwrap().as_str(), mode(&path), files(&folder)),
            ("theirs\n", Some(0o640), 1)
        );
    }

    #[test]
    fn manual_edits_after_installing_are_kept() {
        let folder = Folder::new("since");
        let path = folder.path(k3s::FILE);
        install(&folder.0, &generated_file(k3s::FILE, "a", false)).unwrap();
        fs::write(&path, "by hand\n").unwrap();
        assert!(matches!(remove(Engine::K3s, &folder.0), Err(CliError::Outcome(_))));
        assert_eq!(fs::read_to_string(&path).unwrap(), "by hand\n");
        install(&folder.0, &generated_file(k3s::FILE, "a", false)).unwrap();
        assert_eq!(outcomes(remove(Engine::K3s, &folder.0)), ["restored"]);
        assert_eq!(fs::read_to_string(&path).unwrap(), "by hand\n");
    }

    #[test]
    fn a_file_with_a_login_is_readable_only_by_its_owner() {
        let folder = Folder::new("private");
        install(&folder.0, &generated_file("quay.io/hosts.toml", "a", false)).unwrap();
        assert!(mode_is(&folder.path("quay.io/hosts.toml"), 0o644));
        install(&folder.0, &generated_file("quay.io/hosts.toml", "a", true)).unwrap();
        assert!(mode_is(&folder.path("quay.io/hosts.toml"), 0o600));
    }

    #[test]
    fn removing_restores_daemon_json_or_keeps_later_edits() {
        let folder = Folder::new("docker");
        let path = folder.path(docker::FILE);
        let before = "{\"debug\":true}";
        fs::write(&path, before).unwrap();
        let ours = File {
            name: docker::FILE.into(),
            content: Content::DockerMirrors(vec!["http://a:1".into()]),
            private: false,
        };
        install(&folder.0, &ours).unwrap();
        assert_eq!(install(&folder.0, &ours).unwrap().outcome, "unchanged");
        assert_eq!(outcomes(remove(Engine::Docker, &folder.0)), ["restored"]);
        assert_eq!(fs::read_to_string(&path).unwrap(), before);
        install(&folder.0, &ours).unwrap();
        let edited = fs::read_to_string(&path).unwrap().replacen('{', "{\"ipv6\": true,", 1);
        fs::write(&path, edited).unwrap();
        assert_eq!(outcomes(remove(Engine::Docker, &folder.0)), ["taken out of"]);
        let left: serde_json::Value = serde_json::from_str(&fs::read_to_string(&path).unwrap()).unwrap();
        assert_eq!(left, serde_json::json!({"debug": true, "ipv6": true}));
        fs::write(&path, "{ broken").unwrap();
        assert!(install(&folder.0, &ours).is_err());
        assert_eq!((fs::read_to_string(&path).unwrap().as_str(), files(&folder)), ("{ broken", 1));
    }
}
