//! Splits a Dockerfile into instructions and words as BuildKit does, and remembers where each word is in the text.

use std::ops::Range;

use super::SyntaxError;

const KEYWORDS: &str = "ADD ARG CMD COPY ENTRYPOINT ENV EXPOSE FROM HEALTHCHECK LABEL MAINTAINER RUN SHELL STOPSIGNAL USER \
                        VOLUME WORKDIR";

#[derive(Default)]
pub(super) struct Instruction {
    /// The keyword in upper case. For `ONBUILD`, this is the keyword that follows it.
    pub(super) keyword: String,
    /// Whether the instruction follows `ONBUILD`.
    pub(super) is_trigger: bool,
    pub(super) line: usize,
    /// The lines of the instruction, joined without their continuation characters.
    joined: String,
    /// For each source line, its offset in `joined` and its position in the file.
    pieces: Vec<(usize, Line)>,
    /// The words of `joined` that follow the keyword.
    words: Vec<Range<usize>>,
}

#[derive(Clone, Copy)]
struct Line {
    number: usize,
    offset: usize,
}

/// A part of an instruction.
#[derive(Clone, Copy)]
pub(super) struct Word<'a> {
    pub(super) text: &'a str,
    /// The offset in the joined lines.
    start: usize,
}

pub(super) fn instructions(text: &str) -> Result<Vec<Instruction>, SyntaxError> {
    let escape = escape_character(text);
    let mut lines = text.split('\n').zip(1..).scan(0, |offset, (content, number)| {
        let line = Line { number, offset: *offset };
        *offset += content.len() + 1;
        Some((line, content))
    });
    let mut found = Vec::new();
    while let Some(mut instruction) = join_lines(&mut lines, escape) {
        instruction.split(escape)?;
        for (terminator, may_be_indented) in instruction.heredocs() {
            let is_end = |line: &str| terminator == if may_be_indented { line.trim_start_matches('\t') } else { line };
            if !lines.any(|(_, line)| is_end(line)) {
                return Err(SyntaxError { line: instruction.line, why: "the here-document has no end" });
            }
        }
        found.push(instruction);
    }
    Ok(found)
}

/// Returns the Dockerfile's escape character, which the `escape` parser directive can change. Directives are recognized
/// only at the top of the file, up to the first line that is not a directive.
fn escape_character(text: &str) -> char {
    let directives = text.lines().map_while(|line| {
        let (name, value) = line.trim_start().strip_prefix('#')?.split_once('=')?;
        let name = name.trim().to_ascii_lowercase();
        ["escape", "syntax", "check"].contains(&name.as_str()).then(|| (name, value.trim()))
    });
    if directives.into_iter().any(|(name, value)| name == "escape" && value == "`") { '`' } else { '\\' }
}

/// Consumes the lines of the next instruction and joins them. Comments and empty lines between them do not end the
/// instruction.
fn join_lines<'a>(lines: &mut impl Iterator<Item = (Line, &'a str)>, escape: char) -> Option<Instruction> {
    let mut instruction = Instruction::default();
    for (line, content) in lines.filter(|(_, line)| !line.trim().is_empty() && !line.trim_start().starts_with('#')) {
        let continued =
            content.trim_end_matches([' ', '\t']).strip_suffix(escape).filter(|rest| !rest.ends_with(escape));
        instruction.pieces.push((instruction.joined.len(), line));
        instruction.joined.push_str(continued.unwrap_or(content));
        if continued.is_none() {
            break;
        }
    }
    instruction.line = instruction.pieces.first()?.1.number;
    Some(instruction)
}

impl Instruction {
    pub(super) fn words(&self) -> impl Iterator<Item = Word<'_>> {
        self.words.iter().map(|range| Word { text: &self.joined[range.clone()], start: range.start })
    }

    /// Returns the options of the instruction itself, which precede its arguments.
    pub(super) fn flags(&self) -> impl Iterator<Item = Word<'_>> {
        self.words().take_while(|word| word.text.starts_with("--"))
    }

    /// Returns the line number of a word and its byte range in the file. The range is `None` if the word continues on
    /// another line.
    pub(super) fn locate(&self, word: Word<'_>) -> (usize, Option<Range<usize>>) {
        let next = self.pieces.partition_point(|(start, _)| *start <= word.start);
        let (piece_start, line) = self.pieces[next - 1];
        let start = line.offset + word.start - piece_start;
        let is_on_one_line =
            self.pieces.get(next).is_none_or(|(next_start, _)| word.start + word.text.len() <= *next_start);
        (line.number, is_on_one_line.then(|| start..start + word.text.len()))
    }

    fn split(&mut self, escape: char) -> Result<(), SyntaxError> {
        let mut words = word_ranges(&self.joined, escape).into_iter();
        let mut keyword = || words.next().map(|word| self.joined[word].to_ascii_uppercase()).unwrap_or_default();
        self.keyword = keyword();
        if self.keyword == "ONBUILD" {
            (self.keyword, self.is_trigger) = (keyword(), true);
        }
        self.words = words.collect();
        match KEYWORDS.split(' ').any(|known| known == self.keyword) {
            true => Ok(()),
            false => Err(SyntaxError { line: self.line, why: "unknown instruction" }),
        }
    }

    /// Finds the here-documents that the instruction starts, such as `<<EOF`. For each one, returns the word that ends
    /// it, and whether that word may be indented with tabs, as with `<<-EOF`.
    fn heredocs(&self) -> Vec<(String, bool)> {
        let mut found = Vec::new();
        if !["ADD", "COPY", "RUN"].contains(&self.keyword.as_str()) {
            return found;
        }
        let mut words = self.words().map(|word| word.text);
        let mut in_arithmetic = false;
        while let Some(word) = words.next() {
            // Inside shell arithmetic such as `$(( 1 << 2 ))`, `<<` is a shift and does not start a here-document.
            in_arithmetic = (in_arithmetic || word.contains("((")) && !word.contains("))");
            let opened = word.trim_start_matches(|c: char| c.is_ascii_digit()).strip_prefix("<<");
            let Some(rest) = opened.filter(|rest| !in_arithmetic && !rest.contains('<')) else { continue };
            let name = rest.strip_prefix('-').unwrap_or(rest);
            let name = if name.is_empty() { words.next() } else { Some(name) };
            found.extend(name.map(|name| (name.replace(['"', '\'', '\\'], ""), rest.starts_with('-'))));
        }
        found
    }
}

/// Splits at white space that is outside quotes.
fn word_ranges(text: &str, escape: char) -> Vec<Range<usize>> {
    let mut words = Vec::new();
    let (mut start, mut quote, mut is_escaped) = (None, None, false);
    for (at, character) in text.char_indices() {
        if character.is_whitespace() && quote.is_none() && !is_escaped {
            words.extend(start.take().map(|start| start..at));
            continue;
        }
        start.get_or_insert(at);
        match character {
            _ if is_escaped => is_escaped = false,
            _ if character == escape && quote != Some('\'') => is_escaped = true,
            '"' | '\'' if quote.is_none() => quote = Some(character),
            _ if quote == Some(character) => quote = None,
            _ => {}
        }
    }
    words.extend(start.map(|start| start..text.len()));
    words
}

impl<'a> Word<'a> {
    /// Returns the rest of the word if it begins with `prefix`. The comparison is case-insensitive.
    pub(super) fn after(self, prefix: &str) -> Option<Self> {
        let (head, text) = self.text.split_at_checked(prefix.len())?;
        head.eq_ignore_ascii_case(prefix).then_some(Self { text, start: self.start + prefix.len() })
    }

    pub(super) fn unquoted(self) -> Self {
        let inner = ['"', '\''].into_iter().find_map(|quote| self.text.strip_prefix(quote)?.strip_suffix(quote));
        inner.map_or(self, |text| Self { text, start: self.start + 1 })
    }

    pub(super) fn split_commas(self) -> impl Iterator<Item = Word<'a>> {
        self.text.split(',').scan(self.start, |start, text| {
            let word = Word { text, start: *start };
            *start += text.len() + 1;
            Some(word)
        })
    }
}
