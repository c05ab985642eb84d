//! A place where a file names an image, whatever the format of the file.

use std::ops::Range;

use crate::files::yaml::Scalar;

pub(super) struct Mention {
    pub(super) line: usize,
    /// The registry host, if the file gives it separately from the image name, as in `registry: docker.io`.
    pub(super) registry: Option<Field>,
    /// The whole reference, or the part that follows the host.
    pub(super) name: Field,
}

pub(super) struct Field {
    pub(super) value: String,
    /// The bytes to replace in the text, without quotes. `None` if they cannot be replaced safely.
    pub(super) range: Option<Range<usize>>,
    /// Whether the value is an unquoted YAML scalar. Some replacements then need quotes.
    pub(super) is_plain_yaml: bool,
}

impl Mention {
    pub(super) fn reference(&self) -> String {
        match &self.registry {
            Some(registry) => format!("{}/{}", registry.value, self.name.value),
            None => self.name.value.clone(),
        }
    }
}

impl Field {
    pub(super) fn of_scalar(text: &str, scalar: &Scalar) -> Self {
        let (raw, start) = (&text[scalar.raw.clone()], scalar.raw.start);
        // A YAML block scalar (`|` or `>`) ends with a line break, which is not part of the image reference.
        let value = scalar.text.trim_end_matches('\n');
        let range = match ['"', '\''].into_iter().find_map(|quote| raw.strip_prefix(quote)?.strip_suffix(quote)) {
            Some(inner) => {
                // The range to replace is everything between the quotes, including escapes such as JSON's `\/`.
                //
                // Leave the value alone if it contains a quote, a backslash or a line break. Its replacement would need
                // escaping.
                let needs_escapes = inner.contains('\n') || value.contains(['"', '\'', '\\', '\n']);
                (!needs_escapes).then(|| start + 1..start + 1 + inner.len())
            }
            None => raw.rfind(value).map(|at| start + at..start + at + value.len()),
        };
        Self { value: value.to_owned(), range, is_plain_yaml: scalar.is_plain }
    }
}
