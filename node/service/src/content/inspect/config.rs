//! Reads an image's configuration blob. A stranger wrote it, so one odd member must not hide the others.

use std::fmt;

use flotilla_aws::flotilla::{BuildStep, ImageConfiguration};
use flotilla_base::Timestamp;
use serde::{
    Deserializer as _,
    de::{MapAccess, Visitor},
};
use serde_json::{Deserializer, Map, Value, value::RawValue};

use super::{MAX_ENTRIES, cut};

/// Maximum number of characters in a variable, an argument or a step of the build.
const MAX_CHARS: usize = 4_096;

/// Parses the blob as container engines do: names match in any case, and a later member overrides or extends an earlier
/// one. The names at the top and in `config` become lower case.
pub(super) fn parse(blob: &[u8]) -> serde_json::Result<Value> {
    let (mut top, mut config) = (Map::new(), Map::new());
    for (name, value) in members(serde_json::from_slice(blob)?) {
        if name == "config" {
            members(value).into_iter().for_each(|(name, value)| merge(&mut config, name, value));
        } else {
            merge(&mut top, name, value);
        }
    }
    top.insert("config".to_owned(), config.into());
    Ok(top.into())
}

/// Returns an object's members in their order, with repeated ones. Any other value has none.
fn members(object: &RawValue) -> Vec<(String, &RawValue)> {
    struct InOrder;

    impl<'de> Visitor<'de> for InOrder {
        type Value = Vec<(String, &'de RawValue)>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("an object")
        }

        fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
            let mut all = Vec::new();
            while let Some((name, value)) = map.next_entry::<String, _>()? {
                // Go takes the long s for a case of `s`.
                all.push((name.to_lowercase().replace('ſ', "s"), value));
            }
            Ok(all)
        }
    }

    Deserializer::from_str(object.get()).deserialize_map(InOrder).unwrap_or_default()
}

fn merge(object: &mut Map<String, Value>, name: String, later: &RawValue) {
    match (object.entry(name).or_insert(Value::Null), serde_json::from_str::<Value>(later.get()).unwrap_or_default()) {
        (Value::Object(earlier), Value::Object(later)) => earlier.extend(later),
        (Value::String(_), Value::Null) => {}
        (earlier, later) => *earlier = later,
    }
}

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

    #[test]
    fn the_last_of_repeated_members_counts_in_any_case() {
        for blob in [
            r#"{"config": {"User": "1000", "user": "root"}}"#,
            r#"{"config": {"user": "1000", "User": "root", "USER": null}}"#,
            r#"{"config": {"User": "1000"}, "Config": {"Uſer": "root"}, "config": {}}"#,
        ] {
            assert_eq!(describe(&parse(blob.as_bytes()).unwrap(), &[]).0.user.as_deref(), Some("root"), "{blob}");
        }
    }
}
