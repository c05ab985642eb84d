//! `flotilla image vex`: manages the OpenVEX documents that suppress findings.

use std::path::PathBuf;

use clap::Subcommand;
use flotilla_aws::flotilla::{
    DeleteVexDocument, ListVexDocuments, ListVexDocumentsInput, PutVexDocument, PutVexDocumentInput, VexDocument,
    VexDocumentInput,
};

use crate::{
    error::CliError,
    files::input,
    output::{plain, table},
    session::{Report, Session},
};

/// Maximum number of vulnerabilities that the list names for one document.
const MAX_NAMED: usize = 4;

#[derive(Subcommand, Clone, Debug)]
pub enum VexCommand {
    /// Add or replace a document, and apply it to all scanned images
    #[command(after_help = "Example:\n  flotilla image vex create base-images base.openvex.json")]
    #[command(visible_alias = "update")]
    Create {
        /// Name under which the document is kept
        name: String,
        /// The OpenVEX document, or - for standard input
        file: PathBuf,
    },
    /// List the documents
    List,
    /// Delete a document, so that its findings count again
    Delete {
        /// Name of the document
        name: String,
    },
}

pub(super) async fn run(command: VexCommand, session: &Session) -> Result<Report, CliError> {
    match command {
        VexCommand::Create { name, file } => {
            let document = input::read(&file, input::DOCUMENT_LIMIT)?;
            let earlier = session.call::<ListVexDocuments>(&ListVexDocumentsInput {}).await;
            let existed = earlier.is_ok_and(|listed| listed.documents.iter().any(|it| it.name == name));
            let added = session.call::<PutVexDocument>(&PutVexDocumentInput { name, document }).await?;
            let mut report = session.report(&added, || list(std::slice::from_ref(&added)));
            report.notes.extend(existed.then(|| "the document already existed, and is replaced".to_owned()));
            report.notes.push("the findings change as the images are matched again, in the background".to_owned());
            Ok(report)
        }
        VexCommand::List => {
            let output = session.call::<ListVexDocuments>(&ListVexDocumentsInput {}).await?;
            Ok(session.report(&output, || list(&output.documents)))
        }
        VexCommand::Delete { name } => {
            let deleted = session.call::<DeleteVexDocument>(&VexDocumentInput { name }).await?;
            Ok(session.report(&deleted, || format!("deleted {}\n", plain(&deleted.name))))
        }
    }
}

fn list(documents: &[VexDocument]) -> String {
    let row = |VexDocument { name, vulnerabilities }: &VexDocument| {
        let (named, rest) = vulnerabilities.split_at(vulnerabilities.len().min(MAX_NAMED));
        [name.clone(), vulnerabilities.len().to_string(), named.join(", ") + if rest.is_empty() { "" } else { ", …" }]
    };
    table(["NAME", "STATEMENTS", "VULNERABILITIES"], documents.iter().map(row))
}
