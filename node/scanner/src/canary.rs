//! Canaries: SBOMs in which every package has version 0, and so has every vulnerability that was ever fixed in it. If a
//! canary has no findings, the database knows nothing about its operating system.

use serde::Deserialize;
use serde_json::{Value, json, value::RawValue};

use crate::ScanError;

/// Packages with advisories in every release of the distributions that have them. An image's own packages may have
/// none, as in an image that holds only certificates.
const COMMON_PACKAGES: [&str; 6] = ["glibc", "openssl", "openssl-libs", "curl", "busybox", "zlib"];

/// Maximum number of an image's own packages in its canary.
const MAX_PACKAGES: usize = 500;

const PROPERTY: &str = "aquasecurity:trivy:";

/// Returns the canaries of which a usable database must detect at least one.
pub(crate) fn for_database() -> [Vec<u8>; 2] {
    [("debian", "12.1", "deb"), ("alpine", "3.18.0", "apk")].map(|(family, release, format)| {
        let package = json!({"purl": format!("pkg:{format}/{family}/any@0?distro={family}-{release}")});
        build(&json!({"name": family, "version": release}), &[package])
    })
}

/// Returns the canary for the operating system of an SBOM. `release` replaces the SBOM's own.
pub(crate) fn for_sbom(sbom: &[u8], release: &str) -> Result<Vec<u8>, ScanError> {
    #[derive(Deserialize)]
    struct Sbom<'a> {
        // Components are parsed one at a time, because a parsed SBOM takes many times its size in memory.
        #[serde(borrow)]
        components: Vec<&'a RawValue>,
    }
    let sbom: Sbom<'_> = serde_json::from_slice(sbom).map_err(|error| ScanError::Output(error.to_string()))?;
    let (mut os, mut packages) = (Value::Null, Vec::new());
    for component in sbom.components.iter().filter_map(|text| serde_json::from_str::<Value>(text.get()).ok()) {
        let purl = component["purl"].as_str().unwrap_or_default();
        let is_of_os = ["pkg:deb/", "pkg:rpm/", "pkg:apk/", "pkg:bottlerocket/"].iter().any(|it| purl.starts_with(it));
        if component["type"] == "operating-system" {
            os = component;
        } else if is_of_os && packages.len() < MAX_PACKAGES {
            packages.push(component);
        }
    }
    Ok(build(&json!({"name": os["name"], "version": release}), &packages))
}

/// Returns the release of the Alpine repository that Trivy's `cache` file names, such as `edge`. Trivy prefers it to
/// the image's own release, but does not report it.
pub(crate) fn alpine_repository(cache: &[u8]) -> Option<String> {
    let cache = String::from_utf8_lossy(cache);
    let releases = cache.split(r#""Repository":{"Family":"alpine","Release":""#).skip(1);
    releases.filter_map(|rest| rest.split('"').next().filter(|release| release.len() < 16)).max().map(str::to_owned)
}

fn build(os: &Value, packages: &[Value]) -> Vec<u8> {
    let own = packages.iter().map(|package| {
        let name = package["name"].as_str().unwrap_or("any");
        let mut properties = package["properties"].as_array().into_iter().flatten();
        let source = properties.find(|property| property["name"] == format!("{PROPERTY}SrcName"));
        (package, name, source.and_then(|source| source["value"].as_str()).unwrap_or(name))
    });
    // The common packages copy the first one, because Red Hat's advisories depend on a package's other properties.
    let common = packages.iter().take(1).flat_map(|first| COMMON_PACKAGES.map(|name| (first, name, name)));
    let mut components: Vec<Value> = own.chain(common).enumerate().map(|(at, parts)| at_zero(at, parts)).collect();
    let references: Vec<Value> = components.iter().map(|component| component["bom-ref"].clone()).collect();
    components.push(json!({"bom-ref": "os", "type": "operating-system", "name": os["name"], "version": os["version"]}));
    let sbom = json!({
        "bomFormat": "CycloneDX", "specVersion": "1.5", "version": 1,
        "metadata": {"component": {"bom-ref": "image", "type": "container", "name": "canary"}},
        "components": components,
        "dependencies": [{"ref": "image", "dependsOn": ["os"]}, {"ref": "os", "dependsOn": references}],
    });
    sbom.to_string().into_bytes()
}

/// Returns a copy of `package` with the given names, at version 0.
fn at_zero(number: usize, (package, name, source): (&Value, &str, &str)) -> Value {
    let purl = package["purl"].as_str().unwrap_or_default();
    let (path, qualifiers) = purl.split_once('?').unwrap_or((purl, ""));
    let namespace = path.rsplit_once('/').map_or(path, |(namespace, _)| namespace);
    let qualifiers: Vec<&str> = qualifiers.split('&').filter(|qualifier| !qualifier.starts_with("epoch=")).collect();
    // Trivy keeps only one of the packages that share a `PkgID`.
    let is_kept = |property: &&Value| {
        property["name"].as_str().is_some_and(|name| !name.contains(":Src") && !name.ends_with(":PkgID"))
    };
    let kept = package["properties"].as_array().into_iter().flatten().filter(is_kept);
    let set = [("SrcName", source), ("SrcVersion", "0")];
    let set = set.map(|(name, value)| json!({"name": format!("{PROPERTY}{name}"), "value": value}));
    json!({
        "bom-ref": number.to_string(), "type": "library", "name": name, "version": "0",
        "purl": format!("{namespace}/{name}@0?{}", qualifiers.join("&")),
        "properties": kept.cloned().chain(set).collect::<Vec<_>>(),
    })
}
