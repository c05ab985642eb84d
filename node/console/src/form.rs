//! Forms. A page describes its fields, and derives from their values the calls that the form makes. The same
//! description then shows the form, shows the equivalent commands, and carries out a submission.
//!
//! Every form refuses a stale save (`seen.rs`) and a second submit (`token.rs`).

mod field;
mod seen;
mod step;
mod subject;
mod token;

use askama::Template;
use flotilla_aws::ErrorCode;
use http::StatusCode;

use self::seen::Changes;
pub(crate) use self::{
    field::{Choice, Control, Field},
    seen::unsaved,
    step::{Outputs, Step, flotilla_command},
    token::{Admission, admit},
};
use crate::{
    ApiError,
    context::Context,
    format::sentence,
    html::{Html, Tone, link},
    page::{Outcome, Page, Reply},
    url::{Parameters, url},
    widgets,
};

pub(crate) struct Form<'a> {
    cx: &'a Context<'a>,
    fields: Vec<Field>,
    /// The text and colour of the button that submits the form.
    button: (&'static str, Tone),
    /// The text of a second button, which submits the form with the intent `preview`.
    preview_button: &'static str,
    /// The text of the link that leaves the form.
    leave_button: &'static str,
    /// A text above the fields.
    lead: Html,
    /// An error that concerns no single field.
    error: String,
    status: StatusCode,
    changes: Changes,
}

#[derive(Template)]
#[template(path = "form.html")]
struct FormView<'a> {
    form: &'a Form<'a>,
    action: String,
    cancel: &'a str,
    command: Html,
    shows_command: bool,
    token: String,
    /// The fingerprints of the stored things that the form would replace.
    seen: String,
    /// The details of the error.
    details: Html,
}

impl FormView<'_> {
    fn is_secret(field: &Field) -> bool {
        matches!(field.control, Control::Password)
    }
}

#[derive(Template)]
#[template(path = "filter.html")]
struct Filter<'a> {
    action: String,
    fields: Vec<Field>,
    button: &'a str,
}

/// Returns a row of fields that select what the page shows. Their values are in the URL.
pub(crate) fn filter(cx: &Context<'_>, mut fields: Vec<Field>, button: &str) -> Html {
    for field in fields.iter_mut().filter(|field| !cx.query.get(field.name).is_empty()) {
        cx.query.get(field.name).clone_into(&mut field.value);
    }
    Html::of(&Filter { action: url(cx.path, &[]), fields, button })
}

fn intent<'a>(cx: &'a Context<'_>) -> &'a str {
    let of = |submission: &'a Parameters| Some(submission.get("intent")).filter(|it| !it.is_empty()).unwrap_or("save");
    cx.submission.as_ref().map_or("", of)
}

impl<'a> Form<'a> {
    /// Creates a form. If the request is a submission, the submitted values replace those of `fields`.
    pub(crate) fn new(cx: &'a Context<'a>, button: &'static str, mut fields: Vec<Field>) -> Self {
        let mut changes = Changes::default();
        if let Some(submission) = &cx.submission {
            for field in fields.iter_mut().filter(|field| !matches!(field.control, Control::Fixed)) {
                let values = submission.pairs().filter(|(name, _)| *name == field.name).map(|(_, value)| value);
                field.value = field::normalized(&values.collect::<Vec<_>>().join("\n"));
                // Changes are measured against what the user saw, so that a save does not undo somebody else's.
                let seen = submission.pairs().find(|(name, _)| name.strip_prefix("was.") == Some(field.name));
                let Some((_, seen)) = seen else {
                    // The opened form lacked this field, so the user has not emptied it.
                    if field.value.is_empty() && submission.optional("formToken").is_some() {
                        field.value.clone_from(&field.initial);
                    }
                    continue;
                };
                let stored = std::mem::replace(&mut field.initial, field::normalized(seen));
                if intent(cx) == "save" {
                    changes.merge(field, stored);
                }
            }
        }
        let (lead, error, status) = Default::default();
        let (button, leave_button) = ((button, Tone::Accent), "Cancel");
        let mut form = Self { cx, fields, button, preview_button: "", leave_button, lead, error, status, changes };
        form.drop_private_keys();
        form
    }

    /// Empties and refuses the fields into which the user pasted a private key, so that no page repeats it.
    fn drop_private_keys(&mut self) {
        let is_new_key = |field: &Field| field::has_private_key(&field.value) && field.value != field.initial;
        let is_repeated = |field: &Field| !matches!(field.control, Control::Password);
        while let Some(field) = self.fields.iter_mut().find(|field| is_new_key(field) && is_repeated(field)) {
            field.value.clear();
            let name = field.name;
            self.refuse(name, "This was a private key, and it was not stored. Enter only the public part.");
        }
    }

    /// Creates a form that asks the user to confirm something destructive.
    pub(crate) fn confirm(cx: &'a Context<'a>, button: &'static str, warning: &str, fields: Vec<Field>) -> Self {
        Self { button: (button, Tone::Bad), ..Self::new(cx, button, fields) }.lead(warning)
    }

    pub(crate) fn lead(self, text: &str) -> Self {
        Self { lead: widgets::paragraph(text), ..self }
    }

    pub(crate) fn with_preview(self, preview_button: &'static str) -> Self {
        Self { preview_button, ..self }
    }

    /// Renames the link that leaves the form, where "Cancel" would be ambiguous.
    pub(crate) fn left_by(self, leave_button: &'static str) -> Self {
        Self { leave_button, ..self }
    }

    /// Returns a field's value, which is empty if the form has no such field.
    pub(crate) fn get(&self, name: &str) -> &str {
        self.fields.iter().find(|field| field.name == name).map_or("", |field| &field.value)
    }

    /// Replaces the value with which a field is shown again.
    pub(crate) fn set(&mut self, name: &str, value: String) {
        if let Some(field) = self.fields.iter_mut().find(|field| field.name == name) {
            field.value = value;
        }
    }

    /// Returns the value that a field had when the user opened the form.
    pub(crate) fn initial(&self, name: &str) -> &str {
        self.fields.iter().find(|field| field.name == name).map_or("", |field| &field.initial)
    }

    pub(crate) fn optional(&self, name: &str) -> Option<String> {
        Some(self.get(name).to_owned()).filter(|value| !value.is_empty())
    }

    pub(crate) fn is_on(&self, name: &str) -> bool {
        !self.get(name).is_empty()
    }

    /// Returns the items of a field, which commas or white space separate.
    pub(crate) fn list(&self, name: &str) -> Vec<String> {
        let items = self.get(name).split(|c: char| c == ',' || c.is_whitespace());
        items.filter(|item| !item.is_empty()).map(str::to_owned).collect()
    }

    pub(crate) fn has_error(&self, name: &str) -> bool {
        self.fields.iter().any(|field| field.name == name && !field.error.is_empty())
    }

    pub(crate) fn has_changed(&self, names: &[&str]) -> bool {
        self.fields.iter().any(|field| names.contains(&field.name) && field.value != field.initial)
    }

    /// Returns why the form was submitted: `save`, `preview` or `command`. It is empty if it is only being opened.
    pub(crate) fn intent(&self) -> &'a str {
        intent(self.cx)
    }

    /// Refuses the submission, with a message beside the field `name`, or at the top if there is no such field.
    pub(crate) fn refuse(&mut self, name: &str, message: &str) {
        if matches!(self.intent(), "" | "command") {
            return;
        }
        self.status = StatusCode::BAD_REQUEST;
        match self.fields.iter_mut().find(|field| field.name == name) {
            Some(field) => field.error = sentence(message),
            None => self.error = sentence(message),
        }
    }

    /// Shows an error of the API beside the field that it concerns, or else beside `fallback`.
    pub(crate) fn report(&mut self, error: &ApiError, fallback: &str) {
        let parts = error.message.strip_prefix("Invalid parameter at '").and_then(|rest| {
            let (member, why) = rest.split_once("' failed to satisfy constraint: '")?;
            Some((member, why.strip_suffix('\'')?))
        });
        let member = parts.map_or("", |(member, _)| member);
        let concerns = |field: &&Field| {
            let mut names = field.blamed_for.iter().chain([&field.name]);
            names.any(|name| *name == error.code.0 || member.split('.').any(|part| part.eq_ignore_ascii_case(name)))
        };
        let is_general = [ErrorCode::ACCESS_DENIED, ErrorCode::SERVER, ErrorCode::THROTTLING].contains(&error.code);
        let name = self.fields.iter().find(concerns).map_or(if is_general { "" } else { fallback }, |field| field.name);
        let message = match parts {
            Some((_, "must not be null")) if !name.is_empty() => "This field is required".to_owned(),
            Some((_, why)) if why.starts_with("must satisfy regular") && !name.is_empty() => {
                "This value does not have the required form".to_owned()
            }
            Some((_, why)) if why.starts_with("must") && !name.is_empty() => format!("This value {why}"),
            Some((_, why)) if !name.is_empty() => why.to_owned(),
            _ => error.message.clone(),
        };
        self.refuse(name, &message);
        if !self.status.is_success() && !error.is_not_found() {
            self.status = error.status();
        }
    }

    /// Refuses the submission if the node has no majority. A call would only time out, with an unknown outcome.
    pub(crate) fn can_change(&mut self) -> bool {
        if self.cx.request.is_isolated {
            self.refuse("", "Nothing was changed, because this node cannot reach a majority of the cluster.");
            self.status = StatusCode::SERVICE_UNAVAILABLE;
        }
        !self.cx.request.is_isolated
    }

    /// Runs the steps if the user submitted the form, and leads on to `next` with the message that `done` selects.
    /// Otherwise, or if a step fails, shows the form on `page`.
    pub(crate) async fn finish(self, page: Page, steps: Vec<Step>, next: &str, done: &str) -> Reply {
        let separator = if next.contains('?') { '&' } else { '?' };
        let saved = self.save(page, steps, next).await;
        Ok(saved.map_or_else(Outcome::Page, |_| Outcome::redirect(format!("{next}{separator}done={done}"))))
    }

    /// Works like [`Form::finish`], but answers with the page that `show` makes of the steps' outputs, such as a new
    /// secret. A second submit only links to `next`.
    pub(crate) async fn finish_showing(
        self,
        page: Page,
        steps: Vec<Step>,
        next: &str,
        show: impl FnOnce(Outputs) -> Page,
    ) -> Reply {
        Ok(self.save(page, steps, next).await.map_or_else(Outcome::Page, |outputs| show(outputs).into()))
    }

    /// Returns the outputs of the steps if they all ran, and otherwise `page` with the form.
    async fn save(mut self, page: Page, steps: Vec<Step>, next: &str) -> Result<Outputs, Box<Page>> {
        let needed: Vec<&Step> = steps.iter().filter(|step| step.is_needed).collect();
        let mut seen = self.cx.submission.as_ref().map_or("", |it| it.get("seen")).to_owned();
        let mut details = Html::default();
        // A preview keeps the fingerprints of the opening, because it tells the user of no change.
        if matches!(self.intent(), "" | "save") {
            match self.changes.compare(self.cx, &steps, &seen).await {
                Ok(current) => seen = current,
                Err(error) if self.intent().is_empty() => return Err(Box::new(page.failed(&error))),
                Err(error) => self.refuse_for(&error),
            }
        }
        if self.intent() == "save" {
            details = self.refuse_if_outdated(next);
            if self.status.is_success() {
                if let Some(outputs) = self.run(&needed).await {
                    return Ok(outputs);
                }
                // The steps that ran before the error are the user's own changes.
                if needed.len() > 1 {
                    seen = Changes::default().compare(self.cx, &steps, "").await.unwrap_or(seen);
                }
            }
        }
        let shown = if needed.is_empty() { steps.iter().filter(|step| !step.is_watch).collect() } else { needed };
        let commands: Vec<String> = shown.iter().map(|step| step.command(self.cx)).collect();
        let cancel = page.parents.last().map_or("", |parent| &parent.href);
        let view = Html::of(&FormView {
            form: &self,
            action: self.cx.url_with(&[]),
            cancel: if page.tabs.is_empty() { cancel } else { "" },
            command: widgets::command(&commands.join("\n")),
            shows_command: self.intent() == "command",
            token: token::issue(self.cx),
            seen,
            details,
        });
        Err(Box::new(Page { status: self.status, ..page.add(view) }))
    }

    /// Refuses a stale save or a second submit, and returns the details for the user. The form is shown again with a
    /// new token and the current fingerprints, so that its button then goes ahead.
    fn refuse_if_outdated(&mut self, next: &str) -> Html {
        let (button, is_stale) = (self.button.0, self.changes.is_stale());
        let changes = if is_stale { self.changes.describe() } else { Html::default() };
        let (why, details) = match &self.cx.admission {
            Admission::Repeated => (
                "This form was already submitted, so nothing was changed this time.".to_owned(),
                link("See the result", next) + changes,
            ),
            _ if is_stale => (
                format!(
                    "Nothing was changed, because somebody changed this after you opened the form. Your input is \
                     kept. Check it against what is stored now, and choose \"{button}\" again to go ahead."
                ),
                changes,
            ),
            Admission::Failed(error) => {
                self.refuse_for(error);
                return Html::default();
            }
            Admission::Granted => return Html::default(),
        };
        (self.error, self.status) = (why, StatusCode::CONFLICT);
        details
    }

    /// Refuses the submission for an error that came before its first step.
    fn refuse_for(&mut self, error: &ApiError) {
        let why = if error.is_temporary { "The cluster cannot take it now. Try again soon." } else { &error.message };
        self.refuse("", &format!("Nothing was changed. {}", sentence(why)));
        if !self.status.is_success() {
            self.status = error.status();
        }
    }

    /// Returns the outputs if all steps succeeded.
    async fn run(&mut self, steps: &[&Step]) -> Option<Outputs> {
        // The last step is the form's main one. Earlier ones may only repeat its mistakes.
        for step in steps.iter().rev() {
            if let Some(invalid) = step.invalid() {
                self.report(&invalid, step.field);
                return None;
            }
        }
        if !self.can_change() {
            return None;
        }
        let mut outputs = Outputs::default();
        for (at, step) in steps.iter().enumerate() {
            let Err(error) = step.run(self.cx, &mut outputs).await else { continue };
            self.report(&error, step.field);
            // A step that stays may need the ones before it. After a temporary error, the failed step may stay too.
            let mut staying = at;
            while !error.is_temporary
                && let Some(undo) = steps[..staying].last().and_then(|earlier| earlier.undo.as_ref())
                && undo.run(self.cx, &mut outputs).await.is_ok()
            {
                staying -= 1;
            }
            if staying > 0 {
                self.error = format!("{} Some of your changes were saved before this error.", self.error);
            }
            return None;
        }
        Some(outputs)
    }
}
