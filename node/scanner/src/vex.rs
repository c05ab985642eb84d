//! Writes the OpenVEX document that Trivy applies to one image.
//!
//! Trivy reads the image from a folder, so it knows neither its name nor its digest. A statement about the image is
//! therefore rewritten as one about its packages.

use flotilla_registry::document::{Documents, Vex, VexImage};
use serde_json::{Value, json};

use crate::Matched;

/// Returns a document with the statements that concern a vulnerability in `matched`, if there are any.
pub(crate) fn document(documents: &Documents, images: &[VexImage], matched: &Matched) -> Option<Vec<u8>> {
    let architecture = matched.report.platform.as_ref().and_then(|it| it.split('/').nth(1)).unwrap_or_default();
    let mut statements = Vec::new();
    for statement in documents.all::<Vex>().flat_map(|(_, vex)| &vex.statements) {
        for (id, vulnerable) in statement.ids.iter().filter_map(|id| matched.purls.get_key_value(id)) {
            let mut products = Vec::new();
            for (purl, parts) in &statement.products {
                if !purl.starts_with("pkg:oci/") {
                    products.push(product(purl, parts));
                } else if VexImage::is_named(images, architecture, purl, statement.suppresses()) {
                    // Trivy would extend a statement about a bare package to the packages that it depends on.
                    let alone = |package: &String| product(package, std::slice::from_ref(package));
                    products.extend(parts.iter().chain(vulnerable.iter().filter(|_| parts.is_empty())).map(alone));
                }
            }
            statements.extend((!products.is_empty()).then(|| {
                json!({
                    "vulnerability": {"name": id}, "products": products, "status": statement.status,
                    "justification": statement.justification, "timestamp": statement.at.to_rfc3339(),
                })
            }));
        }
    }
    let timestamp = statements.first()?["timestamp"].clone();
    Some(json!({"@context": Vex::CONTEXT, "timestamp": timestamp, "statements": statements}).to_string().into_bytes())
}

fn product(purl: &str, subcomponents: &[String]) -> Value {
    json!({"@id": purl, "subcomponents": Vec::from_iter(subcomponents.iter().map(|purl| json!({"@id": purl})))})
}
