//! Fixtures and helpers that the tests of several topics share.

pub(crate) mod cluster;
pub(crate) mod common;
pub(crate) mod damage;
pub(crate) mod issuer;
pub(crate) mod private_upstream;
pub(crate) mod push;
pub(crate) mod runbook;
pub(crate) mod signatures;
pub(crate) mod webhook;
