//! Parses the `Range` header of downloads and the `Content-Range` header of upload chunks.

use flotilla_base::ByteRange;

/// Maximum number of ranges in one request. This is as many as podman requests at once when it pulls parts of a
/// `zstd:chunked` layer. If a request is refused with status 400, podman retries with fewer ranges.
const MAX_RANGES: usize = 1024;

/// The part of a body that a `Range` header requests.
#[derive(Debug, PartialEq, Eq)]
pub enum RangeRequest {
    /// Serve the complete body, because the header is malformed or may be ignored.
    FullBody,
    /// One or more non-empty, non-overlapping ranges, in the order of the request.
    Ranges(Vec<ByteRange>),
    Unsatisfiable,
    TooMany,
}

/// Parses a `Range` header for a body of `len` bytes.
///
/// If any ranges overlap, the result is the complete body, which HTTP allows. No legitimate client sends such ranges,
/// and they would make the node read the same bytes repeatedly.
///
/// Adjacent ranges are never merged, because podman expects one part of the response for each range, in order.
pub fn parse(header: &str, len: u64) -> RangeRequest {
    let Some((unit, specs)) = header.split_once('=') else { return RangeRequest::FullBody };
    if !unit.trim().eq_ignore_ascii_case("bytes") {
        return RangeRequest::FullBody;
    }
    let mut ranges = Vec::new();
    let mut range_count = 0usize;
    for spec in specs.split(',').map(str::trim).filter(|spec| !spec.is_empty()) {
        range_count += 1;
        if range_count > MAX_RANGES {
            return RangeRequest::TooMany;
        }
        match resolve(spec, len) {
            Err(Malformed) => return RangeRequest::FullBody,
            Ok(None) => {}
            Ok(Some(range)) => ranges.push(range),
        }
    }
    if range_count == 0 || overlap(&ranges) {
        RangeRequest::FullBody
    } else if ranges.is_empty() {
        RangeRequest::Unsatisfiable
    } else {
        RangeRequest::Ranges(ranges)
    }
}

/// Parses the `Content-Range` of an upload chunk into the offsets of its first and last byte. Accepts `<first>-<last>`
/// (distribution spec 1.1, "Pushing a blob in chunks") and HTTP's `bytes <first>-<last>/<length>`. The last offset may
/// be less than the first, which is how some clients describe an empty chunk.
pub fn parse_chunk(header: &str) -> Option<(u64, u64)> {
    let text = header.trim();
    let text = text.strip_prefix("bytes").map_or(text, |rest| rest.trim_start_matches([' ', '=']));
    let text = text.split('/').next()?;
    let (first, last) = text.split_once('-')?;
    let number = |text: &str| text.bytes().all(|c| c.is_ascii_digit()).then(|| text.parse().ok()).flatten();
    Some((number(first)?, number(last)?))
}

struct Malformed;

/// Resolves one range against a body of `len` bytes. Returns `None` if it selects no bytes.
fn resolve(spec: &str, len: u64) -> Result<Option<ByteRange>, Malformed> {
    let (first, last) = spec.split_once('-').ok_or(Malformed)?;
    let (start, end) = match (position(first.trim())?, position(last.trim())?) {
        (None, None) => return Err(Malformed),
        (None, Some(suffix)) => (len.saturating_sub(suffix), len),
        (Some(first), None) => (first, len),
        (Some(first), Some(last)) if last < first => return Err(Malformed),
        (Some(first), Some(last)) => (first, last.saturating_add(1).min(len)),
    };
    Ok((start < end).then_some(ByteRange { start, end }))
}

/// Parses a byte position, or returns `None` for empty text. A number that is too large becomes `u64::MAX`. That has
/// the same effect, since both are past the end of any body.
fn position(text: &str) -> Result<Option<u64>, Malformed> {
    if text.is_empty() {
        return Ok(None);
    }
    if !text.bytes().all(|c| c.is_ascii_digit()) {
        return Err(Malformed);
    }
    Ok(Some(text.parse().unwrap_or(u64::MAX)))
}

fn overlap(ranges: &[ByteRange]) -> bool {
    let mut sorted = ranges.to_vec();
    sorted.sort_unstable_by_key(|range| range.start);
    sorted.iter().zip(sorted.iter().skip(1)).any(|(left, right)| right.start < left.end)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn ranges(list: &[(u64, u64)]) -> RangeRequest {
        RangeRequest::Ranges(list.iter().map(|&(start, end)| ByteRange { start, end }).collect())
    }

    #[test]
    fn ranges_mean_what_the_rfc_says() {
        for (header, wanted) in [
            ("bytes=0-4", ranges(&[(0, 5)])),
            ("Bytes = 0-4", ranges(&[(0, 5)])),
            ("bytes=5-", ranges(&[(5, 10)])),
            ("bytes=-3", ranges(&[(7, 10)])),
            ("bytes=-99", ranges(&[(0, 10)])),
            ("bytes=9-99", ranges(&[(9, 10)])),
            ("bytes=0-99999999999999999999999", ranges(&[(0, 10)])),
            ("bytes=6-7, 0-1", ranges(&[(6, 8), (0, 2)])),
            ("bytes=0-1,2-3", ranges(&[(0, 2), (2, 4)])),
            ("bytes=0-1,10-", ranges(&[(0, 2)])),
            ("bytes=10-", RangeRequest::Unsatisfiable),
            ("bytes=-0", RangeRequest::Unsatisfiable),
            ("bytes=0-5,3-8", RangeRequest::FullBody),
            ("bytes=5-4", RangeRequest::FullBody),
            ("bytes=-", RangeRequest::FullBody),
            ("bytes=", RangeRequest::FullBody),
            ("bytes=a-b", RangeRequest::FullBody),
            ("bytes=+1-2", RangeRequest::FullBody),
            ("bytes=0x1-2", RangeRequest::FullBody),
            ("items=0-4", RangeRequest::FullBody),
            ("bytes", RangeRequest::FullBody),
        ] {
            assert_eq!(parse(header, 10), wanted, "{header}");
        }
        assert_eq!(parse("bytes=0-", 0), RangeRequest::Unsatisfiable);
        let many = |n: u64| (0..n).map(|i| format!("{}-{}", 2 * i, 2 * i)).collect::<Vec<_>>().join(",");
        assert!(
            matches!(parse(&format!("bytes={}", many(1024)), 1 << 20), RangeRequest::Ranges(all) if all.len() == 1024)
        );
        assert_eq!(parse(&format!("bytes={}", many(1025)), 1 << 20), RangeRequest::TooMany);
    }

    #[test]
    fn upload_chunk_ranges_are_parsed() {
        for (text, expected) in [
            ("0-99", Some((0, 99))),
            ("100-199", Some((100, 199))),
            ("bytes 5-9/*", Some((5, 9))),
            ("bytes=5-9", Some((5, 9))),
            ("", None),
            ("5", None),
            ("a-b", None),
            ("-5", None),
            ("5-", None),
            ("99999999999999999999-1", None),
        ] {
            assert_eq!(parse_chunk(text), expected, "{text}");
        }
    }

    proptest! {
        #[test]
        fn every_byte_that_is_asked_for_is_sent_once(
            len in 0u64..30,
            specs in proptest::collection::vec((proptest::option::of(0u64..40), proptest::option::of(0u64..40)), 1..4),
        ) {
            let text = |n: Option<u64>| n.map_or_else(String::new, |n| n.to_string());
            let header: Vec<String> = specs.iter().map(|(a, b)| format!("{}-{}", text(*a), text(*b))).collect();
            // The reference model: whether a range includes a given byte.
            let range_count = |byte: u64, (first, last): &(Option<u64>, Option<u64>)| match (first, last) {
                (None, Some(suffix)) => byte + suffix >= len,
                (Some(first), None) => byte >= *first,
                (Some(first), Some(last)) => (*first..=*last).contains(&byte),
                (None, None) => false,
            };
            let times = |byte: u64| specs.iter().filter(|spec| range_count(byte, spec)).count();
            match parse(&format!("bytes={}", header.join(",")), len) {
                RangeRequest::Ranges(found) => for byte in 0..len {
                    let sent = found.iter().filter(|range| (range.start..range.end).contains(&byte)).count();
                    prop_assert_eq!(sent, times(byte));
                    prop_assert!(sent <= 1);
                },
                RangeRequest::Unsatisfiable => prop_assert!((0..len).all(|byte| times(byte) == 0)),
                RangeRequest::FullBody => {
                    let malformed = specs.iter().any(|spec| match spec {
                        (None, None) => true,
                        (Some(first), Some(last)) => last < first,
                        _ => false,
                    });
                    prop_assert!(malformed || (0..len).any(|byte| times(byte) > 1));
                }
                RangeRequest::TooMany => prop_assert!(false),
            }
        }

        #[test]
        fn no_header_panics(header in ".{0,40}", len: u64) {
            let _ = parse(&header, len);
            let _ = parse(&format!("bytes={header}"), len);
        }
    }
}
