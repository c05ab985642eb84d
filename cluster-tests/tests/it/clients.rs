//! Real, unmodified clients: container engines, the AWS tools, the CDK and Terraform.

pub(crate) mod access;
pub(crate) mod apply;
pub(crate) mod aws;
pub(crate) mod command_line;
pub(crate) mod engines;
pub(crate) mod iam;
pub(crate) mod login;
pub(crate) mod lost_layers;
pub(crate) mod mirror;
pub(crate) mod mirror_files;
pub(crate) mod pod_login;
pub(crate) mod readme;
pub(crate) mod secrets;
pub(crate) mod sign_in;
pub(crate) mod terraform;
pub(crate) mod tutorial;
