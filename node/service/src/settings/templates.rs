//! Repository creation templates.

use flotilla_registry::{Prefix, template::Template};
use flotilla_runtime::Published;
use flotilla_state::{Op, Outcome, TemplateUpdate, View};

use crate::{Parts, Permit, Proposer, ServiceError};

pub struct Templates {
    view: Published<View>,
    proposer: Proposer,
}

impl Templates {
    pub(crate) fn new(parts: &Parts, proposer: Proposer) -> Self {
        Self { view: parts.view.clone(), proposer }
    }

    /// Adds a repository creation template.
    ///
    /// # Errors
    /// `Refused(TemplateExists)` if there is already a template for its prefix.
    pub async fn create(&self, permit: Permit<'_>, template: Template) -> Result<Template, ServiceError> {
        self.change(permit, Op::CreateTemplate(Box::new(template))).await
    }

    /// Returns the templates with the given `prefixes`, skipping unknown ones as ECR does. Without `prefixes`, lists at
    /// most `limit` templates, starting after `after`.
    ///
    /// # Errors
    /// [`ServiceError::Unavailable`] if a prefix is unknown here, and the node cannot ask the leader whether it has
    /// just been created.
    pub async fn describe(
        &self,
        _: Permit<'_>,
        prefixes: Option<&[Prefix]>,
        after: Option<&str>,
        limit: usize,
    ) -> Result<Vec<Template>, ServiceError> {
        if let Some(prefixes) = prefixes {
            if prefixes.iter().any(|prefix| self.view.load().templates.get(prefix).is_none()) {
                self.proposer.barrier().await?;
            }
            let view = self.view.load();
            return Ok(prefixes.iter().filter_map(|prefix| view.templates.get(prefix)).cloned().collect());
        }
        let view = self.view.load();
        let beyond = |template: &&Template| after.is_none_or(|after| template.prefix.as_str() > after);
        let mut templates: Vec<_> = view.templates.iter().filter(beyond).collect();
        templates.sort_by(|a, b| a.prefix.as_str().cmp(b.prefix.as_str()));
        Ok(templates.into_iter().take(limit).cloned().collect())
    }

    /// Changes a template and returns the result.
    ///
    /// # Errors
    /// `Refused(TemplateMissing)` if no template has this prefix.
    pub async fn update(&self, permit: Permit<'_>, update: TemplateUpdate) -> Result<Template, ServiceError> {
        self.change(permit, Op::UpdateTemplate(Box::new(update))).await
    }

    /// Sets whether the repositories that a template creates scan their images on push.
    ///
    /// # Errors
    /// `Refused(TemplateMissing)` if no template has this prefix.
    pub async fn put_scan_on_push(&self, permit: Permit<'_>, prefix: &Prefix, is_on: bool) -> Result<(), ServiceError> {
        let op = Op::PutTemplateScanOnPush { prefix: prefix.clone(), scan_on_push: is_on };
        self.proposer.propose_without_key(permit, op).await.map(drop)
    }

    /// Deletes a template and returns it. Repositories that were created from it are not changed.
    ///
    /// # Errors
    /// `Refused(TemplateMissing)` if no template has this prefix.
    pub async fn delete(&self, permit: Permit<'_>, prefix: &Prefix) -> Result<Template, ServiceError> {
        self.change(permit, Op::DeleteTemplate { prefix: prefix.clone() }).await
    }

    async fn change(&self, permit: Permit<'_>, op: Op) -> Result<Template, ServiceError> {
        match self.proposer.propose(permit, op).await? {
            Outcome::Template(template) => Ok(*template),
            _ => Err(ServiceError::Unexpected("a change of a template")),
        }
    }
}
