//! Runs every parser of untrusted input over its fuzz corpus and over seeded mutations of that corpus. This is a short,
//! deterministic version of the fuzzing in `cluster-tests/fuzz`.

use std::{env, fs, panic::catch_unwind, path::Path};

use cluster_tests::Rng;

#[path = "../../../fuzz/src/lib.rs"]
mod targets;

/// Number of mutated inputs per corpus, unless the variable `MUTATIONS` gives another.
const MUTATIONS: u64 = 3000;
const FIRST_SEED: u64 = 0x0001_5eed;

/// Byte strings that often trigger parser bugs.
const TRICKY_TOKENS: [&[u8]; 16] = [
    b"18446744073709551615",
    b"18446744073709551616",
    b"-1",
    b"0",
    b"1e999",
    b"null",
    b"\"",
    b"\\",
    b"{",
    b"[",
    b",",
    b"=",
    b"\n",
    b"/../",
    b"\xff",
    b"\xc3\xa9",
];

type Corpus = Vec<(String, Vec<u8>)>;

#[test]
fn parsers_uphold_their_properties_on_the_corpus_and_its_mutations() {
    let mutations = env::var("MUTATIONS").map_or(MUTATIONS, |count| count.parse().unwrap());
    for (name, target) in targets::ALL {
        let corpus = corpus(name);
        for (file, input) in &corpus {
            let is_parsed = run(target, input, &format!("{name}: {file}"));
            match file.split('-').next() {
                Some("good") => assert!(is_parsed, "{name}: {file} must be accepted"),
                Some("bad") => assert!(!is_parsed, "{name}: {file} must be refused"),
                // Inputs that a fuzzer found have no prefix and no expected result. They only must not panic.
                _ => {}
            }
        }
        let seeds = FIRST_SEED..FIRST_SEED + mutations;
        let read = seeds.filter(|seed| {
            let input = mutated(&corpus, &mut Rng::new(*seed));
            run(target, &input, &format!("{name}: seed {seed}"))
        });
        // A target checks its properties only on inputs that parse, so at least one mutation must parse.
        assert!(read.count() > 0, "{name}: at least one mutation must be accepted");
    }
}

fn corpus(name: &str) -> Corpus {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("fuzz/corpus").join(name);
    let files = fs::read_dir(&folder).unwrap_or_else(|error| panic!("{}: {error}", folder.display()));
    let mut corpus: Corpus = files
        .map(|file| {
            let file = file.unwrap();
            (file.file_name().to_string_lossy().into_owned(), fs::read(file.path()).unwrap())
        })
        .collect();
    // Sort the files, so that a seed produces the same inputs on every machine.
    corpus.sort();
    corpus
}

fn run(target: targets::Target, input: &[u8], origin: &str) -> bool {
    catch_unwind(|| target(input)).unwrap_or_else(|_| panic!("{origin}: \"{}\"", input.escape_ascii()))
}

/// Picks a corpus entry and replaces one to four random ranges of it. A range or its replacement may be empty.
fn mutated(corpus: &Corpus, rng: &mut Rng) -> Vec<u8> {
    let any = |rng: &mut Rng| &corpus[rng.below(corpus.len() as u64) as usize].1;
    let piece = |rng: &mut Rng, of: &[u8], max_len: u64| {
        let start = rng.below(of.len() as u64 + 1) as usize;
        start..(start + rng.below(max_len) as usize).min(of.len())
    };
    let mut input = any(rng).clone();
    for _ in 0..=rng.below(4) {
        let by = match rng.below(4) {
            0 => vec![rng.draw() as u8],
            1 => Vec::new(),
            2 => TRICKY_TOKENS[rng.below(TRICKY_TOKENS.len() as u64) as usize].to_vec(),
            _ => {
                let other = any(rng);
                other[piece(rng, other, 64)].to_vec()
            }
        };
        let gone = piece(rng, &input, 8);
        input.splice(gone, by);
    }
    input
}
