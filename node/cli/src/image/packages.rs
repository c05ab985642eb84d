//! `flotilla image sbom`: prints the SBOM of a scanned image.

use base64::{Engine, engine::general_purpose::STANDARD};
use flate2::read::GzDecoder;
use flotilla_aws::flotilla::GetImageSbom;
use flotilla_base::{ByteLen, text};

use super::scan::image_input;
use crate::{
    error::CliError,
    session::{Report, Session, json},
};

const SBOM_LIMIT: ByteLen = ByteLen::mib(256);

pub(super) async fn sbom(image: &str, session: &Session) -> Result<Report, CliError> {
    let image = image_input(image, session).await?;
    let output = session.call::<GetImageSbom>(&image).await?;
    let decode = || {
        let compressed = STANDARD.decode(&output.sbom_gzip).ok()?;
        let bytes = text::read_bytes(GzDecoder::new(&compressed[..]), SBOM_LIMIT).ok()?;
        serde_json::from_slice::<serde_json::Value>(&bytes).ok()
    };
    let mut sbom = decode().ok_or_else(|| CliError::Outcome("the node sent an SBOM that cannot be decoded".into()))?;
    // One SBOM serves every repository that has the image, so the stored one does not name it.
    if let Some(name) = sbom.pointer_mut("/metadata/component/name") {
        *name = format!("{}@{}", image.repository_name, output.image_digest).into();
    }
    Ok(session.report(&sbom, || json(&sbom)))
}
