//! Layers with the files from which Trivy learns an image's operating system and packages.

use std::{fs, process::Command};

use bytes::Bytes;
use tempfile::TempDir;

use super::gzip;
use crate::{
    Content, Image,
    clients::{Tool, run},
};

/// A Debian package: its name, its source package and its version.
pub type Package<'a> = (&'a str, &'a str, &'a str);

pub const OLD_GLIBC: Package<'static> = ("libc6", "glibc", "2.36-9+deb12u1");
pub const NEW_GLIBC: Package<'static> = ("libc6", "glibc", "2.36-9+deb12u9");
pub const ZLIB: Package<'static> = ("zlib1g", "zlib", "1:1.2.13.dfsg-1");

/// Returns a layer of text files, each given as its path and its content.
pub fn layer(files: &[(&str, &str)]) -> Content {
    let files: Vec<_> = files.iter().map(|(name, text)| (*name, 0o644, Bytes::from((*text).to_owned()))).collect();
    Content::files(&files)
}

pub fn debian(release: &str, packages: &[Package<'_>]) -> Content {
    let paragraph = |(name, source, version): &Package<'_>| {
        format!(
            "Package: {name}\nStatus: install ok installed\nSource: {source}\nVersion: {version}\nArchitecture: amd64\n\
             Maintainer: Debian <packages@lists.debian.org>\n\n"
        )
    };
    let status: String = packages.iter().map(paragraph).collect();
    layer(&[("etc/debian_version", release), ("var/lib/dpkg/status", &status)])
}

/// Returns a Debian 12 image with one critical finding, CVE-2023-4911. Images with other seeds have other digests.
pub fn with_old_glibc(seed: u64) -> Image {
    Image::of_layers(seed, vec![debian("12.1", &[OLD_GLIBC])])
}

pub fn alpine() -> Content {
    let installed = "P:libssl3\nV:3.1.1-r1\nA:x86_64\no:openssl\n\n";
    layer(&[("etc/alpine-release", "3.18.2\n"), ("lib/apk/db/installed", installed)])
}

/// Returns a layer of Amazon Linux 2023, whose package database is written by `rpmbuild` and the `rpm` beside it.
pub fn amazon_linux(rpmbuild: &Tool) -> Content {
    let folder = TempDir::new().expect("a temporary folder");
    let spec = "Name: curl\nVersion: 8.0.1\nRelease: 1.amzn2023\nSummary: -\nLicense: MIT\nVendor: Amazon Linux\n\
                BuildArch: noarch\n%description\n%files\n";
    fs::write(folder.path().join("curl.spec"), spec).expect("a file for rpmbuild");
    let command = |program: &str| {
        let mut command = Command::new(rpmbuild.0.with_file_name(program));
        command.env("HOME", folder.path()).current_dir(folder.path());
        command
    };
    run(command("rpmbuild").args(["-bb", "curl.spec"]));
    let package = "rpmbuild/RPMS/noarch/curl-8.0.1-1.amzn2023.noarch.rpm";
    run(command("rpm").args(["-i", "--justdb", "--nodeps", package, "--dbpath"]).arg(folder.path().join("db")));
    let database = fs::read(folder.path().join("db/rpmdb.sqlite")).expect("rpm's database");
    let release = Bytes::from_static(b"Amazon Linux release 2023 (Amazon Linux)\n");
    Content::files(&[("etc/system-release", 0o644, release), ("var/lib/rpm/rpmdb.sqlite", 0o644, database.into())])
}

pub fn python() -> Content {
    let metadata = "Metadata-Version: 2.1\nName: PyYAML\nVersion: 5.3\n";
    layer(&[("usr/lib/python3/site-packages/PyYAML-5.3.dist-info/METADATA", metadata)])
}

pub fn npm() -> Content {
    layer(&[("app/node_modules/lodash/package.json", r#"{"name": "lodash", "version": "4.17.20"}"#)])
}

/// Returns a small compressed layer with one executable file, which consists of `mib` MiB of the byte `fill`.
pub fn bomb(path: &str, fill: u8, mib: usize) -> Content {
    repeated_bomb(&[path.to_owned()], fill, mib)
}

/// Like [`bomb`], but with the same file at each of `paths`.
pub fn repeated_bomb(paths: &[String], fill: u8, mib: usize) -> Content {
    // A gzip file may consist of several compressed parts, so one compressed MiB can be repeated.
    let content = gzip(&vec![fill; 1 << 20]).repeat(mib);
    let file = |path: &String| {
        let mut header = tar::Header::new_gnu();
        header.set_path(path).expect("a short path");
        header.set_size((mib as u64) << 20);
        header.set_mode(0o755);
        header.set_cksum();
        [gzip(header.as_bytes()), content.clone()].concat()
    };
    Content::from_bytes(paths.iter().flat_map(file).chain(gzip(&[0; 1024])).collect::<Vec<u8>>())
}

/// Returns a compressed layer with a million empty files, in which each of a thousand names occurs a thousand times.
pub fn million_files() -> Content {
    let header = |number| {
        let mut header = tar::Header::new_gnu();
        header.set_path(format!("files/{number}")).expect("a short path");
        header.set_size(0);
        header.set_cksum();
        *header.as_bytes()
    };
    let thousand: Vec<u8> = (0..1000).flat_map(header).collect();
    Content::from_bytes([gzip(&thousand).repeat(1000), gzip(&[0; 1024])].concat())
}
