//! Images whose packages belong to the operating system.

use cluster_tests::clients::Python;
use serde_json::json;

use super::{
    File, Kind, file,
    formats::{Rpm, rpm_berkeley, rpm_ndb, rpm_sqlite},
};

const RHEL_6: &str = "rhel-6-server-rpms";
const RHEL_7: &str = "rhel-7-server-rpms";
const RHEL_8: &str = "rhel-8-for-x86_64-appstream-rpms";
const RHEL_9_EUS: &str = "rhel-9-for-x86_64-baseos-eus-rpms";
const RHEL_9_EXTRA: &str = "extra-for-rhel-9-x86_64-rpms";
const UBI_7_BUILD: &str = "ubi7-container-7.9-5-x86_64";

/// The repositories and image builds to which Red Hat's advisories apply, each after the name of its bucket. Trivy
/// assumes the first three for an image that names none.
pub const RED_HAT_SOURCES: [(&str, &str); 6] = [
    ("repository", RHEL_6),
    ("repository", RHEL_7),
    ("repository", RHEL_8),
    ("repository", RHEL_9_EUS),
    ("repository", RHEL_9_EXTRA),
    ("nvr", UBI_7_BUILD),
];

pub const DEBIAN: &str = "Debian <packages@lists.debian.org>";
const UBUNTU: &str = "Ubuntu Developers <ubuntu-devel-discuss@lists.ubuntu.com>";

pub fn kinds(python: &Python) -> impl Iterator<Item = Kind> {
    [apk_kinds(), dpkg_kinds(), red_hat_kinds(python), other_rpm_kinds(python)].into_iter().flatten()
}

pub fn os_release(id: &str, version: &str) -> File {
    file("etc/os-release", format!("ID={id}\nVERSION_ID=\"{version}\"\n"))
}

/// Returns a paragraph of dpkg's status file.
pub fn deb(name: &str, source: &str, version: &str, maintainer: &str) -> String {
    format!(
        "Package: {name}\nStatus: install ok installed\nMaintainer: {maintainer}\nArchitecture: amd64\n\
         Source: {source}\nVersion: {version}\n\n"
    )
}

pub fn dpkg(packages: &[String]) -> File {
    file("var/lib/dpkg/status", packages.concat())
}

pub fn debian(release: &str) -> File {
    file("etc/debian_version", release)
}

/// Returns a package with an epoch, and with a name other than that of its source package.
fn rpm(vendor: &'static str, version: &'static str) -> Rpm {
    Rpm { name: "tls-libs", source: "tls", epoch: 1, version, arch: "x86_64", vendor, module: "" }
}

fn apk_kinds() -> Vec<Kind> {
    let packages = "P:libtls\nV:1.2-r1\nA:x86_64\no:tls\n\nP:tls-tools\nV:1.2-r1\nA:x86_64\no:tls\n\n";
    let installed = || file("lib/apk/db/installed", packages);
    let repository = |branch| file("etc/apk/repositories", format!("https://mirror.example/alpine/{branch}/main\n"));
    vec![
        Kind::new("alpine", 2)
            .layer(&[file("etc/alpine-release", "3.10.2"), repository("v3.10"), installed()])
            .advisory("alpine 3.10", "tls", "1.2-r1")
            .advisory("alpine 3.10", "tls", "1.2-r2"),
        // The repository takes precedence over the release.
        Kind::new("alpine-distroless-edge", 2)
            .layer(&[os_release("alpine", "3.16"), repository("edge"), installed()])
            .advisory("alpine 3.16", "tls", "1.2-r3")
            .advisory("alpine edge", "tls", "1.3-r0"),
        Kind::new("wolfi", 2)
            .layer(&[os_release("wolfi", "20230201"), file("usr/lib/apk/db/installed", packages)])
            .advisory("wolfi", "tls", "1.2-r4"),
    ]
}

fn dpkg_kinds() -> Vec<Kind> {
    let ubuntu = |release| file("etc/lsb-release", format!("DISTRIB_ID=Ubuntu\nDISTRIB_RELEASE={release}\n"));
    let tls = |maintainer| deb("libtls1", "tls", "1:1.2-3", maintainer);
    let distroless = |name| {
        let paragraph = deb(name, "tls", "1.2-3", DEBIAN).replace("Status: install ok installed\n", "");
        file(&format!("var/lib/dpkg/status.d/{name}"), paragraph)
    };
    let esm = json!({"services": [{"name": "esm-infra", "status": "enabled"}]});
    vec![
        // The version of the source package counts, although that of `libpack` is above the fix.
        Kind::new("debian", 3)
            .layer(&[debian("10.1"), dpkg(&[tls(DEBIAN), deb("libpack", "pack (2.0-1)", "3:2.0-rc1-1+b1", DEBIAN)])])
            .advisory("debian 10", "tls", "1:1.2-3+deb10u1")
            .advisory("debian 10", "tls", "")
            .advisory("debian 10", "pack", "2.0-2"),
        Kind::new("debian-third-party", 1)
            .layer(&[debian("11.2"), dpkg(&[tls(DEBIAN), deb("engine", "tls", "1.0", "Docker <support@docker.com>")])])
            .advisory("debian 11", "tls", "1:1.2-4"),
        Kind::new("distroless", 2)
            .layer(&[debian("9.9"), distroless("libtls1")])
            .layer(&[distroless("tls-tools")])
            .advisory("debian 9", "tls", "1.2-4"),
        Kind::new("distroless-whiteout", 1)
            .layer(&[debian("9.9"), distroless("libtls1"), distroless("tls-tools")])
            .layer(&[file("var/lib/dpkg/status.d/.wh.tls-tools", "")])
            .advisory("debian 9", "tls", "1.2-4"),
        Kind::new("ubuntu", 2)
            .layer(&[debian("buster/sid"), ubuntu("18.04"), dpkg(&[tls(UBUNTU)])])
            .advisory("ubuntu 18.04", "tls", "1:1.2-3ubuntu1")
            .advisory("ubuntu 18.04", "tls", ""),
        Kind::new("ubuntu-esm", 1)
            .layer(&[ubuntu("16.04"), dpkg(&[tls(UBUNTU)])])
            .layer(&[file("var/lib/ubuntu-advantage/status.json", esm.to_string())])
            .advisory("ubuntu 16.04-ESM", "tls", "1:1.2-3+esm1"),
    ]
}

fn red_hat_kinds(python: &Python) -> Vec<Kind> {
    let centos = |release| file("etc/centos-release", format!("CentOS release {release} (Final)"));
    let rhel = |release| file("etc/redhat-release", format!("Red Hat Enterprise Linux release {release} (Made Up)"));
    let content_set = |name: &str| {
        file(&format!("root/buildinfo/content_manifests/{name}.json"), json!({"content_sets": [name]}).to_string())
    };
    let dockerfile = "FROM scratch\nLABEL com.redhat.component=\"ubi7-container\" architecture=\"x86_64\"\n";
    let [el6, el7] = ["1.2-3.el6", "1.2-3.el7"].map(|version| rpm("CentOS", version));
    let [ubi7, ubi8, ubi9] = ["1.2-3.el7", "1.2-3.module+el8", "1.2-3.el9"].map(|it| rpm("Red Hat, Inc.", it));
    vec![
        Kind::new("centos-6", 2)
            .layer(&[centos("6.10"), rpm_berkeley(&[el6])])
            .advisory(RHEL_6, "tls-libs", "1:1.2-4.el6")
            .advisory(RHEL_6, "tls-libs", ""),
        Kind::new("centos-7-two-architectures", 2)
            .layer(&[centos("7.6.1810"), rpm_berkeley(&[el7, Rpm { arch: "i686", ..el7 }])])
            .advisory(RHEL_7, "tls-libs", "1:1.2-4.el7"),
        Kind::new("centos-7-third-party", 1)
            .layer(&[centos("7.6.1810"), rpm_berkeley(&[el7, Rpm { name: "engine", vendor: "Example Ltd", ..el7 }])])
            .advisory(RHEL_7, "tls-libs", "1:1.2-4.el7")
            .advisory(RHEL_7, "engine", "1:1.2-4.el7"),
        Kind::new("ubi-7-buildinfo", 2)
            .layer(&[rhel("7.9"), rpm_berkeley(&[ubi7])])
            .layer(&[file("root/buildinfo/Dockerfile-ubi7-7.9-5", dockerfile)])
            .advisory(UBI_7_BUILD, "tls-libs", "1:1.2-5.el7")
            .advisory(UBI_7_BUILD, "tls-libs", ""),
        Kind::new("ubi-8-module", 1)
            .layer(&[rhel("8.6"), rpm_berkeley(&[Rpm { module: "tls:1:8060020220101:0123abcd", ..ubi8 }])])
            .advisory(RHEL_8, "tls:1::tls-libs", "1:1.2-4.module+el8")
            .advisory(RHEL_8, "tls:2::tls-libs", "1:2.0-1.module+el8"),
        // Each package has the content sets of the layer that installed it.
        Kind::new("ubi-9-content-manifests", 2)
            .layer(&[rhel("9.2"), content_set(RHEL_9_EUS), rpm_sqlite(python, &[ubi9])])
            .layer(&[content_set(RHEL_9_EXTRA), rpm_sqlite(python, &[ubi9, Rpm { name: "engine", ..ubi9 }])])
            .advisory(RHEL_9_EUS, "tls-libs", "1:1.2-4.el9_2")
            .advisory(RHEL_9_EXTRA, "engine", "1:1.2-5.el9"),
    ]
}

fn other_rpm_kinds(python: &Python) -> Vec<Kind> {
    let release = |name, text| file(&format!("etc/{name}-release"), text);
    let berkeley = |vendor| rpm_berkeley(&[rpm(vendor, "1.2-3")]);
    let ndb = |vendor| rpm_ndb(&[rpm(vendor, "1.2-3")]);
    let microsoft = "Microsoft Corporation";
    let sqlite = rpm_sqlite(python, &[rpm(microsoft, "1.2-3")]);
    let row = format!("tls-libs\t1.2-3\t1\t1\t{microsoft}\t(none)\t1\tx86_64\t0\ttls-1.2-3.src.rpm\n");
    let manifest = file("var/lib/rpmmanifest/container-manifest-2", row);
    let rows = [
        ("amazon-1", release("system", "Amazon Linux AMI release 2018.03"), berkeley("Amazon.com"), "amazon linux 1"),
        ("amazon-2", release("system", "Amazon Linux release 2 (Karoo)"), berkeley("Amazon Linux"), "amazon linux 2"),
        ("alma", release("almalinux", "AlmaLinux release 8.5"), berkeley("AlmaLinux"), "alma 8"),
        ("rocky", release("rocky", "Rocky Linux release 8.5"), berkeley("Rocky"), "rocky 8"),
        ("oracle", release("oracle", "Oracle Linux Server release 8.0"), berkeley("Oracle America"), "Oracle Linux 8"),
        ("leap", os_release("opensuse-leap", "15.1"), berkeley("openSUSE"), "openSUSE Leap 15.1"),
        ("tumbleweed", os_release("opensuse-tumbleweed", "20240607"), ndb("openSUSE"), "openSUSE Tumbleweed"),
        ("sle-micro", os_release("sle-micro-rancher", "5.4"), ndb("SUSE LLC"), "SUSE Linux Enterprise Micro 5.4"),
        ("photon", os_release("photon", "3.0"), berkeley("VMware, Inc."), "Photon OS 3.0"),
        ("mariner", os_release("mariner", "1.0.20220122"), berkeley(microsoft), "CBL-Mariner 1.0"),
        ("mariner-distroless", os_release("mariner", "2.0"), manifest, "CBL-Mariner 2.0"),
        ("azure", os_release("azurelinux", "3.0"), sqlite, "Azure Linux 3.0"),
    ];
    // Trivy looks up either the package or its source package, depending on the system.
    let kind = |(name, release, packages, source)| {
        let kind = Kind::new(name, 1).layer(&[release, packages]);
        kind.advisory(source, "tls-libs", "1:1.2-4").advisory(source, "tls", "1:1.2-5")
    };
    rows.map(kind).into()
}
