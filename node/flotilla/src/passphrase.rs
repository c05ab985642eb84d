//! Reads the passphrase of the keyring from the file or the command that the configuration names.

use std::{io, path::PathBuf, process::Stdio, time::Duration};

use flotilla_base::Secret;
use flotilla_runtime::Host;
use flotilla_storage::{Keyring, KeyringError, Passphrase, data_folder::DataFolder};
use tokio::{io::AsyncReadExt, process::Command, time::timeout};

use crate::config::NodeConfig;

/// How long the passphrase command may run. It may be waiting for a person or an unavailable service, and must not
/// block the start forever.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);
const LIMIT_BYTES: u64 = 4096;

#[derive(Debug, thiserror::Error)]
pub enum PassphraseError {
    #[error("node.keyring_passphrase_file: cannot read {}", path.display())]
    File { path: PathBuf, source: io::Error },
    #[error("node.keyring_passphrase_command: cannot run '{program}'")]
    Command { program: String, source: io::Error },
    #[error("node.keyring_passphrase_command: '{program}' ended with {status}")]
    Failed { program: String, status: std::process::ExitStatus },
    #[error("node.keyring_passphrase_command: '{0}' did not finish within a minute")]
    TimedOut(String),
    #[error("the keyring's passphrase is empty, or longer than 4 KiB")]
    InvalidLength,
}

/// Returns the passphrase for the keyring of `folder`, or `None` if none is configured.
///
/// An older keyring may have been encrypted with extra bytes from the passphrase file, such as a byte order mark. This
/// tries the passphrase with and without those bytes, and returns the one that opens the keyring.
///
/// # Errors
/// A [`PassphraseError`] if the passphrase cannot be read. A wrong passphrase is reported later, when the keyring is
/// opened for use.
pub(crate) async fn for_keyring(
    host: &Host,
    config: &NodeConfig,
    folder: &DataFolder,
) -> Result<Option<Secret>, PassphraseError> {
    let Some(passphrase) = read(config).await? else { return Ok(None) };
    let (opener, dir) = (host.clone(), folder.join("keyring"));
    let choose = move || {
        let is_wrong = |form: &Secret| {
            opener.disk.stat(&dir.join("keys")).is_ok()
                && matches!(
                    Keyring::open_or_create_with_passphrase(&opener, &dir, Some(form)),
                    Err(KeyringError::WrongPassphrase(_))
                )
        };
        passphrase.forms().find(|form| !is_wrong(form)).unwrap_or(&passphrase.current).clone()
    };
    Ok(Some(host.blocking.run(choose).await))
}

/// Reads the configured passphrase, if there is one.
pub(crate) async fn read(config: &NodeConfig) -> Result<Option<Passphrase>, PassphraseError> {
    let text = match (&config.keyring_passphrase_file, config.keyring_passphrase_command.split_first()) {
        (Some(path), _) => {
            let failed = |source| PassphraseError::File { path: path.clone(), source };
            read_limited(tokio::fs::File::open(path).await.map_err(failed)?).await.map_err(failed)?
        }
        (None, Some((program, arguments))) => run_command(program, arguments).await?,
        (None, None) => return Ok(None),
    };
    let passphrase = Passphrase::of(text.expose());
    if passphrase.current.expose().is_empty() || text.expose().len() as u64 > LIMIT_BYTES {
        return Err(PassphraseError::InvalidLength);
    }
    Ok(Some(passphrase))
}

async fn run_command(program: &str, arguments: &[String]) -> Result<Secret, PassphraseError> {
    let failed = |source| PassphraseError::Command { program: program.to_owned(), source };
    let mut command = Command::new(program);
    command.args(arguments).stdin(Stdio::null()).stdout(Stdio::piped()).kill_on_drop(true);
    let running = async {
        let mut child = command.spawn().map_err(failed)?;
        let output = match child.stdout.take() {
            Some(stdout) => read_limited(stdout).await.map_err(failed)?,
            None => Secret::new([]),
        };
        let status = child.wait().await.map_err(failed)?;
        if status.success() { Ok(output) } else { Err(PassphraseError::Failed { program: program.to_owned(), status }) }
    };
    timeout(COMMAND_TIMEOUT, running).await.map_err(|_| PassphraseError::TimedOut(program.to_owned()))?
}

/// Reads at most one byte more than [`LIMIT_BYTES`], so that the caller can detect an overlong passphrase.
async fn read_limited(from: impl tokio::io::AsyncRead + Unpin) -> io::Result<Secret> {
    let mut text = Vec::with_capacity(LIMIT_BYTES as usize + 1);
    from.take(LIMIT_BYTES + 1).read_to_end(&mut text).await?;
    Ok(Secret::new(text))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Config;

    #[tokio::test]
    async fn a_passphrase_is_read_from_a_file_or_command_without_the_final_newline() {
        let dir = tempfile::tempdir().unwrap();
        let mut node = Config::for_folder(dir.path().to_owned()).node;
        assert!(read(&node).await.unwrap().is_none());
        let command = |script: &str| ["sh", "-c", script].map(str::to_owned).to_vec();
        node.keyring_passphrase_command = command("echo 'correct horse'");
        assert_eq!(read(&node).await.unwrap().unwrap().current.expose(), b"correct horse");
        node.keyring_passphrase_command = command("echo no; exit 3");
        assert!(matches!(read(&node).await, Err(PassphraseError::Failed { .. })));
        node.keyring_passphrase_command = command("yes");
        assert!(matches!(read(&node).await, Err(PassphraseError::InvalidLength | PassphraseError::Failed { .. })));
        let file = dir.path().join("passphrase");
        std::fs::write(&file, "battery staple\r\n").unwrap();
        node.keyring_passphrase_file = Some(file.clone());
        assert_eq!(read(&node).await.unwrap().unwrap().current.expose(), b"battery staple");
        std::fs::write(&file, "\n").unwrap();
        assert!(matches!(read(&node).await, Err(PassphraseError::InvalidLength)));
    }

    #[tokio::test]
    async fn a_new_keyring_gets_no_byte_order_mark_and_an_old_one_keeps_it() {
        let (dir, host) = (tempfile::tempdir().unwrap(), Host::system());
        let mut folder = DataFolder::acquire(&host, &dir.path().join("data")).unwrap();
        let mut node = Config::for_folder(folder.path().to_owned()).node;
        let file = dir.path().join("passphrase");
        std::fs::write(&file, "\u{feff}battery staple\r\n").unwrap();
        node.keyring_passphrase_file = Some(file);
        assert_eq!(for_keyring(&host, &node, &folder).await.unwrap().unwrap().expose(), b"battery staple");

        folder.passphrase = Some(Secret::from("\u{feff}battery staple".to_owned()));
        let keys = folder.keyring(&host)().unwrap().export();
        folder.passphrase = for_keyring(&host, &node, &folder).await.unwrap();
        assert!(folder.keyring(&host)().unwrap().export() == keys);
    }
}
