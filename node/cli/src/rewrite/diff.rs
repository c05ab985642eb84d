//! Produces a unified diff of two texts that have the same number of lines.

use flotilla_base::text;

/// Number of unchanged lines shown before and after a change.
const CONTEXT: usize = 3;

/// Returns a unified diff from `before` to `after`. Each line keeps its original bytes, so that `patch` can apply the
/// diff.
///
/// UTF-16 files are the exception. `patch` cannot read them anyway, so they are shown as UTF-8.
pub(super) fn unified(name: &str, before: &[u8], after: &[u8]) -> Vec<u8> {
    if text::is_utf16(before)
        && let (Ok(before), Ok(after)) = (text::decode(before), text::decode(after))
    {
        return unified(name, before.as_bytes(), after.as_bytes());
    }
    let is_line_end = |byte: &u8| *byte == b'\n';
    let lines: Vec<_> = before.split_inclusive(is_line_end).zip(after.split_inclusive(is_line_end)).collect();
    let mut text = format!("--- {name}\n+++ {name}\n").into_bytes();
    let changed: Vec<usize> = (0..lines.len()).filter(|at| lines[*at].0 != lines[*at].1).collect();
    // Changes whose context lines would touch form one hunk.
    for hunk in changed.chunk_by(|one, next| next - one <= 2 * CONTEXT) {
        let (Some(first), Some(last)) = (hunk.first(), hunk.last()) else { continue };
        let (start, end) = (first.saturating_sub(CONTEXT), (last + CONTEXT + 1).min(lines.len()));
        text.extend(format!("@@ -{0},{1} +{0},{1} @@\n", start + 1, end - start).bytes());
        for run in lines[start..end].chunk_by(|one, next| (one.0 == one.1) == (next.0 == next.1)) {
            if run.iter().all(|(old, new)| old == new) {
                run.iter().for_each(|(old, _)| line(&mut text, b' ', old));
            } else {
                run.iter().for_each(|(old, _)| line(&mut text, b'-', old));
                run.iter().for_each(|(_, new)| line(&mut text, b'+', new));
            }
        }
    }
    text
}

fn line(text: &mut Vec<u8>, sign: u8, line: &[u8]) {
    text.push(sign);
    text.extend_from_slice(line);
    if !line.ends_with(b"\n") {
        text.extend_from_slice(b"\n\\ No newline at end of file\n");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_diff_is_in_unified_format() {
        let before = "1\n2\n3\n4\n5\n6\n7\n8\n9\n10\n11\n12\n13";
        let after = "1\n2\n3\n4\nfive\nsix\n7\n8\n9\n10\n11\n12\nthirteen";
        assert_eq!(
            String::from_utf8(unified("a.yaml", before.as_bytes(), after.as_bytes())).unwrap(),
            "--- a.yaml\n+++ a.yaml\n@@ -2,8 +2,8 @@\n 2\n 3\n 4\n-5\n-6\n+five\n+six\n 7\n 8\n 9\n@@ -10,4 +10,4 @@\n 10\n 11\n 12\n\
             -13\n\\ No newline at end of file\n+thirteen\n\\ No newline at end of file\n"
        );
    }
}
