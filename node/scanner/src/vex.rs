//! Writes the OpenVEX document that Trivy applies to one image.
//!
//! Trivy reads the image from a folder, so it knows neither its name nor its digest. A statement about the image is
//! therefore rewritten as one about its packages.

use std::{collections::BTreeMap, slice::from_ref};

use flotilla_registry::document::{Documents, Vex, VexImage};
use serde_json::{Value, json};

use crate::Matched;

/// Returns a document with the statements that concern a vulnerability in `matched`, if there are any.
pub(crate) fn document(documents: &Documents, images: &[VexImage], matched: &Matched) -> Option<Vec<u8>> {
    let architecture = matched.report.platform.as_ref().and_then(|it| it.split('/').nth(1)).unwrap_or_default();
    let (mut statements, mut retracted) = (Vec::new(), BTreeMap::new());
    for statement in documents.all::<Vex>().flat_map(|(_, vex)| &vex.statements) {
        for (id, vulnerable) in statement.ids.iter().filter_map(|id| matched.purls.get_key_value(id)) {
            let mut products = Vec::new();
            for (purl, parts) in &statement.products {
                if !purl.starts_with("pkg:oci/") {
                    products.push(product(purl, parts));
                } else if VexImage::is_named(images, architecture, purl, statement.suppresses()) {
                    if parts.is_empty() && !statement.suppresses() {
                        let at = retracted.entry(id).or_insert(statement.at);
                        *at = statement.at.max(*at);
                    }
                    // Trivy extends a statement about a bare package to the packages that it depends on.
                    let named = |package: &String| {
                        product(package, if statement.suppresses() { from_ref(package) } else { &[] })
                    };
                    products.extend(parts.iter().chain(vulnerable.iter().filter(|_| parts.is_empty())).map(named));
                }
            }
            statements.extend((!products.is_empty()).then_some((id, statement, products)));
        }
    }
    // Trivy would let an earlier statement stand if that names another product, such as a dependent package.
    statements.retain(|(id, statement, _)| retracted.get(id).is_none_or(|at| statement.at >= *at));
    let timestamp = statements.first()?.1.at.to_rfc3339();
    let statements = Vec::from_iter(statements.into_iter().map(|(id, statement, products)| {
        json!({
            "vulnerability": {"name": id}, "products": products, "status": statement.status,
            "justification": statement.justification, "timestamp": statement.at.to_rfc3339(),
        })
    }));
    Some(json!({"@context": Vex::CONTEXT, "timestamp": timestamp, "statements": statements}).to_string().into_bytes())
}

fn product(purl: &str, subcomponents: &[String]) -> Value {
    json!({"@id": purl, "subcomponents": Vec::from_iter(subcomponents.iter().map(|purl| json!({"@id": purl})))})
}
