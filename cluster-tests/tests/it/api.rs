//! The APIs and the command line as their callers see them, with valid and malformed input.

pub(crate) mod aws;
pub(crate) mod bad_aws_input;
pub(crate) mod bad_oci_input;
pub(crate) mod cli;
pub(crate) mod events;
pub(crate) mod image_archives;
pub(crate) mod named_files;
pub(crate) mod parser_mutations;
pub(crate) mod progress;
mod terminal;
