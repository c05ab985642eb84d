//! Writers for the binary files in which Trivy finds packages. Each fills in only the fields that Trivy reads.

use std::{fs, io::Write, process::Command};

use cluster_tests::clients::{Python, run};
use flate2::{Compression, write::ZlibEncoder};
use serde_json::Value;

use super::{File, file};

const PAGE_BYTES: usize = 4096;

/// Runs a script that writes the file `out`, and returns that file.
fn written_by(python: &Python, script: &str, arguments: impl IntoIterator<Item = String>) -> Vec<u8> {
    let folder = tempfile::tempdir().unwrap();
    run(Command::new(python.programs().join("python3")).args(["-c", script]).args(arguments).current_dir(&folder));
    fs::read(folder.path().join("out")).unwrap()
}

pub fn sqlite(python: &Python, statements: String) -> Vec<u8> {
    written_by(python, "import sqlite3, sys; sqlite3.connect('out').executescript(sys.argv[1])", [statements])
}

/// Returns a ZIP file whose bytes depend only on `files`.
pub fn zip(python: &Python, files: &[File]) -> Vec<u8> {
    let script = "
import sys, zipfile
with zipfile.ZipFile('out', 'w') as archive:
    for path, content in zip(sys.argv[1::2], sys.argv[2::2]):
        archive.writestr(zipfile.ZipInfo(path), bytes.fromhex(content))";
    written_by(python, script, files.iter().flat_map(|(path, content)| [path.clone(), hex::encode(content)]))
}

/// Writes `bytes` at the offset `at`, and extends `file` with zeros as needed.
fn put(file: &mut Vec<u8>, at: usize, bytes: &[u8]) {
    file.resize(file.len().max(at + bytes.len()), 0);
    file[at..][..bytes.len()].copy_from_slice(bytes);
}

/// Encodes each number in `width` bytes.
fn little_endian(width: usize, numbers: &[usize]) -> Vec<u8> {
    numbers.iter().flat_map(|number| (*number as u64).to_le_bytes().into_iter().take(width)).collect()
}

#[derive(Clone, Copy)]
pub struct Rpm {
    pub name: &'static str,
    pub source: &'static str,
    pub epoch: u32,
    /// The version and the release, with a hyphen between them.
    pub version: &'static str,
    pub arch: &'static str,
    pub vendor: &'static str,
    pub module: &'static str,
}

impl Rpm {
    fn header(&self) -> Vec<u8> {
        const NUMBER: u32 = 4;
        const STRING: u32 = 6;
        let Self { name, source, epoch, version, arch, vendor, module } = *self;
        let source = format!("{source}-{version}.src.rpm");
        let (version, release) = version.split_once('-').unwrap();
        let tags = [1000, 1001, 1002, 1011, 1022, 1044, 5096];
        let (mut index, mut data) = (vec![[1003, NUMBER, 0, 1]], epoch.to_be_bytes().to_vec());
        for (tag, text) in tags.into_iter().zip([name, version, release, vendor, arch, &source, module]) {
            index.push([tag, STRING, data.len() as u32, 1]);
            data.extend(text.bytes().chain([0]));
        }
        let numbers = [index.len() as u32, data.len() as u32].into_iter().chain(index.concat());
        numbers.flat_map(u32::to_be_bytes).chain(data).collect()
    }
}

pub fn rpm_sqlite(python: &Python, packages: &[Rpm]) -> File {
    let row = |package: &Rpm| format!("INSERT INTO Packages(blob) VALUES (x'{}');", hex::encode(package.header()));
    let rows: String = packages.iter().map(row).collect();
    let statements = format!("CREATE TABLE Packages(hnum INTEGER PRIMARY KEY, blob BLOB); {rows}");
    file("var/lib/rpm/rpmdb.sqlite", sqlite(python, statements))
}

/// Returns a Berkeley DB file: a page of metadata, then a hash page and an overflow page for each package.
pub fn rpm_berkeley(packages: &[Rpm]) -> File {
    const MAGIC: usize = 0x0006_1561;
    const TYPE_AT: usize = 25;
    let (metadata_type, hash_type, overflow_type, pointer_type) = (8, 13, 7, 3);
    let mut pages = vec![0; (1 + 2 * packages.len()) * PAGE_BYTES];
    put(&mut pages, 12, &little_endian(4, &[MAGIC, 9, PAGE_BYTES, 0, 0, 2 * packages.len()]));
    pages[TYPE_AT] = metadata_type;
    for (page, header) in (1..).step_by(2).zip(packages.iter().map(Rpm::header)) {
        let (hash, overflow, pointer_at) = (page * PAGE_BYTES, (page + 1) * PAGE_BYTES, 64);
        put(&mut pages, hash + 20, &little_endian(2, &[2, 0, 0, 0, pointer_at]));
        put(&mut pages, hash + pointer_at, &little_endian(4, &[pointer_type, page + 1, header.len()]));
        put(&mut pages, overflow + 22, &[little_endian(2, &[header.len(), 0]), header].concat());
        (pages[hash + TYPE_AT], pages[overflow + TYPE_AT]) = (hash_type, overflow_type);
    }
    file("var/lib/rpm/Packages", pages)
}

/// Returns a file in rpm's own format, which SUSE uses: a page of 16-byte slots, then a page for each package.
pub fn rpm_ndb(packages: &[Rpm]) -> File {
    let record = |magic: &str, numbers: [usize; 3]| [magic.as_bytes(), &little_endian(4, &numbers)].concat();
    let mut pages = record("Slot", [0; 3]).repeat(PAGE_BYTES / 16);
    put(&mut pages, 0, &[record("RpmP", [0, 1, 1]), vec![0; 16]].concat());
    for (page, header) in (1..).zip(packages.iter().map(Rpm::header)) {
        put(&mut pages, (page + 1) * 16, &record("Slot", [page, page * PAGE_BYTES / 16, PAGE_BYTES / 16]));
        put(&mut pages, page * PAGE_BYTES, &[record("BlbS", [page, 0, header.len()]), header].concat());
    }
    file("usr/lib/sysimage/rpm/Packages.db", pages)
}

/// Returns an ELF file for x86-64 with one segment, which is also the section `section`.
fn elf(section: &str, content: &[u8]) -> Vec<u8> {
    let (segment_at, sections_at, names_at, content_at) = (64, 128, 320, 384);
    let names = format!("\0{section}\0");
    let mut elf = b"\x7fELF\x02\x01\x01".to_vec();
    put(&mut elf, 16, &little_endian(2, &[2, 62, 1]));
    put(&mut elf, 32, &little_endian(8, &[segment_at, sections_at]));
    put(&mut elf, 52, &little_endian(2, &[64, 56, 1, 64, 3, 2]));
    let headers = [
        (segment_at, [1, 6], [content_at, content_at, content_at, content.len(), content.len()]),
        (sections_at + 64, [1, 1], [3, content_at, content_at, content.len(), 0]),
        (sections_at + 128, [0, 3], [0, 0, names_at, names.len(), 0]),
    ];
    for (at, narrow, wide) in headers {
        put(&mut elf, at, &[little_endian(4, &narrow), little_endian(8, &wide)].concat());
    }
    put(&mut elf, names_at, names.as_bytes());
    put(&mut elf, content_at, content);
    elf
}

/// Returns a program with Go's build information. `modules` has the lines that `go version -m` prints.
pub fn go_program(go_version: &str, modules: &str) -> Vec<u8> {
    let mut information = b"\xff Go buildinf:\x08\x02".to_vec();
    information.resize(32, 0);
    // Go skips 16 bytes on either side of the modules. Each text follows its length, here a varint of two bytes.
    for text in [go_version, &format!("{0}{modules}{0}", "-".repeat(16))] {
        information.extend([text.len() as u8 | 0x80, (text.len() >> 7) as u8].into_iter().chain(text.bytes()));
    }
    elf(".go.buildinfo", &information)
}

/// Returns a program with the list of crates that `cargo auditable` embeds.
pub fn rust_program(crates: &Value) -> Vec<u8> {
    let mut encoder = ZlibEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(crates.to_string().as_bytes()).unwrap();
    elf(".dep-v0", &encoder.finish().unwrap())
}
