//! Exports, imports and warms images that share parts or have several platforms.

use std::fs;

use cluster_tests::{Content, Image};
use serde_json::{Value, json};

use super::sending::fixture::{FIRST, Site};

#[test]
fn an_attachment_is_imported_into_exactly_the_repositories_that_had_it() {
    let (from, to, image) = (Site::start(FIRST, 1, &[]), Site::start(FIRST, 1, &[]), Image::oci(1, &[100]));
    let (report, file) = (Image::referrer(2, &image), from.cluster.node(0).folder().join("all.tar"));
    ["one", "two", "bare"].iter().for_each(|name| from.push(name, "v1", &image));
    from.push("one", "report", &report);
    from.push("two", report.digest(), &report);
    from.push("other", "v1", &Image::oci(3, &[100]));
    from.run(&format!("image export one:report two:v1 bare:v1 other:v1 -o {}", file.display()));
    to.run(&format!("image import {}", file.display()));
    assert_eq!(["one", "two", "bare"].map(|name| to.digest_of(name, report.digest()).is_some()), [true, true, false]);
    let clash = to.command(&format!("image import {} --to all", file.display())).output().unwrap();
    assert!(String::from_utf8_lossy(&clash.stderr).contains("would be all:v1"), "{clash:?}");
}

#[test]
fn a_platform_is_found_in_nested_indexes_and_in_its_plainest_variant() {
    let (site, mut index) = (Site::start(FIRST, 1, &[]), Image::index(vec![Image::oci(1, &[9]), Image::oci(2, &[9])]));
    let mut manifest: Value = serde_json::from_slice(&index.manifest.bytes()).unwrap();
    manifest["manifests"][0]["platform"]["variant"] = "v3".into();
    index.manifest = Content::from_bytes(manifest.to_string());
    site.push("app", "flat", &index);
    let file = site.cluster.node(0).folder().join("app.tar");
    let said = site.run(&format!("image export app:flat --platform linux/amd64 -o {}", file.display()));
    assert!(said.contains(index.children[1].digest()), "{said}");
    site.push("app", "nested", &Image::index(vec![index, Image::index(vec![Image::oci_for("arm64", 3, &[9])])]));
    site.run("cache warm app:nested --platform linux/arm64");
}

#[test]
fn two_images_of_an_archive_get_one_name_only_if_the_later_replaces_the_earlier() {
    let (site, images) = (Site::start(FIRST, 1, &[]), [1, 2].map(|seed| Image::oci(seed, &[9])));
    let folder = site.cluster.node(0).folder().join("layout");
    fs::create_dir_all(folder.join("blobs/sha256")).unwrap();
    fs::write(folder.join("oci-layout"), r#"{"imageLayoutVersion":"1.0.0"}"#).unwrap();
    for part in images.iter().flat_map(|image| image.blobs.iter().chain([&image.manifest])) {
        fs::write(folder.join("blobs").join(part.digest().replace(':', "/")), part.bytes()).unwrap();
    }
    let first = ("prod.example", "amd64");
    for (second, clashes) in [(("staging.example", "amd64"), true), (("prod.example", "arm64"), true), (first, false)] {
        let entries = Vec::from_iter(images.iter().zip([first, second]).map(|(image, (host, architecture))| {
            let annotations = json!({"org.opencontainers.image.ref.name": format!("{host}/shop/app:v1")});
            let platform = json!({"os": "linux", "architecture": architecture});
            json!({"digest": image.digest(), "size": 1, "annotations": annotations, "platform": platform})
        }));
        fs::write(folder.join("index.json"), json!({"schemaVersion": 2, "manifests": entries}).to_string()).unwrap();
        let output = site.command(&format!("image import {}", folder.display())).output().unwrap();
        assert_eq!(String::from_utf8_lossy(&output.stderr).contains("would be shop/app:v1"), clashes, "{output:?}");
    }
    assert_eq!(site.digest_of("shop/app", "v1").as_deref(), Some(images[1].digest()));
    assert!(site.digest_of("shop/app", images[0].digest()).is_some());
}

#[test]
fn an_export_and_a_deletion_warn_of_what_their_user_would_not_expect() {
    let (site, image) = (Site::start(FIRST, 1, &[]), Image::oci(1, &[9]));
    let (report, file) = (Image::referrer(2, &image), site.cluster.node(0).folder().join("app.tar"));
    site.push("app", "one", &image);
    site.push("app", "index", &Image::index(vec![Image::oci(3, &[9])]));
    site.push("app", report.digest(), &report);
    let notes = |line: &str| {
        let output = site.command(&line.replace("FILE", file.to_str().unwrap())).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stderr).unwrap()
    };
    for (line, note, is_expected) in [
        ("image export app:one --platform linux/amd64 -o FILE", "linux/amd64", false),
        ("image export app:one --platform linux/arm64 -o FILE", "app:one is for linux/amd64", true),
        ("image export app:index -o FILE", "podman", false),
        ("image export app:index app:one -o FILE", "app.tar:app:index", true),
        ("image delete app:one", report.digest(), true),
    ] {
        let said = notes(line);
        assert_eq!(said.contains(note), is_expected, "{line}: {said}");
    }
}
