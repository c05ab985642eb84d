//! Finds the image references in a YAML document. Kubernetes manifests, including custom resources, and compose files
//! use `image: NAME`. Helm values may instead split a reference into a map with `registry`, `repository` and `tag`.

use crate::files::yaml::{Content, Node, Scalar};

/// The YAML scalars that make up one image reference.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct ImageFields<'a> {
    pub(super) line: usize,
    /// The registry host, if it is in a separate field.
    pub(super) registry: Option<&'a Scalar>,
    /// The complete reference, or the part after the host if `registry` is set.
    pub(super) name: &'a Scalar,
}

/// YAML keys that are skipped in the search for images. A value below them may look like an image name, but nothing
/// pulls it.
const SKIPPED_KEYS: [&str; 7] = ["metadata", "labels", "annotations", "environment", "status", "data", "stringData"];
/// A map with a `repository` key counts as a container image if it also has one of these keys. `repository` alone is
/// not enough, because it may name a Git or chart repository.
const IMAGE_PART_KEYS: [&str; 5] = ["tag", "registry", "digest", "pullPolicy", "imagePullPolicy"];
/// The keys with which charts name the registry of all their images.
const GLOBAL_REGISTRY_KEYS: [&str; 3] = ["registry", "imageRegistry", "hub"];
/// The keys below which Kustomize has its overrides of images.
const OVERRIDE_LISTS: [&str; 3] = ["images", "imageTags", "imageTag"];
/// The keys that only such an override has.
const OVERRIDE_KEYS: [&str; 3] = ["newName", "newTag", "tagSuffix"];

pub(super) fn image_fields(document: &Node) -> Vec<ImageFields<'_>> {
    // A kustomization needs no `apiVersion`. It lists its resources, whereas those of Helm values are a map.
    let is_list = |key: &str| document.get(key).is_some_and(|value| matches!(value.content, Content::List(_)));
    let is_kubernetes = document.get("apiVersion").is_some();
    let has_overrides = is_kubernetes || is_list("resources") || is_list("bases");
    let mut walk = Walk { is_kubernetes, has_overrides, built: Vec::new(), image_fields: Vec::new() };
    walk.node(document, "");
    // A Compose service with a `build` key gives a name to the image that it builds, so no service pulls that name.
    walk.image_fields.retain(|place| !walk.built.contains(&without_latest(place.name)));
    walk.image_fields
}

/// Returns the line at which Helm values name one registry for all their images. Only the chart's templates know which
/// names it precedes or overrides.
pub(super) fn global_registry(document: &Node) -> Option<usize> {
    // Flux's `HelmRelease` has the values below `spec`.
    let values = document.get("spec").and_then(|spec| spec.get("values")).unwrap_or(document);
    let scopes = [Some(values), values.get("global")].into_iter().flatten();
    let maps = scopes.flat_map(|scope| [Some(scope), scope.get("image")]).flatten();
    let mut unnamed = maps.filter(|map| scalar(map, "repository").or(scalar(map, "image")).is_none());
    let is_set = |map: &Node, key: &str| scalar(map, key).is_some_and(|value| value.text.contains(['.', ':']));
    unnamed.find_map(|map| Some(map.get(GLOBAL_REGISTRY_KEYS.iter().find(|key| is_set(map, key))?)?.line))
}

fn without_latest(name: &Scalar) -> &str {
    name.text.strip_suffix(":latest").unwrap_or(&name.text)
}

struct Walk<'a> {
    is_kubernetes: bool,
    /// Whether every entry of the [`OVERRIDE_LISTS`] names an image.
    has_overrides: bool,
    built: Vec<&'a str>,
    image_fields: Vec<ImageFields<'a>>,
}

impl<'a> Walk<'a> {
    fn node(&mut self, node: &'a Node, key: &str) {
        match &node.content {
            Content::List(items) => items.iter().for_each(|item| self.node(item, key)),
            Content::Map(entries) => {
                if let Some(place) = parts(node, key) {
                    self.image_fields.push(place);
                }
                for (name, value) in entries {
                    let name = name.text().unwrap_or_default();
                    self.entry(node, key, name, value);
                    if !SKIPPED_KEYS.contains(&name) {
                        self.node(value, name);
                    }
                }
            }
            Content::Scalar(_) | Content::Alias => {}
        }
    }

    fn entry(&mut self, map: &'a Node, key: &str, name: &str, value: &'a Node) {
        let Content::Scalar(scalar) = &value.content else { return };
        let is_image = match name {
            // In Kubernetes, `image` is not always a container image: a custom resource may use it for a virtual
            // machine image. Treat it as a container image if the value contains `:`, `/` or `@`, or if the same map
            // has a `name` field, as a container spec does.
            "image" if self.is_kubernetes => scalar.text.contains([':', '/', '@']) || map.get("name").is_some(),
            "image" if map.get("build").is_some() => return self.built.push(without_latest(scalar)),
            "image" => true,
            // An image volume has its image in `image.reference`.
            "reference" => key == "image",
            // Also rewrite the names in Kustomize's `images` list. Otherwise they would no longer match the rewritten
            // image names in the other files.
            "name" | "newName" => {
                OVERRIDE_LISTS.contains(&key)
                    && (self.has_overrides || OVERRIDE_KEYS.iter().any(|key| map.get(key).is_some()))
            }
            _ => false,
        };
        if is_image {
            // Charts such as ingress-nginx put the host in a `registry` field next to `image`.
            let registry = registry(map).filter(|_| name == "image");
            self.image_fields.push(ImageFields { line: value.line, registry, name: scalar });
        }
    }
}

fn parts<'a>(map: &'a Node, key: &str) -> Option<ImageFields<'a>> {
    let is_image =
        key.to_ascii_lowercase().ends_with("image") || IMAGE_PART_KEYS.iter().any(|part| map.get(part).is_some());
    let name = scalar(map, "repository").filter(|_| is_image)?;
    Some(ImageFields { line: map.get("repository")?.line, registry: registry(map), name })
}

/// Returns the map's `registry` field. Returns `None` if it is missing, empty or null; the image name itself then
/// contains the host, if any.
fn registry(map: &Node) -> Option<&Scalar> {
    scalar(map, "registry").filter(|registry| !matches!(&*registry.text, "" | "~" | "null"))
}

fn scalar<'a>(map: &'a Node, name: &str) -> Option<&'a Scalar> {
    match &map.get(name)?.content {
        Content::Scalar(scalar) => Some(scalar),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::files::yaml::parse;

    fn found(yaml: &str) -> Vec<String> {
        let documents = parse(yaml).unwrap();
        let places = documents.iter().flat_map(image_fields);
        let registry = |place: &ImageFields<'_>| place.registry.map(|registry| format!("{} ", registry.text));
        places.map(|place| registry(&place).unwrap_or_default() + &place.name.text).collect()
    }

    #[test]
    fn images_are_found_only_in_known_fields() {
        for (yaml, images) in [
            (
                "{apiVersion: v1, kind: Pod, spec: {initContainers: [{name: a, image: x}], containers: [{name: a, image: y}]}}",
                "x,y",
            ),
            (
                "{apiVersion: v1, kind: Pod, spec: {volumes: [{name: v, image: {reference: quay.io/a/b}}]}}",
                "quay.io/a/b",
            ),
            (
                "{apiVersion: v1, kind: List, items: [{apiVersion: batch/v1, spec: {template: {containers: [{name: a, image: x}]}}}]}",
                "x",
            ),
            ("{apiVersion: x.io/v1, kind: Machine, spec: {image: ubuntu-24}}", ""),
            ("{apiVersion: x.io/v1, kind: Thing, spec: {image: a/b:1}}", "a/b:1"),
            ("{apiVersion: v1, kind: ConfigMap, data: {image: a/b}, metadata: {annotations: {image: a/b}}}", ""),
            (
                "{apiVersion: kustomize.config.k8s.io/v1beta1, images: [{name: nginx, newName: quay.io/a/b, newTag: 1}]}",
                "nginx,quay.io/a/b",
            ),
            ("{resources: [../base], images: [{name: nginx, digest: d}]}", "nginx"),
            (
                "{images: [{name: app, newName: quay.io/a/b}], imageTags: [{name: redis, newTag: 7}]}",
                "app,quay.io/a/b,redis",
            ),
            ("{apiVersion: builtin, kind: ImageTagTransformer, imageTag: {name: nginx, digest: d}}", "nginx"),
            ("{resources: {limits: {cpu: 1}}, images: [{name: frontend, digest: d}]}", ""),
            ("{services: {web: {image: nginx, environment: {image: z}}}, x-base: {image: y}}", "nginx,y"),
            ("{services: {web: {image: our/web, build: web}, db: {image: postgres}}}", "postgres"),
            (
                "{services: {worker: {image: 'app:latest'}, web: {image: app, build: .}, old: {image: 'app:1'}}}",
                "app:1",
            ),
            ("{image: {repository: a, tag: 1}, sidecar: {image: {registry: quay.io, repository: b}}}", "a,quay.io b"),
            ("{image: {registry: , repository: a}, imageTwo: {repository: b}}", "a"),
            (
                "{image: {registry: registry.k8s.io, image: ingress-nginx/controller, tag: 1}}",
                "registry.k8s.io ingress-nginx/controller",
            ),
            ("{dependencies: [{name: x, repository: a/b, version: 1}], image: {url: x}}", ""),
        ] {
            assert_eq!(found(yaml).join(","), images, "{yaml}");
        }
    }
}
