//! Tests paths that name no regular file: pipes, links, open descriptors and URLs. Every such file is made in a
//! temporary folder, so that a fault cannot harm the machine.

use std::{
    fs,
    net::TcpListener,
    os::unix::fs::{FileTypeExt, symlink},
    path::Path,
    process::{Command, Output},
    thread,
};

use cluster_tests::Image;
use rustix::fs::{CWD, Mode, mkfifoat};

use crate::support::common::{APP, with_image};

fn make_pipe(path: &Path) {
    mkfifoat(CWD, path, Mode::RWXU).unwrap();
}

fn is_pipe(path: &Path) -> bool {
    fs::metadata(path).unwrap().file_type().is_fifo()
}

fn stderr(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[test]
fn exports_write_into_pipes_and_through_links() {
    let (_hub, flotilla) = with_image(&Image::oci(560, &[200_000]));
    let image = format!("{APP}:latest");
    for command in [&["image", "export", &image][..], &["ca", "export"]] {
        let folder = tempfile::tempdir().unwrap();
        let at = |name: &str| folder.path().join(name);
        let export = |name: &str| {
            let mut export = flotilla.command(command);
            export.arg("-o").arg(at(name));
            export
        };
        let run = |name: &str| {
            let output = export(name).output().unwrap();
            assert!(output.status.success(), "{command:?} -o {name}: {}", stderr(&output));
            output.stdout
        };
        run("file");
        let expected = fs::read(at("file")).unwrap();

        make_pipe(&at("pipe"));
        symlink("pipe", at("link-to-pipe")).unwrap();
        for name in ["pipe", "link-to-pipe"] {
            let pipe = at("pipe");
            let reader = thread::spawn(move || fs::read(pipe).unwrap());
            run(name);
            assert!(is_pipe(&at(name)), "{command:?} replaced {name}");
            assert!(reader.join().unwrap() == expected, "{command:?} wrote other bytes into {name}");
        }

        symlink("new", at("dangling")).unwrap();
        run("dangling");
        assert!(at("dangling").is_symlink() && fs::read(at("new")).unwrap() == expected);

        // This is what /dev/stdout is.
        symlink("/proc/self/fd/1", at("stdout")).unwrap();
        assert!(run("stdout") == expected, "standard output must hold nothing but the export");
        fs::write(at("log"), "before").unwrap();
        let log = fs::File::options().append(true).open(at("log")).unwrap();
        assert!(export("stdout").stdout(log).output().unwrap().status.success());
        assert!(at("stdout").is_symlink() && fs::read(at("log")).unwrap() == [b"before", &expected[..]].concat());
    }

    let folder = tempfile::tempdir().unwrap();
    let stdout = folder.path().join("stdout");
    symlink("/proc/self/fd/1", &stdout).unwrap();
    let failed = flotilla.command(&["image", "export", "own/missing:1", "-o"]).arg(&stdout).output().unwrap();
    assert!(!failed.status.success() && stdout.is_symlink(), "a failed export must not remove its path");
}

#[test]
fn commands_that_edit_a_file_refuse_a_pipe() {
    let folder = tempfile::tempdir().unwrap();
    let (pipe, rules) = (folder.path().join("daemon.json"), folder.path().join("rules.json"));
    let rule = r#"{"ecrRepositoryPrefix": "hub", "upstreamRegistryUrl": "registry-1.docker.io"}"#;
    fs::write(&rules, format!(r#"{{"pullThroughCacheRules": [{rule}]}}"#)).unwrap();
    let unused = TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = format!("http://{}", unused.local_addr().unwrap());
    symlink("daemon.json", folder.path().join("Dockerfile")).unwrap();
    for (line, content) in
        [("mirror docker --write .", "{}"), ("rewrite Dockerfile --rules rules.json", "FROM nginx\n")]
    {
        let _ = fs::remove_file(&pipe);
        make_pipe(&pipe);
        // Without a writer, a command that wrongly reads the pipe would wait for ever.
        let writer = pipe.clone();
        thread::spawn(move || fs::write(writer, content));
        let mut command = Command::new(crate::FLOTILLA);
        command.args(line.split(' ')).args(["--endpoint", &endpoint]).current_dir(folder.path());
        let output = command.output().unwrap();
        assert!(is_pipe(&pipe), "{line} replaced the pipe");
        assert!(stderr(&output).contains("not a regular file"), "{line}: {}", stderr(&output));
    }
}

#[test]
fn a_url_is_refused_wherever_a_path_is_expected() {
    let folder = tempfile::tempdir().unwrap();
    let data = "FLOTILLA_NODE_DATA_DIR=data";
    for (line, named, code) in [
        ("backup --data d --to s3://me:hunter2@bucket/x", "--to", 2),
        ("backup --data d --to s3:bucket/x", "--to", 2),
        ("backup --data d --to me@host:/backups", "--to", 2),
        ("restore --from b --data gs://bucket/x", "--data", 2),
        ("dr drill --data d --scratch file:///x", "--scratch", 2),
        ("man-pages s3://bucket/x", "DIR", 2),
        ("mirror docker --output s3://bucket/x", "--output", 2),
        ("admin --data d image export a:1 -o s3://bucket/x", "--output", 2),
        ("status --ca-file https://a.example/ca.pem", "--ca-file", 2),
        ("AWS_CA_BUNDLE=https://a.example/ca.pem status", "AWS_CA_BUNDLE", 2),
        ("FLOTILLA_NODE_DATA_DIR=s3://bucket/x admin status", "FLOTILLA_NODE_DATA_DIR", 2),
        ("FLOTILLA_CONFIG=https://a.example/c.toml config check", "configuration file", 64),
        ("FLOTILLA_NODE_DATA_DIR=s3://bucket/x config check", "FLOTILLA_NODE_DATA_DIR", 64),
        (&format!("{data} FLOTILLA_EVENTS_FILE=s3://bucket/x config check"), "FLOTILLA_EVENTS_FILE", 64),
        (&format!("{data} FLOTILLA_NODE_NAME_FILE=s3://bucket/x config check"), "FLOTILLA_NODE_NAME_FILE", 64),
        (&format!("{data} cluster init --credentials s3://bucket/x"), "--credentials", 64),
    ] {
        let mut command = Command::new(crate::FLOTILLA);
        command.env_clear().current_dir(folder.path());
        for word in line.split(' ') {
            match word.split_once('=') {
                Some((name, value)) => command.env(name, value),
                None => command.arg(word),
            };
        }
        let output = command.output().unwrap();
        let said = stderr(&output);
        assert!(said.contains("URL") && said.contains(named) && !said.contains("hunter2"), "{line}: {said}");
        assert_eq!(output.status.code(), Some(code), "{line}");
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 0, "{line} created a file");
    }
}
