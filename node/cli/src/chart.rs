//! The steps of the Helm chart's Jobs that need Kubernetes' API. They take over what Helm does itself when it installs
//! the chart, and cannot do in `helm template`: look at what exists, and put changes in order.

pub(crate) mod api;
mod secrets;

use clap::Subcommand;
use http::Method;
use serde_json::{Value, json};

use crate::{error::CliError, settings::Environment};
use api::Api;

/// The label that the Jobs of one rendering share.
const RENDERING: &str = "flotilla/rendering";

#[derive(Subcommand, Clone, Debug)]
pub enum ChartCommand {
    /// Create the Secret with the bootstrap secret and root's keys, unless it exists
    Keys {
        secret: String,
        /// Labels for a new Secret, as a JSON object
        #[arg(long, value_name = "JSON", value_parser = json_value)]
        labels: Value,
    },
    /// Create the missing authorities, and a certificate if its names or authorities have changed
    Certificate {
        secret: String,
        /// The authorities' Secrets; the first signs, and all are trusted
        #[arg(long, required = true, value_delimiter = ',')]
        authorities: Vec<String>,
        /// The names in the certificate
        #[arg(long, required = true, value_delimiter = ',')]
        names: Vec<String>,
        /// Labels for new Secrets, as a JSON object
        #[arg(long, value_name = "JSON", value_parser = json_value)]
        labels: Value,
    },
    /// Delete the Jobs of the renderings that were applied before this Job's
    Supersede { job: String },
    /// Set the number of a StatefulSet's pods
    Scale { stateful_set: String, replicas: u32 },
}

fn json_value(text: &str) -> serde_json::Result<Value> {
    serde_json::from_str(text)
}

impl ChartCommand {
    /// Runs the step in the namespace of this pod, as its service account.
    ///
    /// # Errors
    /// Fails outside a pod, if the API refuses a request, or if an existing authority cannot be read.
    pub async fn run(self) -> Result<(), CliError> {
        let api = Api::of_pod(&Environment::from_process().map_err(CliError::WorkingDirectory)?)?;
        match self {
            Self::Keys { secret, labels } => secrets::ensure_keys(&api, &secret, &labels).await,
            Self::Certificate { secret, authorities, names, labels } => {
                secrets::ensure_certificate(&api, &secret, &authorities, &names, &labels).await
            }
            Self::Supersede { job } => supersede(&api, &job).await,
            Self::Scale { stateful_set, replicas } => {
                let path = api.path("apis/apps/v1", &format!("statefulsets/{stateful_set}/scale"));
                api.send(Method::PATCH, &path, Some(&json!({"spec": {"replicas": replicas}}))).await.map(drop)
            }
        }
    }
}

/// Deletes the release's earlier Jobs. One that still runs would apply outdated values. One that has ended would keep
/// its values from being applied again, because a Job runs only once under its name.
async fn supersede(api: &Api, own_name: &str) -> Result<(), CliError> {
    let path = |rest: &str| api.path("apis/batch/v1", &format!("jobs{rest}"));
    let own = api.send(Method::GET, &path(&format!("/{own_name}")), None).await?;
    let label = |key: &str| own["metadata"]["labels"][key].as_str().unwrap_or_default();
    let (release, rendering) = (label("app.kubernetes.io/instance"), label(RENDERING));
    let selector = format!("app.kubernetes.io/instance%3D{release},{RENDERING},{RENDERING}!%3D{rendering}");
    let others = api.send(Method::GET, &path(&format!("?labelSelector={selector}")), None).await?;
    // The times all have one format and one zone, so they sort as text.
    let created = |job: &Value| job["metadata"]["creationTimestamp"].as_str().map(str::to_owned);
    for job in others["items"].as_array().into_iter().flatten().filter(|job| created(job) <= created(&own)) {
        let name = job["metadata"]["name"].as_str().unwrap_or_default();
        api.send_if_found(Method::DELETE, &path(&format!("/{name}?propagationPolicy=Background")), None).await?;
    }
    Ok(())
}
