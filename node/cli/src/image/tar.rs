//! Reads and writes the subset of tar (POSIX.1-2001) that image archives need: regular files, by name. Archives are
//! never unpacked. Content is read by offset, so a name in an archive never becomes a path on disk.
//!
//! The `tar` crate encodes and decodes the header blocks. Its entry iterator is not used: it reads long names and PAX
//! headers of any size into memory, does not notice a truncated file when it seeks, and trusts the size field of a
//! link.

use std::{
    collections::BTreeMap,
    io::{self, Read, Seek, SeekFrom},
};

use tar::{
    EntryType::{self, *},
    Header,
};

const BLOCK: usize = 512;
/// The largest file size that fits in the header's eleven octal digits.
const LEN_MAX: u64 = (1 << 33) - 1;
const NAME_MAX: usize = 100;
/// Maximum size of a long name or an extended header.
const META_MAX: u64 = 64 << 10;
/// Maximum number of files in an archive. This is enough for ten thousand images.
const FILES_MAX: usize = 200_000;

/// The offset and length of a file's content within an archive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Extent {
    pub(super) at: u64,
    pub(super) len: u64,
}

/// Returns the header blocks that precede a file's content.
pub(super) fn header(name: &str, len: u64) -> Vec<u8> {
    let mut records = String::new();
    if name.len() > NAME_MAX {
        records += &record("path", name);
    }
    if len > LEN_MAX {
        records += &record("size", &len.to_string());
    }
    let mut header = Vec::with_capacity(BLOCK);
    if !records.is_empty() {
        header.extend(block("pax", XHeader, records.len() as u64).as_bytes());
        header.extend(records.as_bytes());
        header.extend(padding(records.len() as u64));
    }
    header.extend(block(name, Regular, if len > LEN_MAX { 0 } else { len }).as_bytes());
    header
}

/// Returns the zeros that pad content of `len` bytes to a full block.
pub(super) fn padding(len: u64) -> Vec<u8> {
    vec![0; (len.next_multiple_of(BLOCK as u64) - len) as usize]
}

/// Returns the two zero blocks that end an archive.
pub(super) fn end() -> Vec<u8> {
    vec![0; 2 * BLOCK]
}

/// Formats a pax record, `<length> <key>=<value>\n`. The length includes its own digits.
fn record(key: &str, value: &str) -> String {
    let rest = key.len() + value.len() + 3;
    let mut len = rest + 1;
    while len != rest + len.to_string().len() {
        len = rest + len.to_string().len();
    }
    format!("{len} {key}={value}\n")
}

fn block(name: &str, kind: EntryType, len: u64) -> Header {
    let mut header = Header::new_ustar();
    // Copy the name directly, because `set_path` would refuse a long name. Truncating it is safe, because the preceding
    // PAX header has the whole name.
    let name = &name.as_bytes()[..name.len().min(NAME_MAX)];
    header.as_old_mut().name[..name.len()].copy_from_slice(name);
    header.set_mode(0o644);
    header.set_uid(0);
    header.set_gid(0);
    header.set_size(len);
    // The modification time is zero, so that the same images always yield the same archive.
    header.set_mtime(0);
    header.set_entry_type(kind);
    header.set_cksum();
    // Convert the checksum to its traditional form: six digits, a NUL and a space. The `tar` crate writes seven digits
    // and a NUL.
    header.as_old_mut().cksum[0] = b' ';
    header.as_old_mut().cksum.rotate_left(1);
    header
}

fn has_valid_checksum(header: &Header) -> bool {
    let mut expected = header.clone();
    expected.set_cksum();
    header.cksum().ok() == expected.cksum().ok()
}

/// Lists the regular files, and symbolic links to them, whose names `wanted` accepts. If a name occurs twice, the last
/// entry wins, as in tar.
///
/// # Errors
/// Fails if the file cannot be read, is not a tar archive, or is truncated.
pub(super) fn list(mut file: impl Read + Seek, wanted: impl Fn(&str) -> bool) -> io::Result<BTreeMap<String, Extent>> {
    let bad = |why: &str| io::Error::new(io::ErrorKind::InvalidData, why.to_owned());
    let end = file.seek(SeekFrom::End(0))?;
    let (mut files, mut links) = (BTreeMap::new(), Vec::new());
    let (mut at, mut long_name, mut long_len) = (0, None, None);
    while at < end {
        file.seek(SeekFrom::Start(at))?;
        let mut header = Header::new_old();
        file.read_exact(header.as_mut_bytes())?;
        if header.as_bytes() == &[0; BLOCK] {
            break;
        }
        if !has_valid_checksum(&header) {
            return Err(bad(if at == 0 {
                "it is not a tar archive; a compressed archive has to be decompressed first"
            } else {
                "it is damaged"
            }));
        }
        let kind = header.entry_type();
        let is_file = matches!(kind, Regular | Continuous);
        let len = match kind {
            // Links, devices and folders have no content, whatever their size field says.
            Link | Symlink | Char | Block | Directory | Fifo => 0,
            _ => size(&header).ok_or_else(|| bad("it is damaged"))?,
        };
        let len = if is_file { long_len.take().unwrap_or(len) } else { len };
        let begin = at + BLOCK as u64;
        let behind = len.checked_next_multiple_of(BLOCK as u64).and_then(|len| begin.checked_add(len));
        at = behind.filter(|_| len <= end.saturating_sub(begin)).ok_or_else(|| bad("it is truncated"))?;
        if matches!(kind, XHeader | XGlobalHeader | GNULongLink | GNULongName) {
            if len > META_MAX {
                return Err(bad("a name in it is too long"));
            }
            let mut meta = vec![0; len as usize];
            file.read_exact(&mut meta)?;
            if kind == GNULongName {
                long_name = Some(text(&meta));
            }
            // Global (`g`) headers contain nothing that is needed here, so only per-file (`x`) records are read.
            for (key, value) in records(&meta).into_iter().filter(|_| kind == XHeader) {
                match key.as_str() {
                    "path" => long_name = Some(value),
                    "size" => long_len = Some(value.parse().map_err(|_| bad("it is damaged"))?),
                    _ => {}
                }
            }
            continue;
        }
        // A ustar header may store the first part of a long path in a separate prefix field. The `tar` crate reads that
        // field only if the header's version is "00", so overwrite the version.
        header.as_mut_bytes()[263..265].copy_from_slice(b"00");
        let name = long_name.take().unwrap_or_else(|| text(&header.path_bytes()));
        let name = name.strip_prefix("./").unwrap_or(&name);
        match kind {
            _ if !wanted(name) => {}
            Symlink => links.push((name.to_owned(), resolve_link(name, &text(&header.as_old().linkname)))),
            _ if is_file => {
                files.insert(name.to_owned(), Extent { at: begin, len });
            }
            _ => {}
        }
        if files.len() + links.len() > FILES_MAX {
            return Err(bad("there are too many files in it"));
        }
        if !is_file {
            long_len = None;
        }
    }
    for (name, to) in links {
        // A link is resolved only among the archive's own files, so it cannot lead outside.
        if let Some(place) = files.get(&to).copied() {
            files.entry(name).or_insert(place);
        }
    }
    Ok(files)
}

/// Resolves the target `to` of the link `name` to a path within the archive.
fn resolve_link(name: &str, to: &str) -> String {
    let mut parts: Vec<&str> = name.split('/').collect();
    parts.pop();
    for part in to.split('/') {
        match part {
            "" | "." => {}
            ".." => {
                parts.pop();
            }
            part => parts.push(part),
        }
    }
    parts.join("/")
}

fn text(bytes: &[u8]) -> String {
    let end = bytes.iter().position(|byte| *byte == 0).unwrap_or(bytes.len());
    String::from_utf8_lossy(&bytes[..end]).into_owned()
}

/// Parses the size field of a header. The field holds octal digits, or GNU's binary form for larger values.
fn size(header: &Header) -> Option<u64> {
    match &header.as_old().size {
        field if text(field).trim_matches(' ').is_empty() => Some(0),
        [..0x80, ..] | [0x80, 0, 0, 0, ..] => header.entry_size().ok(),
        // Reject sizes beyond 64 bits, which the `tar` crate would silently truncate.
        _ => None,
    }
}

/// Parses PAX records, using the length that starts each record. `tar::PaxExtensions` is not used, because it splits at
/// newlines, and a value may contain newlines.
fn records(mut meta: &[u8]) -> Vec<(String, String)> {
    let mut records = Vec::new();
    while let Some(space) = meta.iter().position(|byte| *byte == b' ') {
        let len = str::from_utf8(&meta[..space]).ok().and_then(|len| len.parse::<usize>().ok());
        let Some(record) = len.and_then(|len| meta.get(space + 1..len)) else { break };
        meta = &meta[space + 1 + record.len()..];
        let record = String::from_utf8_lossy(record);
        if let Some((key, value)) = record.trim_end_matches('\n').split_once('=') {
            records.push((key.to_owned(), value.to_owned()));
        }
    }
    records
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;

    use super::*;

    fn archive(files: &[(&str, &[u8])]) -> Vec<u8> {
        let mut archive = Vec::new();
        for (name, bytes) in files {
            archive.extend(header(name, bytes.len() as u64));
            archive.extend(*bytes);
            archive.extend(padding(bytes.len() as u64));
        }
        archive.extend(end());
        archive
    }

    #[test]
    fn written_entries_are_listed_again() {
        let long = format!("blobs/sha512/{}", "a".repeat(128));
        let files: [(&str, &[u8]); 4] = [("index.json", b"{}"), (&long, &[7; 1000]), ("empty", b""), ("./a", b"x")];
        let archive = archive(&files);
        assert_eq!(archive.len() % BLOCK, 0);
        let found = list(Cursor::new(&archive), |_| true).unwrap();
        assert_eq!(found.len(), files.len());
        for (name, bytes) in files {
            let Extent { at, len } = found[name.trim_start_matches("./")];
            assert_eq!(&archive[at as usize..(at + len) as usize], bytes, "{name}");
        }
        assert_eq!(list(Cursor::new(&archive), |name| name == "a").unwrap().len(), 1);
    }

    #[test]
    fn headers_encode_very_large_file_sizes() {
        let len = LEN_MAX + 5;
        let head = header("a", len);
        assert_eq!(records(&head[BLOCK..2 * BLOCK]), [("size".to_owned(), len.to_string())]);
        let number = |field: &[u8; 12]| {
            let mut header = Header::new_gnu();
            header.as_old_mut().size = *field;
            size(&header)
        };
        assert_eq!(number(&[0; 12]), Some(0));
        let mut binary = [0; 12];
        binary[0] = 0x80;
        binary[4..].copy_from_slice(&len.to_be_bytes());
        assert_eq!(number(&binary), Some(len));
        assert_eq!(number(&[0x80, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]), None);
        for len in [1, 90, 96, 97, 98, 995, 996] {
            let record = record("path", &"a".repeat(len));
            assert!(record.starts_with(&format!("{} ", record.len())), "{record}");
        }
    }

    #[test]
    fn symlinks_resolve_only_within_the_archive() {
        let link = |name: &str, to: &str| {
            let mut link = block(name, Symlink, 0);
            link.set_link_name_literal(to).unwrap();
            link.set_cksum();
            link.as_bytes().to_vec()
        };
        let mut bytes =
            [link("b/layer.tar", "../a/layer.tar"), link("c", "/etc/passwd"), link("d", "../../b")].concat();
        bytes.extend(archive(&[("a/layer.tar", b"x"), ("../e", b"y")]));
        let found = list(Cursor::new(bytes), |_| true).unwrap();
        assert_eq!(found["b/layer.tar"], found["a/layer.tar"]);
        assert_eq!(found.keys().collect::<Vec<_>>(), ["../e", "a/layer.tar", "b/layer.tar"]);
    }

    #[test]
    fn the_bytes_of_a_header_are_stable() {
        let head = header("a", 1);
        assert_eq!(head[100..157], *b"0000644\x000000000\x000000000\x0000000000001\x0000000000000\x00006077\x00 0");
        assert_eq!(head[257..265], *b"ustar\x0000");
    }

    #[test]
    fn oversized_extension_headers_are_refused() {
        for kind in [XHeader, XGlobalHeader, GNULongLink, GNULongName] {
            let mut bytes = block("long", kind, META_MAX + 1).as_bytes().to_vec();
            bytes.resize(2 * META_MAX as usize, 0);
            assert_eq!(list(Cursor::new(bytes), |_| true).unwrap_err().to_string(), "a name in it is too long");
        }
    }

    #[test]
    fn the_size_field_of_a_link_is_ignored() {
        let bytes = [block("link", Link, 1000).as_bytes().as_slice(), &archive(&[("a", b"x")])].concat();
        assert_eq!(list(Cursor::new(bytes), |_| true).unwrap()["a"], Extent { at: 2 * BLOCK as u64, len: 1 });
    }

    #[test]
    fn invalid_and_truncated_archives_are_rejected() {
        let intact = archive(&[("a", &[1; 2000])]);
        for bad in [b"not at all".repeat(100), intact[..1000].to_vec(), intact[..300].to_vec()] {
            assert!(list(Cursor::new(bad), |_| true).is_err());
        }
        let mut damaged = intact;
        damaged[0] = b'b';
        assert!(list(Cursor::new(damaged), |_| true).is_err());
        assert_eq!(list(Cursor::new(end()), |_| true).unwrap(), BTreeMap::new());
    }
}
