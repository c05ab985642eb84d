//! The names of a shape's members on the wire.

use std::sync::OnceLock;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Spelling {
    Plain,
    Renamed(&'static str),
    /// The member is not written if it is `None`, `false`, or an empty list or map.
    OmittedIfEmpty,
    /// The member is a shape, whose own members stand in its place.
    Flattened,
}

pub struct Layout {
    pub(super) name: &'static str,
    is_capitalized: bool,
    /// The struct's fields, in the order of their declaration.
    fields: &'static [(&'static str, Spelling)],
    wire_names: OnceLock<Vec<&'static str>>,
}

impl Layout {
    pub(crate) const fn new(name: &'static str, is_capitalized: bool, fields: &'static [(&str, Spelling)]) -> Self {
        Self { name, is_capitalized, fields, wire_names: OnceLock::new() }
    }

    pub(super) fn wire_names(&self) -> &[&'static str] {
        let name = |&(field, spelling)| match spelling {
            Spelling::Renamed(name) => name,
            // Serde wants static names. Each is leaked once.
            _ => camel_case(field, self.is_capitalized).leak(),
        };
        self.wire_names.get_or_init(|| self.fields.iter().map(name).collect())
    }

    pub(super) fn members(&self) -> impl Iterator<Item = (&'static str, Spelling)> {
        self.wire_names().iter().zip(self.fields).map(|(name, (_, spelling))| (*name, *spelling))
    }

    pub(super) fn has_flattened_member(&self) -> bool {
        self.fields.iter().any(|(_, spelling)| *spelling == Spelling::Flattened)
    }
}

fn camel_case(field: &str, is_capitalized: bool) -> String {
    let (mut name, mut starts_word) = (String::new(), is_capitalized);
    for c in field.trim_start_matches("r#").chars() {
        if c != '_' {
            name.push(if starts_word { c.to_ascii_uppercase() } else { c });
        }
        starts_word = c == '_';
    }
    name
}
