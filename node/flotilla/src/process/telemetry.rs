//! Sets up logging to standard error, with one line per event, as text or JSON.

use std::io::IsTerminal;

use tracing::{Level, Metadata};
use tracing_subscriber::{
    EnvFilter, Registry,
    fmt::{self, writer::MakeWriterExt},
    layer::SubscriberExt,
    reload,
    util::SubscriberInitExt,
};

use super::{
    log_fields::{EscapedFields, PlainFields},
    log_output::LogOutput,
};
use crate::config::{ConfigError, LogConfig, LogFormat};

/// Default filters for libraries that log their internals at `info`. openraft is switched off, because it logs several
/// lines a second while a member is down. The `consensus` crate logs the missing member once instead, and also logs
/// openraft's fatal errors.
const LIBRARY_FILTERS: &str = "openraft=off,sled=warn,hyper=warn,rustls=warn,h2=warn,object_store=warn";
const LEVEL_VARIABLE: &str = "FLOTILLA_LOG";

fn filter(level: &str) -> Result<EnvFilter, String> {
    // The manual's filter for denials names `service`, so that name covers `access` too.
    let for_access = level.replace("flotilla_service", "flotilla_access");
    // A mistyped level counts as a crate's name, and must not silence the warnings of all others.
    EnvFilter::try_new(format!("warn,{LIBRARY_FILTERS},{for_access},{level}")).map_err(|error| error.to_string())
}

/// Validates the configured log level, and the variable that overrides it.
///
/// # Errors
/// Names the key or the variable, and the reason.
pub fn check(config: &LogConfig) -> Result<(), ConfigError> {
    filter(&config.level).map_err(|reason| ConfigError::Value { key: "log.level", reason })?;
    let given = std::env::var(LEVEL_VARIABLE).ok().map(|level| filter(&level));
    given.transpose().map(drop).map_err(|reason| ConfigError::Value { key: LEVEL_VARIABLE, reason })
}

/// A handle for changing the log level while the node runs.
pub struct LogLevel {
    handle: reload::Handle<EnvFilter, Registry>,
    /// Whether `FLOTILLA_LOG` is set, which overrides the configured level even after a reload.
    is_overridden: bool,
}

/// The error for a log level that cannot be parsed or applied.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct InvalidLogLevel(String);

impl LogLevel {
    /// Changes the log level, unless `FLOTILLA_LOG` overrides it.
    ///
    /// # Errors
    /// Fails if the level is invalid, in which case the previous level stays in effect.
    pub fn set(&self, level: &str) -> Result<(), InvalidLogLevel> {
        let filter = filter(level).map_err(InvalidLogLevel)?;
        if !self.is_overridden {
            self.handle.reload(filter).map_err(|error| InvalidLogLevel(error.to_string()))?;
        }
        Ok(())
    }
}

/// Lets a command that has no log say why it is waiting for a bucket or a node.
pub fn show_waits() {
    let filter = EnvFilter::new("off,flotilla_upstream::bucket::retry=warn,flotilla_recovery::retry=warn");
    let lines = fmt::layer().with_ansi(false).with_target(false).fmt_fields(PlainFields).with_writer(std::io::stderr);
    let _already = tracing_subscriber::registry().with(filter).with(lines).try_init();
}

/// Starts logging. `FLOTILLA_LOG` overrides the configured level. A second call has no effect.
///
/// # Errors
/// Returns the reason why the level is invalid.
pub fn start(config: &LogConfig) -> Result<LogLevel, String> {
    let given = std::env::var(LEVEL_VARIABLE).ok();
    let (layer, handle) = reload::Layer::new(filter(given.as_deref().unwrap_or(&config.level))?);
    let registry = tracing_subscriber::registry().with(layer);
    let is_shown = |event: &Metadata<'_>| *event.level() <= Level::WARN || !flotilla_dev::is_quiet();
    let shown = |output: LogOutput| output.with_filter(is_shown);
    let _already = match config.format {
        LogFormat::Text if std::io::stderr().is_terminal() => registry
            .with(fmt::layer().with_ansi(true).fmt_fields(EscapedFields).with_writer(shown(LogOutput::coloured())))
            .try_init(),
        LogFormat::Text => registry
            .with(fmt::layer().with_ansi(false).fmt_fields(PlainFields).with_writer(shown(LogOutput::new())))
            .try_init(),
        LogFormat::Json => {
            let layer = fmt::layer().json().flatten_event(true).with_current_span(false).with_span_list(false);
            registry.with(layer.with_writer(LogOutput::new())).try_init()
        }
    };
    Ok(LogLevel { handle, is_overridden: given.is_some() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_real_level_hides_warnings() {
        for (level, is_shown) in [("warning", true), ("flotilla_upstream=debug", true), ("error", false)] {
            let subscriber = tracing_subscriber::registry().with(filter(level).unwrap());
            assert_eq!(tracing::subscriber::with_default(subscriber, || tracing::enabled!(Level::WARN)), is_shown);
        }
    }

    #[test]
    fn the_level_of_service_applies_to_access_unless_that_has_its_own() {
        for (level, expected) in
            [("info,flotilla_service=debug", "debug"), ("flotilla_access=warn,flotilla_service=debug", "warn")]
        {
            assert!(filter(level).unwrap().to_string().contains(&format!("flotilla_access={expected}")), "{level}");
        }
    }
}
