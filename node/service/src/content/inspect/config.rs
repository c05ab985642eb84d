//! Reads an image's configuration blob. A stranger wrote it, so one odd member must not hide the others.

use flotilla_aws::flotilla::{BuildStep, ImageConfiguration};
use flotilla_base::Timestamp;
use serde_json::Value;

use super::{MAX_ENTRIES, cut};

/// Maximum number of characters in a variable, an argument or a step of the build.
const MAX_CHARS: usize = 4_096;

/// Returns the configuration, and whether one of its lists was cut short. `layers` are those of the manifest.
pub(super) fn describe(blob: &Value, layers: &[Value]) -> (ImageConfiguration, bool) {
    let (config, history) = (member(blob, "config"), items(member(blob, "history")));
    let mut is_truncated = history.len() > MAX_ENTRIES;
    let mut list = |name: &str| -> Vec<String> {
        let all: Vec<&str> = match member(config, name) {
            Value::Object(set) => set.keys().map(String::as_str).collect(),
            Value::String(only) => vec![only.as_str()],
            other => items(other).iter().filter_map(Value::as_str).collect(),
        };
        is_truncated |= all.len() > MAX_ENTRIES;
        all.into_iter().take(MAX_ENTRIES).map(|text| cut(text, MAX_CHARS)).collect()
    };
    let has_layer = |step: &Value| step["empty_layer"] != true;
    // Some tools add a layer without a step. Which step made which layer is then unknown.
    let is_aligned = history.iter().filter(|step| has_layer(step)).count() == layers.len();
    let mut layers = layers.iter().filter(|_| is_aligned);
    let steps = history.iter().take(MAX_ENTRIES).map(|step| BuildStep {
        created_by: text(step, "created_by").or_else(|| text(step, "comment")).unwrap_or_default(),
        layer_digest: if has_layer(step) { layers.next().and_then(|layer| text(layer, "digest")) } else { None },
    });
    let configuration = ImageConfiguration {
        entrypoint: list("Entrypoint"),
        command: list("Cmd"),
        environment: list("Env"),
        ports: list("ExposedPorts"),
        volumes: list("Volumes"),
        history: steps.collect(),
        user: text(config, "User"),
        working_directory: text(config, "WorkingDir"),
        created_at: text(blob, "created").and_then(|at| Timestamp::from_rfc3339(&at)).map(|at| at.seconds()),
    };
    (configuration, is_truncated)
}

/// Removes the parts in which builds leave secrets.
pub(super) fn without_secrets(all: ImageConfiguration) -> ImageConfiguration {
    let ImageConfiguration { ports, volumes, user, working_directory, created_at, .. } = all;
    ImageConfiguration { ports, volumes, user, working_directory, created_at, ..ImageConfiguration::default() }
}

/// Looks up a member in any case, as container engines do.
pub(super) fn member<'a>(object: &'a Value, name: &str) -> &'a Value {
    let found = object.as_object().into_iter().flatten().find(|(key, _)| key.eq_ignore_ascii_case(name));
    found.map_or(&Value::Null, |(_, value)| value)
}

pub(super) fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

fn text(object: &Value, name: &str) -> Option<String> {
    member(object, name).as_str().filter(|text| !text.is_empty()).map(|text| cut(text, MAX_CHARS))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn steps_get_layers_only_if_their_numbers_agree() {
        let blob = json!({"history": [{"created_by": "ADD"}, {"empty_layer": true}, {"comment": "by hand"}]});
        let layers = ["a", "b", "c"].map(|digest| json!({"digest": digest}));
        let paired = |layers| json!(describe(&blob, layers).0.history);
        let with = |step, layer| json!({"createdBy": step, "layerDigest": layer});
        assert_eq!(paired(&layers[..2]), json!([with("ADD", "a"), {"createdBy": ""}, with("by hand", "b")]));
        assert!(!paired(&layers[..]).to_string().contains("layerDigest"));
    }

    #[test]
    fn odd_members_hide_nothing_else_and_long_lists_are_cut() {
        let config = json!({"user": "app", "Cmd": "run", "Entrypoint": null, "Volumes": 1, "Env": vec!["A=1"; 300]});
        let (read, is_truncated) = describe(&json!({"config": config, "history": [7], "created": "never"}), &[]);
        assert_eq!((read.user.as_deref(), read.command), (Some("app"), vec!["run".to_owned()]));
        assert_eq!((read.environment.len(), is_truncated), (MAX_ENTRIES, true));
    }
}
