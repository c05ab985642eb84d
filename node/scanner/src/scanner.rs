use std::{
    fs::{self, File},
    io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use flotilla_base::ByteLen;
use flotilla_oci::Digest;
use flotilla_runtime::{ByteStream, Host};

use crate::{
    Database, DatabaseKind, Matched, ScanError, ScanningConfig, Workspace, canary, database, java, report, sandbox,
    trivy::{OFFLINE, Trivy},
    workspace::remove_folder,
};

/// How far a database's build time may lie in the future. One with a later time would keep newer ones out.
const MAX_FUTURE: Duration = Duration::from_secs(3600);

const MATCH_SBOM: &str = "sbom sbom.json --cache-backend memory";

/// This node's Trivy and its databases. It does one thing at a time, in a [`Workspace`].
pub struct Scanner {
    host: Host,
    folder: PathBuf,
    pub(crate) trivy: Trivy,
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
        let version = String::from_utf8_lossy(&output.read(&workspace).await?)
            .chars()
            .take_while(|c| *c != '\n')
            .take(64)
            .collect();
        check_version(&trivy, &workspace).await?;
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

    pub(crate) fn workspace(&self, is_encrypted: bool) -> &Workspace {
        if is_encrypted { &self.in_memory } else { &self.workspace }
    }

    /// Deletes the files of the last scan.
    ///
    /// # Errors
    /// Fails if the disk does.
    pub async fn clean_up(&self) -> Result<(), ScanError> {
        let removed = self.in_memory.remove().await;
        self.workspace.reset(&[]).await.and(removed)
    }

    /// Runs a `command` of Trivy that reports vulnerabilities, in a workspace that has `databases`.
    pub(crate) async fn report(
        &self,
        workspace: &Workspace,
        databases: &[&Database],
        command: &str,
    ) -> Result<Matched, ScanError> {
        let arguments = format!("{command} {OFFLINE} --scanners vuln --list-all-pkgs --format json");
        let (output, now) = (self.trivy.run(workspace, databases, &arguments).await?, self.host.clock.now());
        self.host.blocking.run(move || report::parse(output.stdout, now)).await
    }

    /// Returns whether `database`, which must be in the workspace, has an advisory for a package of `canary`.
    pub(crate) async fn detects(
        &self,
        workspace: &Workspace,
        database: &Database,
        canary: Vec<u8>,
    ) -> Result<bool, ScanError> {
        workspace.write("input/sbom.json", canary).await?;
        Ok(self.report(workspace, &[database], MATCH_SBOM).await?.has_os_findings())
    }

    /// Checks that Trivy can read the database, and finds well-known vulnerabilities in it.
    async fn check(&self, database: &Database) -> Result<(), ScanError> {
        self.workspace.reset(&[database]).await?;
        for canary in canary::for_database() {
            match self.detects(&self.workspace, database, canary).await {
                Ok(true) => return Ok(()),
                Ok(false) => {}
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
        let arguments = format!("rootfs {OFFLINE} --cache-backend memory --format cyclonedx files");
        let sbom = async { self.trivy.run(&self.workspace, &[index], &arguments).await?.read(&self.workspace).await };
        match sbom.await {
            Ok(sbom) if String::from_utf8_lossy(&sbom).contains(java::CANARY_PACKAGE) => Ok(()),
            Ok(_) | Err(ScanError::Failed(_) | ScanError::NoJavaIndex) => {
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

/// Checks that Trivy opens its database only for reading. Its version does not tell, because some builds report none.
async fn check_version(trivy: &Trivy, workspace: &Workspace) -> Result<(), ScanError> {
    workspace.write("input/cache/db/metadata.json", br#"{"Version":2}"#.to_vec()).await?;
    workspace.write("input/cache/db/trivy.db", Vec::new()).await?;
    match trivy.run(workspace, &[], &format!("{MATCH_SBOM} {OFFLINE}")).await {
        Err(ScanError::TooOld) => Err(ScanError::TooOld),
        // The empty database makes every other version fail in another way.
        _ => Ok(()),
    }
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
