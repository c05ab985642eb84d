//! Reads a certificate's expiry time.

/// Returns the certificate's `notAfter` in Unix seconds, or `None` if it cannot be parsed.
pub(in crate::http) fn not_after(certificate: &[u8]) -> Option<i64> {
    let (_, certificate) = x509_parser::parse_x509_certificate(certificate).ok()?;
    Some(certificate.validity().not_after.timestamp())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn certificate(end: (i32, u8, u8)) -> Vec<u8> {
        let mut params = rcgen::CertificateParams::new(vec!["localhost".to_owned()]).unwrap();
        params.not_after = rcgen::date_time_ymd(end.0, end.1, end.2);
        params.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap().der().to_vec()
    }

    #[test]
    fn certificate_expiry_is_parsed() {
        for (end, seconds) in
            [((2027, 3, 1), 1_803_859_200), ((2049, 12, 31), 2_524_521_600), ((2100, 1, 1), 4_102_444_800)]
        {
            assert_eq!(not_after(&certificate(end)), Some(seconds), "{end:?}");
        }
        assert_eq!(not_after(&ending_at("700101000000Z")), Some(0));
        assert_eq!(not_after(&ending_at("000229010203Z")), Some(951_786_123));
        for bad in ["7001010000000", "701301000000Z", "7001010000+1Z", "+10101000000Z"] {
            assert_eq!(not_after(&ending_at(bad)), None, "{bad}");
        }
        assert_eq!(not_after(&certificate((9999, 12, 31))), Some(253_402_214_400));
        assert_eq!(not_after(b""), None);
    }

    /// Returns a certificate whose `notAfter` field is overwritten with the 13 bytes of `utc_time`.
    fn ending_at(utc_time: &str) -> Vec<u8> {
        let mut der = certificate((2027, 3, 1));
        let at = der.windows(13).position(|bytes| bytes == b"270301000000Z").unwrap();
        der[at..at + 13].copy_from_slice(utc_time.as_bytes());
        der
    }

    proptest! {
        #[test]
        fn damaged_certificates_do_not_panic(at in 0usize..200, byte in any::<u8>(), len in 0usize..400) {
            let mut der = certificate((2027, 3, 1));
            if let Some(place) = der.get_mut(at) {
                *place = byte;
            }
            let _ = not_after(&der[..len.min(der.len())]);
        }
    }
}
