//! The result of explaining a pull.

use flotilla_aws::flotilla::{PullSetting, PullSettingKind};
use flotilla_base::ByteLen;
use flotilla_oci::{Digest, Name};

use crate::DescribedSignatures;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    Mapping,
    Rule,
    Template,
    Decision,
    Tag,
    Upstream,
    Blobs,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StepResult {
    Ok,
    Failed,
    /// The step was not run, because an earlier step settles the outcome or because it was not requested.
    Skipped,
}

#[derive(Clone, Debug, PartialEq)]
pub struct ExplainedStep {
    pub step: Step,
    pub finding: StepResult,
    pub text: String,
    /// Advice on how to fix the problem.
    pub hint: Option<String>,
    pub setting: Option<PullSetting>,
}

/// A blob or child manifest of the image, and its availability.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExplainedBlob {
    pub digest: Digest,
    pub size: ByteLen,
    pub state: BlobState,
}

/// The variants go from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum BlobState {
    /// Stored completely, on this node or another.
    Stored,
    /// Being fetched now.
    Growing,
    /// Not stored, but the repository's cache rule can fetch it.
    Fetchable,
    /// Not stored, and there is no upstream to fetch it from.
    Missing,
}

#[derive(Clone, Debug, Default)]
pub struct Explanation {
    pub repository: Option<Name>,
    pub steps: Vec<ExplainedStep>,
    pub blobs: Vec<ExplainedBlob>,
    /// The stored manifest, if there is one.
    pub digest: Option<Digest>,
    /// The manifest that a pull would get, if that is known. The upstream may name another than the stored one.
    pub served: Option<Digest>,
    /// The children that a live trial has found in the image's indexes, which need not be stored.
    pub listed: Vec<Digest>,
    /// Whether the stored image could be pulled without its upstream.
    pub is_complete: Option<bool>,
    pub signatures: DescribedSignatures,
}

impl ExplainedStep {
    pub(crate) fn ok(step: Step, text: impl Into<String>) -> Self {
        Self { step, finding: StepResult::Ok, text: text.into(), hint: None, setting: None }
    }

    pub(crate) fn failed(step: Step, text: impl Into<String>, hint: impl Into<String>) -> Self {
        Self { step, finding: StepResult::Failed, text: text.into(), hint: Some(hint.into()), setting: None }
    }

    /// Names the setting that decides the step's problem.
    pub(crate) fn due_to(self, kind: PullSettingKind, name: impl ToString) -> Self {
        Self { setting: Some(PullSetting { kind, name: name.to_string() }), ..self }
    }

    pub(crate) fn skipped(step: Step, text: impl Into<String>) -> Self {
        Self { step, finding: StepResult::Skipped, text: text.into(), hint: None, setting: None }
    }
}
