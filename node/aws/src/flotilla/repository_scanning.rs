//! The operation that says how one repository is scanned and gated.

use super::ScanGate;
use crate::{operation::operation, shape::shapes, validate};

operation!(
    /// Describes the settings that apply to a repository, wherever they were made. Requires the permission
    /// `ecr:DescribeImageScanFindings`, because a reader of findings must know what was looked for.
    Flotilla::DescribeRepositoryScanning(DescribeRepositoryScanningInput) -> RepositoryScanning,
    check = |input| validate::repository_name("repositoryName", &input.repository_name)
);

shapes! {
    DescribeRepositoryScanningInput {
        repository_name: String,
    }

    RepositoryScanning {
        /// `BASIC` or `ENHANCED`.
        scan_type: String,
        /// `SCAN_ON_PUSH`, `CONTINUOUS_SCAN` or `MANUAL`. A gate scans whatever this says.
        scan_frequency: String,
        /// The filters of the registry's scanning rules that cause this frequency.
        applied_filters: Vec<String>,
        /// The repository's own setting, which counts only with basic scanning.
        scan_on_push: bool,
        /// The gates that cover the repository, with only the acceptances that hold in it now.
        gates: Vec<ScanGate>,
        + /// Why the cluster cannot scan at all.
        missing_scanner: String,
    }
}
