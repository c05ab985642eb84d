use crate::rewrite::{
    edit::{Direction, Edited, edit},
    format::Format,
    rules::tests::rules,
};

fn rewrite(text: &str, direction: Direction) -> Edited {
    edit(text.as_bytes(), Some(Format::Dockerfile), &rules(), direction).unwrap()
}

#[test]
fn only_images_that_a_build_pulls_are_rewritten() {
    // A section sign marks each place where the cache's prefix must be inserted.
    for marked in [
        "FROM §golang:1.22 AS Build\nFROM build AS b\nFROM scratch\nCOPY --from=BUILD /a /a\nCOPY --from=0 /a /a\n",
        "  from\t--platform=$BUILDPLATFORM   \"§nginx\" as nginx\r\nfrom nginx\r\n",
        "FROM §nginx\nFROM §alpine AS nginx\n",
        "ARG V=1\nFROM §golang:${V}-alpine@sha256:ab\n",
        "FROM \\ \n# für\n\n  --platform=linux/arm64 \\\n  §nginx\\\n  AS a\nCOPY --from=a . .",
        "COPY --chown=1:1 --from=§nginx:1 /a /b\nCOPY --link --from='§busybox' [\"a\", \"b\"]\nCOPY a --from=x b\n",
        "RUN --mount=type=cache,target=/c \\\n --mount=type=bind,from=§alpine:3,target=/a tool --from=x --mount=from=y\n",
        "RUN --mount=\"target=/a b,From=§alpine\" --mount=from=later true\nFROM scratch AS later\n",
        "RUN echo \\\nFROM nginx\n# FROM nginx \\\nFROM §alpine\nRUN echo \\\\\nFROM §alpine\n",
        "RUN <<EOF cat - 3<<-'TWO'\nFROM nginx\nEOF\nfrom os import path\n\tTWO\nFROM §alpine\n",
        "COPY << \"END\" /Dockerfile\nFROM nginx \\\nEND\nFROM §alpine\n",
        "RUN echo \"a <<EOF\" $(( 1 << 2 )) <<<word\nENV A <<B\nFROM §alpine\n",
        "# syntax=docker/dockerfile:1\n#ESCAPE = `\nWORKDIR C:\\\nFROM `\n §alpine\n",
        "# comment\n# escape=`\nRUN echo `\nFROM §alpine\n",
        "ONBUILD COPY --from=build a b\nONBUILD COPY --from=§nginx:1 a b\n",
    ] {
        let (before, after) = (marked.replace('§', ""), marked.replace('§', "cache:5000/hub/library/"));
        assert_eq!(String::from_utf8(rewrite(&before, Direction::Forward).bytes).unwrap(), after);
        assert_eq!(rewrite(&after, Direction::Forward).references, [], "{after}");
    }
}

#[test]
fn references_have_their_lines_and_variables_are_listed() {
    let edited = rewrite("ARG BASE=nginx\nFROM ${BASE}\nFROM \\\n alpine\n", Direction::Forward);
    assert_eq!(edited.variable, [(2, "${BASE}".to_owned())]);
    assert_eq!(edited.references.iter().map(|reference| reference.line).collect::<Vec<_>>(), [4]);
}

#[test]
fn a_reversed_name_does_not_become_the_name_of_a_stage() {
    let text = "FROM cache:5000/hub/library/alpine AS nginx\nCOPY --from=cache:5000/hub/library/nginx a b\n";
    let reversed = "FROM alpine AS nginx\nCOPY --from=docker.io/library/nginx a b\n";
    assert_eq!(rewrite(text, Direction::Reverse).bytes, reversed.as_bytes());
}

#[test]
fn a_file_that_cannot_be_understood_is_reported() {
    for (text, expected) in [
        ("FROM a\nRUN <<EOF\nFROM b\n", "line 2: the here-document has no end"),
        ("{% if x %}\nFROM a\n", "line 1: unknown instruction"),
        ("FROM --platform=linux/arm64\n", "FROM names no image"),
        ("FROM ngi\\\nnx\n", "several lines"),
    ] {
        let error = edit(text.as_bytes(), Some(Format::Dockerfile), &rules(), Direction::Forward).unwrap_err();
        assert!(error.to_string().contains(expected), "{text}: {error}");
    }
}
