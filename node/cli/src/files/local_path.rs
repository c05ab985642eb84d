//! Refuses a URL where a path is expected. The system would take `s3://bucket/x` for a local folder named `s3:`, and a
//! command would report success after writing there.

use std::path::{Path, PathBuf};

use clap::{ArgMatches, Command};

use crate::admin::DATA_VARIABLE;

/// Schemes that tools such as restic, rclone and skopeo write without a slash, as in `s3:bucket/x`.
const BARE_SCHEMES: [&str; 12] =
    ["s3", "gs", "gcs", "b2", "azure", "swift", "sftp", "rclone", "file", "oci", "oci-archive", "docker-archive"];

/// Schemes that mark a mistyped URL if two slashes follow them, as in `s3//bucket`.
const BUCKET_SCHEMES: [&str; 5] = ["s3", "az", "gs", "http", "https"];

/// The variables that name a path for client commands.
const VARIABLES: [&str; 3] = [DATA_VARIABLE, "AWS_CA_BUNDLE", "AWS_SHARED_CREDENTIALS_FILE"];

/// Checks that `path` is not a URL or a remote path such as `host:/backups`.
///
/// # Errors
/// Returns the reason. It does not quote the URL, which may contain a password.
pub fn check_path(path: &Path) -> Result<(), String> {
    let text = path.to_string_lossy();
    let Some((first, rest)) = text.split_once('/') else { return Ok(()) };
    let has_bare_scheme = first.split_once(':').is_some_and(|(scheme, _)| BARE_SCHEMES.contains(&scheme));
    let lacks_colon = rest.starts_with('/') && BUCKET_SCHEMES.iter().any(|it| it.eq_ignore_ascii_case(first));
    if first.ends_with(':') || has_bare_scheme || lacks_colon {
        return Err("must be a path on this machine, not a URL: mount the storage, or copy the files. If a local \
                    name is meant, begin it with ./"
            .to_owned());
    }
    Ok(())
}

/// Applies [`check_path`] to every argument of a parsed command line that takes a path, so that no command can forget
/// it.
///
/// # Errors
/// Returns the argument's name and the reason.
pub fn check_arguments(command: &Command, matches: &ArgMatches) -> Result<(), String> {
    for argument in command.get_arguments() {
        // An argument of another type yields an error.
        let Ok(Some(mut paths)) = matches.try_get_many::<PathBuf>(argument.get_id().as_str()) else { continue };
        paths.try_for_each(|path| check_path(path)).map_err(|reason| match argument.get_long() {
            Some(long) => format!("--{long}: {reason}"),
            None => format!(
                "{}: {reason}",
                argument.get_value_names().and_then(<[_]>::first).map_or("FILE", |name| name.as_str())
            ),
        })?;
    }
    let below = matches.subcommand().and_then(|(name, matches)| Some((command.find_subcommand(name)?, matches)));
    below.map_or(Ok(()), |(command, matches)| check_arguments(command, matches))
}

/// Applies [`check_path`] to the variables of this process that client commands read.
///
/// # Errors
/// Returns the variable's name and the reason.
pub fn check_variables() -> Result<(), String> {
    VARIABLES.iter().try_for_each(|name| {
        let value = std::env::var_os(name).unwrap_or_default();
        check_path(value.as_ref()).map_err(|reason| format!("{name}: {reason}"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_without_its_colon_is_refused() {
        for (path, is_local) in [("s3//x", false), ("GS//x", false), ("s3/x", true), ("./s3//x", true), ("a//x", true)]
        {
            assert_eq!(check_path(Path::new(path)).is_ok(), is_local, "{path}");
        }
    }

    #[test]
    fn urls_are_refused_and_local_names_with_colons_are_not() {
        for url in ["s3://b/x", "S3://b", "s3:/b", "s3:b/x", "file:///x", "git+ssh://h/x", " gs://b", "me@host:/x"] {
            assert!(check_path(Path::new(url)).is_err(), "{url}");
        }
        for path in
            ["", "-", "x", "/x", "./s3://b/x", "/mnt/s3:/b", "app:v1.tar", "s3:v1.tar", "at-12:30/x", "h:5000/ca"]
        {
            assert_eq!(check_path(Path::new(path)), Ok(()), "{path}");
        }
    }
}
