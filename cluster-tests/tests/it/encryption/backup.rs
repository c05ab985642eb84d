//! Backups of encrypted repositories, with and without the keys.

use std::{fs, path::Path};

use cluster_tests::{
    Flotilla, Image,
    cluster::Builder,
    process::{self, ANY_DISK, files_below},
};
use serde_json::{Value, json};

use super::fixture::{
    MARKER, change_key, create_plain_repository, create_repository, files_with, flotilla, has_encrypted_name,
    marked_image,
};
use crate::support::{
    common::{MIB, assert_incomplete, blob_path, client, pull},
    damage::Damage,
    push,
};

const OWN: &str = "own/app";
const PLAIN: &str = "plain/app";

/// Starts a node on a restored data folder.
fn serve(data: &Path) -> Flotilla {
    let config = data.with_extension("toml");
    let text = format!(
        "[node]\ndata_dir = {data:?}\n{ANY_DISK}[http]\nlisten = [\"127.0.0.1:0\"]\n[access.anonymous]\npull = true\n"
    );
    fs::write(&config, text).unwrap();
    process::Builder::new(crate::FLOTILLA).data(data).serve(&config).start()
}

#[test]
fn a_backup_is_ciphertext_and_restores_encrypted_images_only_with_the_passphrase() {
    let cluster = Builder::new(crate::FLOTILLA, 3).start();
    let (own, plain) = (marked_image(1, 3 * MIB / 2), Image::oci(2, &[50_000]));
    let layer = &own.layers()[0];
    let key = cluster.aws(0).create_key();
    create_repository(&cluster, OWN, &key);
    create_plain_repository(&cluster, PLAIN);
    push::image(&push::root(&cluster, 1), OWN, "latest", &own);
    push::image(&push::root(&cluster, 1), PLAIN, "latest", &plain);
    let temporary = tempfile::tempdir().unwrap();
    let (folder, at) = (temporary.path(), temporary.path().display());
    let run = |line: &str, exit_code: i32| flotilla(&cluster, line, exit_code);
    let saved_layer = |backup: &str| {
        let mut files = files_below(&folder.join(backup)).into_iter();
        let file = files.find(|file| file.to_string_lossy().contains(&layer.digest()[7..])).expect("the layer");
        assert!(has_encrypted_name(&file), "{}", file.display());
        file
    };

    fs::write(folder.join("passphrase"), "correct horse battery staple\n").unwrap();
    let passphrase = format!("--passphrase-file {at}/passphrase");
    run(&format!("backup --to {at}/full {passphrase}"), 0);
    run(&format!("backup verify {at}/full"), 0);
    run(&format!("restore --from {at}/full {passphrase} --data {at}/restored"), 0);
    let outboard = format!("{}.pieces", &layer.digest()[7..]);
    let has_outboard = files_below(&folder.join("restored")).iter().any(|it| it.to_string_lossy().ends_with(&outboard));
    assert!(has_outboard, "the first pull must not have to wait until the whole layer is hashed");
    let restored = serve(&folder.join("restored"));
    pull(&client(&restored), OWN, "latest", &own);
    pull(&client(&restored), PLAIN, "latest", &plain);
    for source in [format!(" --from {at}/full {passphrase}"), String::new()] {
        let line = format!("dr drill --scratch {at} --json{source}");
        let drill: Value = serde_json::from_str(&cluster.node(0).run(&line.split(' ').collect::<Vec<_>>())).unwrap();
        assert_eq!((&drill["images"]["whole"], &drill["images"]["incomplete"]), (&json!(2), &json!(0)), "{drill}");
    }

    Damage::Flip(MIB + 50_000).apply(&saved_layer("full")).unwrap();
    let report = run(&format!("backup verify {at}/full"), 1);
    assert!(report.contains(&layer.digest()[7..]), "{report}");

    change_key(&cluster, "RotateKeyOnDemand", &key);
    let warning = run(&format!("backup --to {at}/keyless"), 1);
    assert!(warning.contains("--passphrase-file"), "{warning}");
    // Backups in one folder share files, so one that is written after a rotation must serve an earlier backup.
    fs::copy(saved_layer("keyless"), saved_layer("full")).unwrap();
    run(&format!("restore --from {at}/full {passphrase} --data {at}/repaired"), 0);
    pull(&client(&serve(&folder.join("repaired"))), OWN, "latest", &own);
    let report = run(&format!("restore --from {at}/keyless --data {at}/locked"), 1);
    assert!(report.contains(layer.digest()) && !report.contains(plain.layers()[0].digest()), "{report}");
    let locked = serve(&folder.join("locked"));
    pull(&client(&locked), PLAIN, "latest", &plain);
    assert_incomplete(&client(&locked).fetch(&blob_path(OWN, layer), &[]), layer);

    assert_eq!(files_with(MARKER, folder), [""; 0], "the backups and the restored nodes must hold no plaintext");
}
