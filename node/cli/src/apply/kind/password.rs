//! Generates a random secret value for the `GenerateSecretString` property.

use serde_json::{Map, Value};

use super::super::property::{Properties, Shape};
use crate::error::CliError;

pub(super) const SHAPE: Shape = Shape::Record(&[
    ("ExcludeCharacters", Shape::Text),
    ("ExcludeLowercase", Shape::Flag),
    ("ExcludeNumbers", Shape::Flag),
    ("ExcludePunctuation", Shape::Flag),
    ("ExcludeUppercase", Shape::Flag),
    ("GenerateStringKey", Shape::Text),
    ("IncludeSpace", Shape::Flag),
    ("PasswordLength", Shape::Number),
    ("RequireEachIncludedType", Shape::Flag),
    ("SecretStringTemplate", Shape::Text),
]);

const DEFAULT_LEN: u64 = 32;
const MAX_LEN: u64 = 4096;
/// Maximum attempts to generate a random password that contains every required character type. This is ample: even for
/// a password of four characters that needs four types, about one attempt in ten succeeds.
const MAX_ATTEMPTS: usize = 1000;

/// Generates the value of the secret: the password, or `SecretStringTemplate` with the password inserted.
///
/// # Errors
/// Fails if no password can satisfy the options.
pub(super) fn generate(options: &Properties) -> Result<String, CliError> {
    let password = password(options)?;
    let text = |name: &str| options.get(name).and_then(Value::as_str);
    let (Some(template), Some(key)) = (text("SecretStringTemplate"), text("GenerateStringKey")) else {
        return Ok(password);
    };
    let Ok(mut members) = serde_json::from_str::<Map<String, Value>>(template) else {
        return Err(CliError::Usage("SecretStringTemplate must be a JSON object".into()));
    };
    members.insert(key.to_owned(), password.into());
    Ok(Value::Object(members).to_string())
}

fn password(options: &Properties) -> Result<String, CliError> {
    let flag = |name: &str, default: bool| options.get(name).and_then(Value::as_bool).unwrap_or(default);
    let excluded = options.get("ExcludeCharacters").and_then(Value::as_str).unwrap_or_default();
    let types = [
        ("abcdefghijklmnopqrstuvwxyz", !flag("ExcludeLowercase", false)),
        ("ABCDEFGHIJKLMNOPQRSTUVWXYZ", !flag("ExcludeUppercase", false)),
        ("0123456789", !flag("ExcludeNumbers", false)),
        ("!\"#$%&'()*+,-./:;<=>?@[\\]^_`{|}~", !flag("ExcludePunctuation", false)),
        (" ", flag("IncludeSpace", false)),
    ];
    let of_type = |letters: &str| letters.bytes().filter(|letter| !excluded.as_bytes().contains(letter)).collect();
    let types = types.into_iter().filter(|(_, is_in)| *is_in).map(|(letters, _)| of_type(letters));
    let types: Vec<Vec<u8>> = types.filter(|letters: &Vec<u8>| !letters.is_empty()).collect();
    let letters = types.concat();
    let len = options.get("PasswordLength").and_then(Value::as_u64).unwrap_or(DEFAULT_LEN);
    let requires_each = flag("RequireEachIncludedType", true);
    let has_each = |password: &[u8]| types.iter().all(|letters| password.iter().any(|one| letters.contains(one)));
    if letters.is_empty() || !(1..=MAX_LEN).contains(&len) || (requires_each && len < types.len() as u64) {
        return Err(CliError::Usage("no password can satisfy the options of GenerateSecretString".into()));
    }
    for _ in 0..MAX_ATTEMPTS {
        let password: Vec<u8> = (0..len).map(|_| pick(&letters)).collect::<Result<_, _>>()?;
        if !requires_each || has_each(&password) {
            return Ok(password.into_iter().map(char::from).collect());
        }
    }
    Err(CliError::Usage("no password can satisfy the options of GenerateSecretString".into()))
}

/// Picks one of `letters` uniformly at random. `letters` must have between 1 and 255 entries.
fn pick(letters: &[u8]) -> Result<u8, CliError> {
    let fair = 256 / letters.len() * letters.len();
    loop {
        let mut byte = [0];
        aws_lc_rs::rand::fill(&mut byte)
            .map_err(|_| CliError::Usage("failed to get random bytes from the operating system".into()))?;
        let byte = usize::from(byte[0]);
        if byte < fair {
            return Ok(letters[byte % letters.len()]);
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn made(options: Value) -> Result<String, CliError> {
        generate(options.as_object().unwrap())
    }

    #[test]
    fn generated_passwords_follow_their_options() {
        let password = made(json!({})).unwrap();
        assert_eq!(password.len(), 32);
        assert_ne!(password, made(json!({})).unwrap());
        let short = made(json!({"PasswordLength": 4})).unwrap();
        for is_there in [u8::is_ascii_lowercase, u8::is_ascii_uppercase, u8::is_ascii_digit, u8::is_ascii_punctuation] {
            assert!(short.bytes().any(|letter| is_there(&letter)), "{short}");
        }
        let digits = made(json!({"ExcludeLowercase": true, "ExcludeUppercase": true, "ExcludePunctuation": true,
            "ExcludeCharacters": "01"}));
        assert!(digits.unwrap().bytes().all(|letter| (b'2'..=b'9').contains(&letter)));
        let value = made(json!({"SecretStringTemplate": "{\"username\": \"me\"}", "GenerateStringKey": "accessToken"}));
        let value: Value = serde_json::from_str(&value.unwrap()).unwrap();
        assert_eq!((&value["username"], value["accessToken"].as_str().unwrap().len()), (&json!("me"), 32));
        for impossible in [
            json!({"PasswordLength": 0}),
            json!({"PasswordLength": 3}),
            json!({"SecretStringTemplate": "x", "GenerateStringKey": "y"}),
        ] {
            assert!(made(impossible.clone()).is_err(), "{impossible}");
        }
    }
}
