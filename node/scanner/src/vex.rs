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
    let component = |purl: &str| json!({"@id": purl});
    let mut statements = Vec::new();
    for statement in documents.all::<Vex>().flat_map(|(_, vex)| &vex.statements) {
        for (id, vulnerable) in statement.ids.iter().filter_map(|id| matched.purls.get_key_value(id)) {
            let mut products = Vec::new();
            for (purl, subcomponents) in &statement.products {
                let subcomponents: Vec<Value> = subcomponents.iter().map(|purl| component(purl)).collect();
                if !purl.starts_with("pkg:oci/") {
                    products.push(json!({"@id": purl, "subcomponents": subcomponents}));
                } else if VexImage::is_named(images, architecture, purl) {
                    let all = || vulnerable.iter().map(|purl| component(purl)).collect();
                    products.extend(if subcomponents.is_empty() { all() } else { subcomponents });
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
