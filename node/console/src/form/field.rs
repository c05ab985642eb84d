//! One input of a form, with its label, help text and error.

use askama::Template;

/// A value that the user can choose, with its label and explanation.
pub(crate) struct Choice {
    value: String,
    label: String,
    help: &'static str,
}

impl Choice {
    pub(crate) fn new(value: impl Into<String>, label: impl Into<String>) -> Self {
        Self { value: value.into(), label: label.into(), help: "" }
    }

    pub(crate) fn help(self, help: &'static str) -> Self {
        Self { help, ..self }
    }
}

pub(crate) enum Control {
    Text,
    /// A text that is never written into a page.
    Password,
    /// A text area with this many lines.
    Lines(u8),
    Checkbox,
    Select(Vec<Choice>),
    Radios(Vec<Choice>),
    /// The value has one line for each ticked box.
    Checkboxes(Vec<Choice>),
    Hidden,
    /// A value that is shown but cannot be changed.
    Fixed,
}

#[derive(Template)]
#[template(path = "field.html")]
pub(crate) struct Field {
    /// The name in the form. An API error about a member whose path contains this name is shown here.
    pub(super) name: &'static str,
    pub(super) label: &'static str,
    pub(super) control: Control,
    pub(super) value: String,
    /// The value before the user changed it.
    pub(super) initial: String,
    pub(super) error: String,
    /// The error codes and further member names that concern this field.
    pub(super) blamed_for: &'static [&'static str],
    help: String,
    placeholder: &'static str,
    /// The class by which the style sheet hides the field unless another one has a certain value.
    condition: &'static str,
    /// The heading of the section that starts with this field.
    heading: &'static str,
}

impl Field {
    pub(crate) fn new(name: &'static str, label: &'static str, control: Control) -> Self {
        let [value, initial, error, help] = Default::default();
        Self {
            name,
            label,
            control,
            value,
            initial,
            error,
            blamed_for: &[],
            help,
            placeholder: "",
            condition: "",
            heading: "",
        }
    }

    pub(crate) fn text(name: &'static str, label: &'static str) -> Self {
        Self::new(name, label, Control::Text)
    }

    pub(crate) fn checkbox(name: &'static str, label: &'static str, is_on: bool) -> Self {
        Self::new(name, label, Control::Checkbox).value(if is_on { "on" } else { "" })
    }

    /// Returns a text area for a policy. A policy that was stored as one line is indented.
    pub(crate) fn json(name: &'static str, label: &'static str, lines: u8, text: &str) -> Self {
        let parsed = serde_json::from_str::<serde_json::Value>(text).ok().filter(|_| !text.trim().contains('\n'));
        Self::new(name, label, Control::Lines(lines))
            .value(parsed.map_or_else(|| text.to_owned(), |it| format!("{it:#}")))
    }

    pub(crate) fn value(self, value: impl AsRef<str>) -> Self {
        let value = normalized(value.as_ref());
        Self { initial: value.clone(), value, ..self }
    }

    pub(crate) fn help(self, help: impl Into<String>) -> Self {
        Self { help: help.into(), ..self }
    }

    pub(crate) fn placeholder(self, placeholder: &'static str) -> Self {
        Self { placeholder, ..self }
    }

    pub(crate) fn blamed_for(self, blamed_for: &'static [&'static str]) -> Self {
        Self { blamed_for, ..self }
    }

    pub(crate) fn shown_if(self, condition: &'static str) -> Self {
        Self { condition, ..self }
    }

    pub(crate) fn starts_section(self, heading: &'static str) -> Self {
        Self { heading, ..self }
    }

    pub(crate) fn fixed(self) -> Self {
        Self { control: Control::Fixed, ..self }
    }

    fn has(&self, choice: &Choice) -> bool {
        self.value == choice.value || self.value.lines().any(|line| line == choice.value)
    }
}

pub(super) fn has_private_key(text: &str) -> bool {
    text.contains("PRIVATE KEY-----")
}

/// Removes what browsers and editors add to a text: carriage returns, a byte order mark and surrounding white space.
pub(super) fn normalized(text: &str) -> String {
    text.trim_start_matches('\u{feff}').replace("\r\n", "\n").trim().to_owned()
}
