use std::collections::BTreeMap;

use flotilla_aws::ecr::{
    CreateRepositoryCreationTemplate, CreateRepositoryCreationTemplateInput, DeleteRepositoryCreationTemplate,
    DeleteRepositoryCreationTemplateInput, DescribeRepositoryCreationTemplates,
    DescribeRepositoryCreationTemplatesInput, RepositoryCreationTemplate, UpdateRepositoryCreationTemplate,
    UpdateRepositoryCreationTemplateInput,
};

use super::{
    super::property::{Change, Default as Otherwise, Shape, TAGS, property},
    repository::{ENCRYPTION, FILTERS, filters, filters_property},
    *,
};

pub(in crate::apply) static KIND: ResourceKind = ResourceKind {
    name: "AWS::ECR::RepositoryCreationTemplate",
    properties: &[
        property("Prefix", Shape::Text, Change::Replaces),
        property("AppliedFor", Shape::Set(&Shape::Text), Change::InPlace),
        property("Description", Shape::Text, Change::InPlace),
        property("ImageTagMutability", Shape::Text, Change::InPlace).or(Otherwise::Json("\"MUTABLE\"")),
        property("ImageTagMutabilityExclusionFilters", FILTERS, Change::InPlace),
        property("EncryptionConfiguration", ENCRYPTION, Change::InPlace)
            .or(Otherwise::Json("{\"EncryptionType\": \"AES256\"}")),
        property("ResourceTags", TAGS, Change::InPlace),
        property("RepositoryPolicy", Shape::Document, Change::InPlace),
        property("LifecyclePolicy", Shape::Document, Change::InPlace),
        property("CustomRoleArn", Shape::Text, Change::InPlace),
    ],
    identity: Identity::Named("Prefix"),
    attributes: &["Ref"],
    handler: &Templates,
};

struct Templates;

impl ResourceHandler for Templates {
    fn list<'a>(&'a self, session: &'a Session) -> Pending<'a, BTreeMap<String, LiveResource>> {
        Box::pin(async {
            let input = DescribeRepositoryCreationTemplatesInput { max_results: Some(1000), ..Default::default() };
            let templates = session.call_all::<DescribeRepositoryCreationTemplates>(input).await?;
            Ok(templates.repository_creation_templates.iter().map(to_live_resource).collect())
        })
    }

    fn fetch_details<'a>(
        &'a self,
        session: &'a Session,
        wanted: &'a Properties,
        live: &'a mut LiveResource,
    ) -> Pending<'a, ()> {
        Box::pin(key::respell(session, wanted, &mut live.properties))
    }

    fn check(&self, id: &str, wanted: &Properties) -> Checked {
        CreateRepositoryCreationTemplate::check(&input(id, wanted))
    }

    fn create<'a>(&'a self, session: &'a Session, id: &'a str, wanted: &'a Properties) -> Pending<'a, Attributes> {
        Box::pin(async move {
            session.call::<CreateRepositoryCreationTemplate>(&input(id, wanted)).await?;
            Ok(only_ref(id))
        })
    }

    fn update<'a>(&'a self, session: &'a Session, change: Update<'a>) -> Pending<'a, ()> {
        Box::pin(async move {
            let wanted = change.wanted;
            // The API leaves an absent member unchanged, and clears a member that is empty. A property that the
            // template omits must be cleared, so it is sent as an empty value.
            let input = UpdateRepositoryCreationTemplateInput {
                prefix: change.id.to_owned(),
                description: Some(text(wanted, "Description").unwrap_or_default()),
                encryption_configuration: Some(member(wanted, "EncryptionConfiguration").unwrap_or_default()),
                resource_tags: Some(verbatim(wanted, "ResourceTags").unwrap_or_default()),
                image_tag_mutability: Some(text(wanted, "ImageTagMutability").unwrap_or_else(|| "MUTABLE".into())),
                image_tag_mutability_exclusion_filters: filters(wanted),
                repository_policy: Some(document(wanted, "RepositoryPolicy").unwrap_or_default()),
                lifecycle_policy: Some(document(wanted, "LifecyclePolicy").unwrap_or_default()),
                applied_for: Some(verbatim(wanted, "AppliedFor").unwrap_or_default()),
                custom_role_arn: Some(text(wanted, "CustomRoleArn").unwrap_or_default()),
                image_scanning_configuration: None,
            };
            session.call::<UpdateRepositoryCreationTemplate>(&input).await?;
            Ok(())
        })
    }

    fn delete<'a>(&'a self, session: &'a Session, id: &'a str, _: bool) -> Pending<'a, ()> {
        Box::pin(async move {
            let input = DeleteRepositoryCreationTemplateInput { prefix: id.to_owned() };
            session.call::<DeleteRepositoryCreationTemplate>(&input).await?;
            Ok(())
        })
    }
}

fn input(id: &str, wanted: &Properties) -> CreateRepositoryCreationTemplateInput {
    CreateRepositoryCreationTemplateInput {
        prefix: id.to_owned(),
        description: text(wanted, "Description"),
        encryption_configuration: member(wanted, "EncryptionConfiguration"),
        resource_tags: verbatim(wanted, "ResourceTags"),
        image_tag_mutability: text(wanted, "ImageTagMutability"),
        image_tag_mutability_exclusion_filters: filters(wanted),
        repository_policy: document(wanted, "RepositoryPolicy"),
        lifecycle_policy: document(wanted, "LifecyclePolicy"),
        applied_for: verbatim(wanted, "AppliedFor"),
        custom_role_arn: text(wanted, "CustomRoleArn"),
        image_scanning_configuration: None,
    }
}

fn to_live_resource(template: &RepositoryCreationTemplate) -> (String, LiveResource) {
    let mut properties = properties(template);
    let filters = template.image_tag_mutability_exclusion_filters.as_deref();
    properties.insert("ImageTagMutabilityExclusionFilters".into(), filters_property(filters));
    let id = template.prefix.trim_end_matches('/');
    (id.to_owned(), LiveResource { properties, attributes: only_ref(id) })
}
