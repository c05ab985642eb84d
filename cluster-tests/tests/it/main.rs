//! All scenarios in one binary, a module per theme, in the order in which a failure should be read: the layout, the main
//! job, who may have what, life and death of the process, upstreams that fail, bad input, real clients, what the README promises,
//! and several nodes.

mod cluster;
mod common;
mod damage;
mod integrity;
mod push;
mod readiness;
mod released;
mod repair;
mod runbook;
mod sealed;
mod t10_anonymous;
mod t10_aws;
mod t10_docs;
mod t10_explain;
mod t10_floors;
mod t10_links;
mod t10_log;
mod t10_mirror;
mod t10_pull;
mod t10_robots;
mod t10_rules;
mod t10_secrets;
mod t10_sign_in;
mod t10_templates;
mod t20_crash;
mod t20_entrances;
mod t20_life;
mod t20_serve;
mod t30_cache;
mod t30_circles;
mod t30_credentials;
mod t30_cut;
mod t30_disk;
mod t30_faults;
mod t30_limits;
mod t30_memory;
mod t30_stale;
mod t31_whole_images;
mod t40_aws_input;
mod t40_bad_input;
mod t45_attacks;
mod t47_mutations;
mod t50_apply;
mod t50_aws_clients;
mod t50_cli;
mod t50_clients;
mod t50_iam;
mod t50_mirror;
mod t50_mirror_files;
mod t50_readme;
mod t50_secrets;
mod t50_sign_in;
mod t50_terraform;
mod t55_events;
mod t56_images;
mod t60_any_node;
mod t61_added_hosts;
mod t61_fill_once;
mod t62_losses;
mod t63_quorum;
mod t64_refused;
mod t65_life;
mod t66_disk_full;
mod t67_dev;
mod t68_upgrade;
mod t69_collection;
mod t70_push;
mod t71_push_clients;
mod t80_regions;
mod t81_promotion;
mod t82_backup;
mod upstreams;

/// The binary under test.
pub const FLOTILLA: &str = env!("CARGO_BIN_EXE_flotilla-under-test");

/// The one before it, whose nodes are upgraded.
pub const FLOTILLA_OF_BEFORE: &str = env!("CARGO_BIN_EXE_flotilla-of-before");
