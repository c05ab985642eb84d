//! Writes the OpenVEX document that Trivy applies to one image.
//!
//! Trivy reads the image from a folder, so it knows neither its name nor its digest. A statement about the image is
//! therefore rewritten as one about its packages.

use std::collections::BTreeMap;

use flotilla_registry::document::{Documents, Vex, VexImage};
use serde_json::{Value, json};

use crate::Matched;

/// A package, with those of its dependencies to which a statement is limited.
type Product<'a> = (&'a String, Vec<&'a String>);

/// Returns a document with the statements that concern a vulnerability in `matched`, if there are any.
pub(crate) fn document(documents: &Documents, images: &[VexImage], matched: &Matched) -> Option<Vec<u8>> {
    let architecture = matched.report.platform.as_ref().and_then(|it| it.split('/').nth(1)).unwrap_or_default();
    let mut statements = Vec::new();
    // The time at which each vulnerable package was last called affected.
    let mut retracted = BTreeMap::new();
    for statement in documents.all::<Vex>().flat_map(|(_, vex)| &vex.statements) {
        for (id, vulnerable) in statement.ids.iter().filter_map(|id| matched.purls.get_key_value(id)) {
            let mut products: Vec<Product<'_>> = Vec::new();
            for (purl, parts) in &statement.products {
                if !purl.starts_with("pkg:oci/") {
                    products.push((purl, parts.iter().collect()));
                } else if VexImage::is_named(images, architecture, purl, statement.suppresses()) {
                    // Trivy extends a statement about a bare package to the packages that it depends on.
                    let packages = parts.iter().chain(vulnerable.iter().filter(|_| parts.is_empty()));
                    products.extend(packages.map(|it| (it, Vec::from_iter(statement.suppresses().then_some(it)))));
                }
            }
            let is_named = |installed: &&String| {
                let names = |purl: &&String| Vex::names_package(purl, installed);
                products.iter().any(|(purl, parts)| names(purl) && (parts.is_empty() || parts.iter().any(names)))
            };
            for installed in vulnerable.iter().filter(|_| !statement.suppresses()).filter(is_named) {
                let at = retracted.entry((id, installed)).or_insert(statement.at);
                *at = statement.at.max(*at);
            }
            statements.push((id, vulnerable, statement, products));
        }
    }
    // Trivy would let an earlier statement stand if that names another product, such as a dependent package.
    for (id, vulnerable, statement, products) in &mut statements {
        let is_retracted = |installed: &&String| retracted.get(&(*id, *installed)).is_some_and(|at| statement.at < *at);
        let (reopened, others): (Vec<_>, Vec<_>) = vulnerable.iter().partition(is_retracted);
        if statement.suppresses() && !reopened.is_empty() {
            products.retain_mut(|(_, parts)| {
                let names =
                    |installed: &&String| parts.is_empty() || parts.iter().any(|it| Vex::names_package(it, installed));
                *parts = others.iter().copied().filter(names).collect();
                !parts.is_empty()
            });
        }
    }
    statements.retain(|(.., products)| !products.is_empty());
    let timestamp = statements.first()?.2.at.to_rfc3339();
    let statements = Vec::from_iter(statements.into_iter().map(|(id, _, statement, products)| {
        let products = Vec::from_iter(products.iter().map(product));
        json!({
            "vulnerability": {"name": id}, "products": products, "status": statement.status,
            "justification": statement.justification, "timestamp": statement.at.to_rfc3339(),
        })
    }));
    Some(json!({"@context": Vex::CONTEXT, "timestamp": timestamp, "statements": statements}).to_string().into_bytes())
}

fn product((purl, subcomponents): &Product<'_>) -> Value {
    json!({"@id": purl, "subcomponents": Vec::from_iter(subcomponents.iter().map(|purl| json!({"@id": purl})))})
}
