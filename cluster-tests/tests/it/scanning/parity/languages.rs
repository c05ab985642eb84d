//! Images with the packages of programming languages.

use aws_lc_rs::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use cluster_tests::clients::Python;
use serde_json::json;

use super::{
    File, Kind, file,
    formats::{go_program, rust_program, sqlite, zip},
    systems::{DEBIAN, deb, debian, dpkg, os_release},
};

pub fn kinds(python: &Python) -> impl Iterator<Item = Kind> {
    [interpreted_kinds(), compiled_kinds(), java_kinds(python), vec![bitnami()]].into_iter().flatten()
}

fn npm(folder: &str) -> File {
    file(
        &format!("{folder}/node_modules/@shop/cart/package.json"),
        r#"{"name": "@shop/cart", "version": "1.0.0-rc.1"}"#,
    )
}

fn interpreted_kinds() -> Vec<Kind> {
    let python = |path| file(path, "Metadata-Version: 2.1\nName: Shop_Cart\nVersion: 1.0\n");
    let egg = "usr/lib/python3/dist-packages/Shop_Cart-1.0.egg-info";
    let owned = file("var/lib/dpkg/info/python3-cart.md5sums", format!("{:032}  {egg}\n", 0));
    let wheel = "opt/venv/site-packages/Shop_Cart-1.0.dist-info/METADATA";
    let gem = "Gem::Specification.new do |s|\n  s.name = \"cart\".freeze\n  s.version = \"1.0.2.1\"\nend\n";
    let composer = json!({"packages": [{"name": "shop/cart", "version": "v1.0.0"}]}).to_string();
    vec![
        Kind::new("gems-on-debian", 2)
            .layer(&[debian("10.2"), dpkg(&[deb("ruby", "ruby", "2.5-1", DEBIAN)])])
            .layer(&[file("var/lib/gems/2.5.0/specifications/cart-1.0.2.1.gemspec", gem)])
            .advisory("debian 10", "ruby", "2.5-2")
            .advisory("rubygems::advisories", "cart", "1.0.3"),
        // Trivy skips the copy that belongs to a Debian package.
        Kind::new("python", 3)
            .layer(&[debian("12.1"), dpkg(&[deb("python3-cart", "cart", "1.0-1", DEBIAN)]), owned, python(egg)])
            .layer(&[python(wheel), python("app/Shop_Cart.egg-info/PKG-INFO")])
            .advisory("debian 12", "cart", "1.0-2")
            .advisory("pip::advisories", "shop-cart", "1.1"),
        Kind::new("npm-with-whiteouts", 2)
            .layer(&["app", "worker", "removed", "emptied"].map(npm))
            .layer(&[file(".wh.removed", ""), file("emptied/.wh..wh..opq", "")])
            .advisory("npm::advisories", "@shop/cart", "1.0.0-rc.2"),
        Kind::new("composer", 2)
            .layer(&["app", "admin"].map(|it| file(&format!("{it}/vendor/composer/installed.json"), &composer)))
            .advisory("composer::advisories", "shop/cart", "1.0.1"),
        Kind::new("unknown-system", 1)
            .layer(&[os_release("homemade", "1"), dpkg(&[deb("ruby", "ruby", "2.5-1", DEBIAN)]), python(wheel)])
            .advisory("pip::advisories", "shop-cart", "1.1"),
        // Trivy recognises Fedora, but has no advisories for it.
        Kind::new("unsupported-system", 1)
            .layer(&[file("etc/fedora-release", "Fedora release 40 (Forty)"), python(wheel)])
            .advisory("pip::advisories", "shop-cart", "1.1"),
    ]
}

fn compiled_kinds() -> Vec<Kind> {
    let dotnet = json!({
        "runtimeTarget": {"name": "net8"}, "targets": {"net8": {"Shop.Cart/1.0.0": {"runtime": {"Cart.dll": {}}}}},
        "libraries": {"Shop.Cart/1.0.0": {"type": "package"}},
    });
    let go = go_program("go1.21.1", "mod\texample.com/shop\tv1.0.0\t\ndep\texample.com/Cart\tv0.3.0\t\n");
    let rust = rust_program(&json!({"packages": [
        {"name": "shop", "version": "1.0.0", "source": "local", "dependencies": [1], "root": true},
        {"name": "cart", "version": "0.3.0", "source": "crates.io"},
    ]}));
    let lock = "version = 3\n\n[[package]]\nname = \"cart\"\nversion = \"0.3.0\"\n";
    vec![
        Kind::new("dotnet", 2)
            .layer(&["app/Shop.deps.json", "worker/Worker.deps.json"].map(|path| file(path, dotnet.to_string())))
            .advisory("nuget::advisories", "shop.cart", "1.0.1"),
        Kind::new("go-programs", 6)
            .layer(&["usr/bin/shop", "usr/bin/worker"].map(|path| file(path, &go)))
            .advisory("go::advisories", "stdlib", "1.21.2")
            .advisory("go::advisories", "example.com/shop", "1.0.1")
            .advisory("go::advisories", "example.com/Cart", "0.3.1"),
        Kind::new("rust-program", 1).layer(&[file("usr/bin/shop", rust)]).advisory(
            "cargo::advisories",
            "cart",
            "0.3.1",
        ),
        Kind::new("busybox-with-lock-file", 1)
            .layer(&[file("bin/busybox", "not a program"), file("Cargo.lock", lock)])
            .advisory("cargo::advisories", "cart", "0.3.1"),
    ]
}

/// Returns a JAR file that does not name its artifact, like those of Spring. Only the Java index identifies it.
fn bare_jar(python: &Python) -> Vec<u8> {
    zip(python, &[file("Beans.class", "not a class")])
}

/// Returns the file `trivy-java.db`.
pub fn java_index(python: &Python) -> Vec<u8> {
    let sha1 = hex::encode(digest(&SHA1_FOR_LEGACY_USE_ONLY, &bare_jar(python)));
    let statements = format!(
        "CREATE TABLE artifacts(id INTEGER PRIMARY KEY, group_id TEXT, artifact_id TEXT);
         CREATE TABLE indices(artifact_id INTEGER, version TEXT, sha1 BLOB, archive_type TEXT);
         INSERT INTO artifacts VALUES (1, 'com.example', 'beans');
         INSERT INTO indices VALUES (1, '5.3.0', x'{sha1}', 'jar');"
    );
    sqlite(python, statements)
}

fn java_kinds(python: &Python) -> Vec<Kind> {
    let properties = "groupId=com.example\nartifactId=cart\nversion=1.0.0\n";
    let named = zip(python, &[file("META-INF/maven/com.example/cart/pom.properties", properties)]);
    let war = zip(python, &[file("WEB-INF/lib/cart.jar", &named), file("WEB-INF/lib/beans.jar", bare_jar(python))]);
    vec![
        Kind::new("java-war", 2)
            .layer(&[file("usr/local/tomcat/webapps/shop.war", war)])
            .advisory("maven::advisories", "com.example:cart", "1.0.1")
            .advisory("maven::advisories", "com.example:beans", "5.3.1"),
        Kind::new("java-jars", 2).layer(&["app/cart.jar", "worker/cart.jar"].map(|path| file(path, &named))).advisory(
            "maven::advisories",
            "com.example:cart",
            "1.0.1",
        ),
    ]
}

/// Returns an image that lists its application in an embedded SBOM.
fn bitnami() -> Kind {
    let url = "pkg:bitnami/store@7.0.1-2?arch=amd64&distro=debian-12";
    let reference = json!({"referenceCategory": "PACKAGE-MANAGER", "referenceType": "purl", "referenceLocator": url});
    let sbom = json!({
        "spdxVersion": "SPDX-2.3", "SPDXID": "SPDXRef-DOCUMENT", "name": "store",
        "creationInfo": {"creators": ["Organization: Example"]},
        "packages": [{
            "SPDXID": "SPDXRef-store", "name": "store", "versionInfo": "7.0.1-2",
            "externalRefs": [reference],
        }],
    });
    Kind::new("bitnami", 1)
        .layer(&[debian("12.1"), dpkg(&[deb("libc6", "glibc", "2.36-9+deb12u9", DEBIAN)])])
        .layer(&[file("opt/bitnami/store/.spdx-store.spdx", sbom.to_string())])
        .advisory("bitnami::advisories", "store", "7.0.2")
}
