use std::{
    fs::{self, File},
    io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::PoisonError,
    time::{Duration, SystemTime},
};

use flotilla_base::ByteLen;
use flotilla_oci::Digest;
use flotilla_registry::{
    document::ScanType,
    scan::{Coverage, Report},
};
use flotilla_runtime::{ByteStream, Host};

use crate::{
    Database, DatabaseKind, ScanError, ScanningConfig, Workspace, canary, database, java, report, sandbox,
    trivy::{OFFLINE, Trivy},
    workspace::remove_folder,
};

/// How far a database's build time may lie in the future. One with a later time would keep newer ones out.
const MAX_FUTURE: Duration = Duration::from_secs(3600);

/// This node's Trivy and its databases. It does one thing at a time, in a [`Workspace`].
pub struct Scanner {
    host: Host,
    folder: PathBuf,
    trivy: Trivy,
    workspace: Workspace,
    /// The workspace for encrypted images. Trivy needs plain files, which must not reach a disk.
    in_memory: Workspace,
    has_landlock: bool,
    version: String,
    /// When the program's file was last modified, at the time it reported its version.
    modified: Option<SystemTime>,
    vulnerabilities: Option<Database>,
    java: Option<Database>,
}

/// The result of matching an SBOM against the database.
pub struct Matched {
    pub report: Report,
    pub coverage: Coverage,
}

impl Scanner {
    /// Checks that `program` runs in the sandbox, and opens the databases in `folder`. `reserve` is the free space that
    /// the scanner leaves on the disk.
    ///
    /// # Errors
    /// Fails if the program does not run, or if the folder cannot be used.
    pub async fn open(
        host: &Host,
        config: &ScanningConfig,
        program: PathBuf,
        folder: &Path,
        reserve: ByteLen,
    ) -> Result<Self, ScanError> {
        let folder = std::path::absolute(folder)?;
        let workspace = Workspace::new(folder.join("work"), host.blocking, config.max_disk, reserve);
        fs::create_dir_all(&folder)?;
        // The name is unique on this machine, and the same after a restart, which removes what a crash left.
        let name = fs::metadata(&folder).map(|found| format!("flotilla-scan-{:x}-{:x}", found.dev(), found.ino()))?;
        let root = std::path::absolute(config.memory_dir.join(name))?;
        let in_memory = Workspace::new(root, host.blocking, config.max_disk, ByteLen(0));
        if let Err(error) = in_memory.remove().await {
            tracing::warn!(%error, "failed to clean scanning.memory_dir");
        }
        let modified = modified(&program);
        let trivy = Trivy { program, config: config.clone() };
        workspace.reset(&[]).await?;
        let output = trivy.run(&workspace, &[], "--version").await?;
        let has_landlock = !output.stderr.contains(sandbox::NO_LANDLOCK);
        let version = String::from_utf8_lossy(&output.stdout).chars().take_while(|c| *c != '\n').take(64).collect();
        let newest = |kind: DatabaseKind| {
            database::installed(kind, &folder.join(kind.folder())).into_iter().max_by_key(|found| found.built_at)
        };
        let (vulnerabilities, java) = (newest(DatabaseKind::Vulnerabilities), newest(DatabaseKind::Java));
        let mut scanner = Self {
            host: host.clone(),
            folder,
            trivy,
            workspace,
            in_memory,
            has_landlock,
            version,
            modified,
            vulnerabilities,
            java,
        };
        if let Some(database) = &scanner.vulnerabilities
            && let Err(error) = scanner.check(database).await
        {
            tracing::warn!(%error, "the stored vulnerability database failed its check, and will be unpacked again");
            scanner.vulnerabilities = None;
        }
        Ok(scanner)
    }

    pub fn has_landlock(&self) -> bool {
        self.has_landlock
    }

    /// Describes the tools that decide which packages an SBOM lists.
    pub fn sbom_maker(&self) -> String {
        format!("{}{}", self.version, if self.java.is_some() { ", with the Java index" } else { "" })
    }

    /// Returns whether the disk has free space beyond its reserve.
    pub fn has_room(&self) -> bool {
        !matches!(self.workspace.check_room(ByteLen(0)), Err(ScanError::DiskFull))
    }

    /// Returns whether this scanner runs `program`, and no upgrade has replaced that file.
    pub fn runs(&self, program: &Path) -> bool {
        self.trivy.program == program && self.modified == modified(program)
    }

    pub fn database(&self, kind: DatabaseKind) -> Option<&Database> {
        if kind == DatabaseKind::Java { self.java.as_ref() } else { self.vulnerabilities.as_ref() }
    }

    /// Unpacks and checks the database in `archive`, whose digest is `layer`, and then uses it instead of the current
    /// one.
    ///
    /// # Errors
    /// Fails if the database is damaged, empty or older than the current one, which then stays in use.
    pub async fn install(&mut self, kind: DatabaseKind, layer: Digest, archive: ByteStream) -> Result<(), ScanError> {
        self.workspace.reset(&[]).await?;
        self.workspace.download("archive", archive).await?.map_err(io::Error::other)?;
        let parent = self.folder.join(kind.folder());
        let (staged, workspace) = (parent.join("staged"), self.workspace.clone());
        let unpack = move || {
            remove_folder(&staged)?;
            database::unpack(kind, &workspace.path("archive"), &staged, &workspace)?;
            Database::open(kind, layer, staged)
        };
        let checked = async {
            let new = self.host.blocking.run(unpack).await?;
            self.check_age(&new)?;
            match kind {
                DatabaseKind::Vulnerabilities => self.check(&new).await?,
                DatabaseKind::Java => self.check_java(&new).await?,
            }
            Ok::<_, ScanError>(new)
        };
        let (checked, staged) = (checked.await, parent.join("staged"));
        let switch = move || match checked {
            Ok(new) => Ok(switch_to(new, &parent)?),
            Err(error) => {
                remove_folder(&staged)?;
                Err(error)
            }
        };
        let new = Some(self.host.blocking.run(switch).await?);
        *(if kind == DatabaseKind::Java { &mut self.java } else { &mut self.vulnerabilities }) = new;
        Ok(())
    }

    pub fn workspace(&self, is_encrypted: bool) -> &Workspace {
        if is_encrypted { &self.in_memory } else { &self.workspace }
    }

    /// Empties a workspace, so that the caller can add an image to it.
    ///
    /// # Errors
    /// Fails if the disk does.
    pub async fn empty(&self, workspace: &Workspace) -> Result<(), ScanError> {
        workspace.reset(&self.java.iter().collect::<Vec<_>>()).await
    }

    /// Deletes the files of the last scan.
    ///
    /// # Errors
    /// Fails if the disk does.
    pub async fn clean_up(&self) -> Result<(), ScanError> {
        let removed = self.in_memory.remove().await;
        self.workspace.reset(&[]).await.and(removed)
    }

    /// Returns the CycloneDX SBOM of the image in the workspace.
    ///
    /// # Errors
    /// Fails if Trivy does, or if it exceeds a limit.
    pub async fn make_sbom(&self, workspace: &Workspace) -> Result<Vec<u8>, ScanError> {
        let arguments = format!("image {OFFLINE} --input image --format cyclonedx");
        Ok(self.trivy.run(workspace, &self.java.iter().collect::<Vec<_>>(), &arguments).await?.stdout)
    }

    /// Matches an SBOM against the vulnerability database.
    ///
    /// # Errors
    /// Fails if there is no database, if Trivy fails, or if it exceeds a limit.
    pub async fn find_vulnerabilities(&self, workspace: &Workspace, sbom: &[u8]) -> Result<Matched, ScanError> {
        let database = self.vulnerabilities.as_ref().ok_or_else(|| ScanError::Database("there is none".to_owned()))?;
        let mut matched = self.match_sbom(workspace, database, sbom.to_vec()).await?;
        let (Coverage::Full | Coverage::EndOfLife, Some(os)) = (&matched.coverage, &matched.report.os) else {
            return Ok(matched);
        };
        let known_releases = || database.known_releases.lock().unwrap_or_else(PoisonError::into_inner);
        let is_known = has_os_findings(&matched) || known_releases().contains(os) || {
            let sbom = sbom.to_vec();
            let canary = self.host.blocking.run(move || canary::for_sbom(&sbom)).await?;
            has_os_findings(&self.match_sbom(workspace, database, canary).await?)
        };
        if is_known {
            known_releases().insert(os.clone());
        } else {
            matched.coverage = Coverage::Unsupported(format!("The vulnerability database has no advisories for {os}."));
        }
        Ok(matched)
    }

    async fn match_sbom(
        &self,
        workspace: &Workspace,
        database: &Database,
        sbom: Vec<u8>,
    ) -> Result<Matched, ScanError> {
        workspace.reset(&[database]).await?;
        workspace.write("input/sbom.json", sbom).await?;
        let arguments = format!("sbom {OFFLINE} --scanners vuln --list-all-pkgs --format json sbom.json");
        let (output, now) = (self.trivy.run(workspace, &[database], &arguments).await?, self.host.clock.now());
        let (report, coverage) = self.host.blocking.run(move || report::parse(&output.stdout, now)).await?;
        Ok(Matched { report, coverage })
    }

    /// Checks that Trivy can read the database, and finds well-known vulnerabilities in it.
    async fn check(&self, database: &Database) -> Result<(), ScanError> {
        for canary in canary::for_database() {
            match self.match_sbom(&self.workspace, database, canary).await {
                Ok(matched) if has_os_findings(&matched) => return Ok(()),
                Ok(_) => {}
                Err(error @ ScanError::Failed(_)) => return Err(ScanError::Database(error.to_string())),
                Err(error) => return Err(error),
            }
        }
        Err(ScanError::Database("it has no advisory for common packages of Debian 12 or Alpine 3.18".to_owned()))
    }

    /// Checks that Trivy can look up a JAR in a Java index.
    async fn check_java(&self, index: &Database) -> Result<(), ScanError> {
        self.workspace.reset(&[index]).await?;
        self.workspace.write("input/files/app.jar", java::CANARY.to_vec()).await?;
        let arguments = format!("rootfs {OFFLINE} --format cyclonedx files");
        match self.trivy.run(&self.workspace, &[index], &arguments).await {
            Ok(sbom) if String::from_utf8_lossy(&sbom.stdout).contains(java::CANARY_PACKAGE) => Ok(()),
            Ok(_) | Err(ScanError::Failed(_)) => {
                Err(ScanError::Database("Trivy cannot read the Java index".to_owned()))
            }
            Err(error) => Err(error),
        }
    }

    fn check_age(&self, new: &Database) -> Result<(), ScanError> {
        let refusal = match self.database(new.kind) {
            _ if new.built_at.since(self.host.clock.now()) > MAX_FUTURE => "which is in the future",
            Some(current) if new.built_at <= current.built_at => "which is not after the one in use",
            _ => return Ok(()),
        };
        Err(ScanError::Database(format!("it was built at {}, {refusal}", new.built_at.to_rfc3339())))
    }
}

fn modified(file: &Path) -> Option<SystemTime> {
    file.metadata().and_then(|metadata| metadata.modified()).ok()
}

fn has_os_findings(matched: &Matched) -> bool {
    matched.report.findings(ScanType::Basic).next().is_some()
}

/// Moves a checked database to its final folder below `parent`, and then deletes all others. After a crash, the newest
/// folder with a final name is therefore complete.
#[expect(clippy::disallowed_methods, reason = "the folder is synced after the rename")]
fn switch_to(staged: Database, parent: &Path) -> io::Result<Database> {
    let folder = parent.join(staged.layer.to_string().replace(':', "-"));
    remove_folder(&folder)?;
    fs::rename(&staged.folder, &folder)?;
    File::open(parent)?.sync_all()?;
    for other in fs::read_dir(parent)?.flatten().filter(|entry| entry.path() != folder) {
        if let Err(error) = remove_folder(&other.path()) {
            tracing::warn!(%error, "failed to delete an old vulnerability database");
        }
    }
    Ok(Database { folder, ..staged })
}
