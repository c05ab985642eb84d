//! OpenVEX documents, which state that vulnerabilities do not affect certain packages or images.

use flotilla_base::Timestamp;
use flotilla_oci::{Digest, Name};
use percent_encoding::percent_decode_str;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::Documents;

const STATUSES: [&str; 4] = ["not_affected", "fixed", "affected", "under_investigation"];

/// The parts of an OpenVEX document that decide which findings it suppresses.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Vex {
    pub name: String,
    pub statements: Vec<VexStatement>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VexStatement {
    /// The vulnerability's name and its aliases.
    pub ids: Vec<String>,
    /// The package URL of each product, with those of its subcomponents.
    pub products: Vec<(String, Vec<String>)>,
    pub status: String,
    pub justification: Option<String>,
    pub at: Timestamp,
}

/// An image of one repository, as a statement can name it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VexImage {
    /// The image's digest, and those of the indexes that list it.
    pub digests: Vec<Digest>,
    /// The repository's names, here and at its upstream.
    pub names: Vec<Name>,
    pub is_gated: bool,
}

impl Vex {
    /// The value of `@context` in the supported version of OpenVEX.
    pub const CONTEXT: &str = "https://openvex.dev/ns/v0.2.0";

    /// Parses an OpenVEX document.
    ///
    /// # Errors
    /// Says what is wrong with the document, or with which statement.
    pub fn parse(name: String, json: &str) -> Result<Self, String> {
        let document: Value = serde_json::from_str(json).map_err(|error| format!("is not JSON: {error}"))?;
        if document["@context"] != Self::CONTEXT {
            return Err(format!("must be OpenVEX with the @context {}", Self::CONTEXT));
        }
        let parse = |(statement, number): (&Value, usize)| {
            VexStatement::parse(statement, &document).map_err(|needed| format!("statement {number} needs {needed}"))
        };
        let statements = items(&document["statements"]).zip(1..).map(parse).collect::<Result<Vec<_>, _>>()?;
        if statements.is_empty() { Err("has no statements".to_owned()) } else { Ok(Self { name, statements }) }
    }

    /// Returns whether `purl` names the `installed` package. It may leave out the version and any qualifier.
    pub fn names_package(purl: &str, installed: &str) -> bool {
        let [purl, installed] = [purl, installed].map(|it| percent_decode_str(it).decode_utf8_lossy());
        let [(path, wanted), (installed, present)] =
            [&*purl, &*installed].map(|it| it.split_once('?').unwrap_or((it, "")));
        installed.strip_prefix(path).is_some_and(|rest| rest.is_empty() || rest.starts_with('@'))
            && wanted.split_terminator('&').all(|qualifier| present.split('&').any(|it| it == qualifier))
    }
}

impl VexStatement {
    pub fn suppresses(&self) -> bool {
        STATUSES[..2].contains(&self.status.as_str())
    }

    fn parse(statement: &Value, document: &Value) -> Result<Self, &'static str> {
        let text = |value: &Value| value.as_str().map(str::to_owned);
        let purl = |component: &Value| {
            let mut ids = [&component["@id"], &component["identifiers"]["purl"]].into_iter().filter_map(text);
            ids.find(|id| id.starts_with("pkg:"))
        };
        let product = |product: &Value| {
            // A product without subcomponents stands for all its packages, so a malformed list must not count as empty.
            let parts = Some(&product["subcomponents"]).filter(|parts| parts.is_null() || parts.is_array())?;
            purl(product).zip(items(parts).map(purl).collect())
        };
        let products: Option<Vec<_>> = items(&statement["products"]).map(product).collect();
        let vulnerability = &statement["vulnerability"];
        let name = text(&vulnerability["name"]).ok_or("a vulnerability with a name")?;
        let status = text(&statement["status"]).filter(|status| STATUSES.contains(&status.as_str()));
        let at = statement["timestamp"].as_str().or(document["timestamp"].as_str());
        Ok(Self {
            ids: [name].into_iter().chain(items(&vulnerability["aliases"]).filter_map(text)).collect(),
            products: products
                .filter(|products| !products.is_empty())
                .ok_or("products, and a package URL (pkg:…) for each product and subcomponent")?,
            status: status.ok_or("the status not_affected, fixed, affected or under_investigation")?,
            justification: text(&statement["justification"]),
            at: at.and_then(Timestamp::from_rfc3339).ok_or("an RFC 3339 timestamp, or one in the document")?,
        })
    }
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

impl VexImage {
    /// Returns whether `purl`, such as `pkg:oci/app@sha256:…`, names a manifest that all of `images` have.
    ///
    /// A doubt is decided against the image. Repositories share the manifest's report, so a name that `suppresses` must
    /// fit every gated one: otherwise a copy under that name would open the gates of the others.
    pub fn is_named(images: &[Self], architecture: &str, purl: &str, suppresses: bool) -> bool {
        let purl = percent_decode_str(purl).decode_utf8_lossy();
        let (path, qualifiers) = purl.split_once('?').unwrap_or((&purl, ""));
        let qualifiers = || qualifiers.split('&').filter_map(|qualifier| qualifier.split_once('='));
        if qualifiers().any(|(key, value)| key == "arch" && value != architecture) {
            return false;
        }
        if let Some((_, digest)) = path.split_once('@') {
            return digest.parse().is_ok_and(|digest| images.iter().any(|image| image.digests.contains(&digest)));
        }
        let fits_name = |name: &Name| {
            let is_url = |url: &str| url.split_once('/').is_some_and(|(_host, path)| path == name.as_str());
            path.strip_prefix("pkg:oci/") == name.as_str().rsplit('/').next()
                && qualifiers().all(|(key, value)| match key {
                    "repository_url" => is_url(value),
                    _ => key == "arch" || !suppresses,
                })
        };
        let fits = |image: &Self| image.names.iter().any(fits_name);
        images.iter().any(fits) && images.iter().filter(|image| image.is_gated && suppresses).all(fits)
    }
}

impl Documents {
    /// Returns a value that changes with every change of the VEX documents: their number and their highest revision.
    pub fn vex_version(&self) -> (u64, u64) {
        self.all::<Vex>().fold((0, 0), |(count, highest), (record, _)| (count + 1, highest.max(record.revision)))
    }

    /// Returns whether a statement names an image without its digest. Such a statement depends on the gates.
    pub fn has_vex_about_names(&self) -> bool {
        self.images_in_vex().any(|purl| !purl.contains('@'))
    }

    pub fn has_vex_about(&self, image: &Digest) -> bool {
        let text = image.to_string();
        let hex = text.split_once(':').unwrap_or_default().1;
        self.images_in_vex().any(|purl| purl.contains(hex))
    }

    fn images_in_vex(&self) -> impl Iterator<Item = &str> {
        let products = self.all::<Vex>().flat_map(|(_, vex)| &vex.statements).flat_map(|statement| &statement.products);
        products.map(|(purl, _)| purl.as_str()).filter(|purl| purl.starts_with("pkg:oci/"))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_wrong_statement_is_refused_with_its_number_and_cause() {
        let good = json!({"vulnerability": {"name": "CVE-1"}, "products": [{"@id": "pkg:npm/a"}], "status": "fixed"});
        for (member, value, cause) in [
            ("vulnerability", json!("CVE-1"), "a vulnerability with a name"),
            ("products", json!([]), "products"),
            ("products", json!([{"@id": "pkg:oci/a", "subcomponents": [{"@id": "libc6"}]}]), "products"),
            ("products", json!([{"@id": "pkg:oci/a", "subcomponents": "pkg:npm/a"}]), "products"),
            ("status", json!("fine"), "the status"),
            ("timestamp", json!("today"), "an RFC 3339 timestamp"),
        ] {
            let mut bad = good.clone();
            bad[member] = value;
            let at = "2026-01-01T00:00:00.123456-06:00";
            let document = json!({"@context": Vex::CONTEXT, "timestamp": at, "statements": [good, bad]});
            let error = Vex::parse("a".into(), &document.to_string()).unwrap_err();
            assert!(error.starts_with(&format!("statement 2 needs {cause}")), "{error}");
        }
    }

    #[test]
    fn a_package_is_named_unless_a_version_or_a_qualifier_differs() {
        let names =
            |rest: &str| Vex::names_package(&format!("pkg:deb/libc{rest}"), "pkg:deb/libc6@2%2B1?arch=amd64&x=y");
        assert!(["6", "6@2+1", "6?arch=amd64", "6@2%2B1?x=y&arch=amd64"].into_iter().all(names));
        assert!(!["", "6@2", "6?arch=arm64", "6@2+1?distro=a"].into_iter().any(names));
    }

    #[test]
    fn an_image_is_named_by_a_digest_or_by_a_name_that_fits_every_gated_repository() {
        let [own, other] = [1, 2].map(|byte| Digest::Sha256([byte; 32]));
        let image =
            |name: &str, is_gated| VexImage { digests: vec![own], names: vec![name.parse().unwrap()], is_gated };
        let images = [image("team/app", true), image("mine/copy", false)];
        for (purl, expected) in [
            (format!("pkg:oci/any@{}", own.to_string().replace(':', "%3A")).as_str(), true),
            (&format!("pkg:oci/app@{other}"), false),
            ("pkg:oci/app", true),
            ("pkg:oci/app?arch=amd64&repository_url=registry.example%2Fteam%2Fapp", true),
            ("pkg:oci/app?repository_url=registry.example/other/app", false),
            ("pkg:oci/app?arch=arm64", false),
            ("pkg:oci/app?tag=v1", false),
            ("pkg:oci/copy", false),
        ] {
            assert_eq!(VexImage::is_named(&images, "amd64", purl, true), expected, "{purl}");
        }
        for (purl, expected) in [("pkg:oci/app?tag=v1", true), ("pkg:oci/copy", true), ("pkg:oci/other", false)] {
            assert_eq!(VexImage::is_named(&images, "amd64", purl, false), expected, "{purl}");
        }
    }
}
