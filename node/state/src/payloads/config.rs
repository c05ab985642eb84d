//! A cluster's initial values, and changes to its cache rules and templates.

use std::{collections::BTreeMap, time::Duration};

use flotilla_base::ClusterId;
use flotilla_registry::{
    NodeRecord, Prefix,
    access::AccessKey,
    repository::{Encryption, Mutability},
    template::Scenario,
};
use serde::{Deserialize, Serialize};

/// The initial values of a new cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Founding {
    pub cluster: ClusterId,
    pub account_id: String,
    pub home_region: String,
    pub node: NodeRecord,
    pub root_key: AccessKey,
}

/// Changes to a cache rule: the two fields that AWS allows to change, and Flotilla's `revalidate_after`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CacheRuleUpdate {
    pub prefix: Prefix,
    pub credential_arn: Option<String>,
    pub custom_role_arn: Option<String>,
    pub revalidate_after: Option<Duration>,
}

/// Changes to a template. `None` leaves a field unchanged.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TemplateUpdate {
    pub prefix: Prefix,
    pub description: Option<Option<String>>,
    pub settings: TemplateSettingsUpdate,
    pub applied_for: Option<Vec<Scenario>>,
    pub custom_role_arn: Option<Option<String>>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TemplateSettingsUpdate {
    pub mutability: Option<Mutability>,
    pub encryption: Option<Encryption>,
    pub resource_tags: Option<BTreeMap<String, String>>,
    pub policy: Option<Option<String>>,
    pub lifecycle: Option<Option<String>>,
}
