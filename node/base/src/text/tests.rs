use super::*;

/// Returns `text` in every encoding and with every line ending, with and without a byte order mark.
fn saved(text: &str) -> Vec<Vec<u8>> {
    let mut files = Vec::new();
    for encoding in [Encoding::Utf8, Encoding::Utf16Le, Encoding::Utf16Be] {
        for mark in ["", "\u{feff}"] {
            for line_end in ["\n", "\r\n", "\r"] {
                let mut bytes = Vec::new();
                encoding.encode(&format!("{mark}{}", text.replace('\n', line_end)), &mut bytes);
                files.push(bytes);
            }
        }
    }
    files
}

#[test]
fn every_way_to_save_a_text_gives_the_same_text() {
    let text = "# für 🚢\n\nname = 1 \n";
    for ending in ["", "\n\n", " \n\t\n ", "\u{1a}"] {
        for bytes in saved(&format!("{text}{ending}")) {
            assert_eq!(decode(&bytes).unwrap(), text, "{bytes:?}");
        }
    }
    assert_eq!(decode(b"").unwrap(), "");
    assert_eq!(decode("\u{feff}\u{feff}a\r\n\u{feff}b".as_bytes()).unwrap(), "a\nb");
}

#[test]
fn mixed_windows_1252_and_utf8_is_decoded() {
    assert_eq!(decode(b"# f\xfcr \x80\x96\nname = \xc3\xa9").unwrap(), "# für €–\nname = é");
}

#[test]
fn a_secret_is_decoded_without_surrounding_blank_lines() {
    for text in [" pass wörd ", " pass wörd \n", "\n \n pass wörd \n\n \n"] {
        for bytes in saved(text) {
            assert_eq!(decode_secret(&bytes).unwrap(), " pass wörd ", "{bytes:?}");
        }
    }
    assert_eq!(decode_secret(b"\xef\xbb\xbf \r\n").unwrap(), "");
    assert!(decode_secret(b"pass w\xf6rd").unwrap_err().to_string().contains("save it as UTF-8"));
}

#[test]
fn binary_damaged_and_oversized_input_is_refused() {
    for (bytes, says) in [
        (&b"\x7fELF\x02\x01\0\0\0\0"[..], "not text"),
        (b"\xff\xfe\0\0a\0\0\0", "not text"),
        (b"\xff\xfea\0b", "cut off"),
        (b"\xff\xfe\x00\xd8a\0", "cut off"),
    ] {
        let error = decode(bytes).unwrap_err().to_string();
        assert!(error.contains(says), "{bytes:?}: {error}");
    }
    assert_eq!(read(&b"1234"[..], ByteLen(4)).unwrap(), "1234");
    assert_eq!(read(io::repeat(b'a'), ByteLen::kib(4)).unwrap_err().kind(), io::ErrorKind::FileTooLarge);
}

#[test]
fn a_replacement_keeps_every_other_byte() {
    let edits = |text: &str| -> Vec<_> {
        text.match_indices("old").map(|(at, old)| (at..at + old.len(), "newer".to_owned())).collect()
    };
    for text in ["old 🚢\né old\n\n\n", "a\noldold"] {
        for (before, after) in saved(text).iter().zip(saved(&text.replace("old", "newer"))) {
            assert_eq!(replace(before, &edits(&decode(before).unwrap())).unwrap(), after);
        }
    }
    let mixed = b"\xfc \xc3\xa9\r\nold\n\x80";
    assert_eq!(replace(mixed, &edits(&decode(mixed).unwrap())).unwrap(), b"\xfc \xc3\xa9\r\nnewer\n\x80");
}
