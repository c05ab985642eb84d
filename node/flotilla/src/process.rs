//! Integrates with the operating system: signals, the service manager, the limit of open files, and logging.

mod log_fields;
pub(crate) mod log_output;
pub(crate) mod open_files;
pub(crate) mod panics;
pub(crate) mod systemd;
pub(crate) mod telemetry;
