//! Generates docker's `registry-mirrors` setting in daemon.json. Docker uses mirrors only for Docker Hub, and always
//! falls back to Docker Hub itself.

use serde_json::{Map, Value};

use super::plan::{Content, File, MirrorConfig, MirrorPlan, as_in_images};
use crate::{error::CliError, session::WARNING};

pub(super) const FILE: &str = "daemon.json";
const KEY: &str = "registry-mirrors";

pub(super) fn plan(config: &MirrorConfig) -> Result<MirrorPlan, CliError> {
    if config.fail_closed {
        let text = "docker always falls back to Docker Hub when its mirrors fail, so --fail-closed is not possible \
             (block registry-1.docker.io in the network, or use containerd)";
        return Err(CliError::Usage(text.into()));
    }
    if let Some(other) = config.registries.iter().find(|registry| as_in_images(registry) != "docker.io") {
        return Err(CliError::Usage(format!("docker has mirrors for docker.io only, not for '{other}'")));
    }
    let mirrors: Vec<String> = config.endpoints.iter().map(ToString::to_string).collect();
    let mut notes = vec![
        "the endpoint must be the node's mirror listener ([mirror] listen or hosts); docker applies it after \
         `systemctl reload docker`"
            .to_owned(),
    ];
    if let Some(agent) = config.agent() {
        let address = agent.authority();
        notes.push(format!("start the agent with --mirror-listen {address}; docker uses it for Docker Hub only"));
    }
    if let Some(ca) = config.ca() {
        let hosts: Vec<&str> = config.nodes().iter().map(crate::Endpoint::authority).collect();
        notes.push(format!("docker reads {ca} as /etc/docker/certs.d/HOST/ca.crt: copy it for {}", hosts.join(", ")));
    }
    if config.authorization.is_some() {
        let text = "docker cannot be given a login for a mirror, it only sends its Docker Hub login: allow anonymous pulls there";
        notes.push(text.to_owned());
    }
    if let Some(endpoint) = config.endpoints.iter().find(|endpoint| endpoint.uri().path() != "/") {
        notes.push(format!("{WARNING}{endpoint} has a path: docker 20.10 does not start with such a mirror"));
    }
    if !config.ecr_hosts.is_empty() {
        let hosts = config.ecr_hosts.join(", ");
        notes.push(format!(
            "docker finds {hosts} by its name only: let DNS or /etc/hosts lead it to a node that serves TLS on port 443 with \
             a certificate of that name, and put its authority into /etc/docker/certs.d/HOST/ca.crt"
        ));
    }
    let file = File { name: FILE.to_owned(), content: Content::DockerMirrors(mirrors), private: false };
    Ok(MirrorPlan { files: vec![file], notes })
}

/// Returns the text of daemon.json with a new mirror list: first `mirrors`, then the user's own mirrors.
///
/// - `existing` is the file's current text.
/// - `before` is the user's original text, if an earlier run of this command has changed the file.
///
/// The user's mirrors are read from `before` if it is given, because `existing` then also lists the mirrors that the
/// earlier run added.
pub(super) fn merge(
    existing: Option<&str>,
    before: Option<&str>,
    mirrors: &[String],
) -> Result<String, serde_json::Error> {
    let merged = parse(existing)?;
    let others = match before {
        Some(before) => mirrors_of(&parse(Some(before))?),
        None => mirrors_of(&merged),
    };
    let bare = |url: &str| url.trim_end_matches('/').to_owned();
    let mut all = mirrors.to_vec();
    all.extend(others.into_iter().filter(|other| !mirrors.iter().any(|ours| bare(ours) == bare(other))));
    Ok(render(merged, &all))
}

/// Undoes the change to the mirror list in docker's daemon.json, and keeps any other edits made since. `existing` is
/// the file's current text, and `before` is its backup.
///
/// Returns the new text. Returns `None` if there are no other edits, so the caller can simply restore the backup.
pub(super) fn unmerge(existing: &str, before: &str) -> Result<Option<String>, serde_json::Error> {
    let (mut existing, mut original) = (parse(Some(existing))?, parse(Some(before))?);
    existing.remove(KEY);
    let mirrors = original.remove(KEY);
    if existing == original {
        return Ok(None);
    }
    if let Some(mirrors) = mirrors {
        existing.insert(KEY.to_owned(), mirrors);
    }
    Ok(Some(pretty(existing)))
}

pub(super) fn render(mut daemon: Map<String, Value>, mirrors: &[String]) -> String {
    daemon.insert(KEY.to_owned(), Value::from(mirrors.to_vec()));
    pretty(daemon)
}

fn pretty(daemon: Map<String, Value>) -> String {
    format!("{:#}\n", Value::Object(daemon))
}

fn parse(text: Option<&str>) -> Result<Map<String, Value>, serde_json::Error> {
    match text.map(str::trim) {
        // dockerd accepts an empty file, so treat it as an empty object.
        None | Some("") => Ok(Map::new()),
        Some(text) => serde_json::from_str(text),
    }
}

fn mirrors_of(daemon: &Map<String, Value>) -> Vec<String> {
    let mirrors = daemon.get(KEY).and_then(Value::as_array).into_iter().flatten();
    mirrors.filter_map(|mirror| mirror.as_str().map(str::to_owned)).collect()
}

#[cfg(test)]
mod tests {
    use super::{super::plan::tests::mirror_config, *};

    #[test]
    fn other_keys_and_other_mirrors_stay_and_ours_come_first() {
        let before = r#"{"log-driver": "json-file", "registry-mirrors": ["https://old.example", "http://a:5001/"]}"#;
        let ours = ["http://a:5001".to_owned(), "http://b:5001".to_owned()];
        let merged = merge(Some(before), None, &ours).unwrap();
        let read: Value = serde_json::from_str(&merged).unwrap();
        assert_eq!(read["log-driver"], "json-file");
        assert_eq!(
            read["registry-mirrors"],
            serde_json::json!(["http://a:5001", "http://b:5001", "https://old.example"])
        );
        assert_eq!(merge(Some(&merged), Some(before), &ours).unwrap(), merged, "a second merge must change nothing");
        let moved = merge(Some(&merged), Some(before), &ours[1..]).unwrap();
        assert!(!moved.contains("\"http://a:5001\""), "a removed node must leave the list of mirrors: {moved}");
        assert_eq!(unmerge(&merged, before).unwrap(), None);
        assert_eq!(
            merge(None, None, &ours[..1]).unwrap(),
            "{\n  \"registry-mirrors\": [\n    \"http://a:5001\"\n  ]\n}\n"
        );
        assert!(merge(Some("{ not json"), None, &ours).is_err());
        assert!(merge(Some("[]"), None, &ours).is_err());
    }

    #[test]
    fn keys_added_later_survive_the_removal() {
        let ours = ["http://a:5001".to_owned()];
        let merged = merge(None, None, &ours).unwrap();
        let edited = merged.replacen('{', "{\"debug\": true,", 1);
        assert_eq!(unmerge(&edited, "").unwrap().unwrap(), "{\n  \"debug\": true\n}\n");
        let had = r#"{"registry-mirrors": ["https://old.example"]}"#;
        assert!(unmerge(&edited, had).unwrap().unwrap().contains("old.example"));
    }

    #[test]
    fn options_that_docker_does_not_support_are_rejected() {
        assert!(plan(&MirrorConfig { fail_closed: true, ..mirror_config(&["http://a:5001"]) }).is_err());
        assert!(
            plan(&MirrorConfig { registries: vec!["quay.io".into()], ..mirror_config(&["http://a:5001"]) }).is_err()
        );
    }
}
