//! A seeded model of one host, whose files are changed, copied, restored and deleted while it runs.

use std::collections::BTreeMap;

use super::*;

type Files = BTreeMap<PathBuf, Vec<u8>>;

fn files_in(dir: &Path) -> Files {
    let paths = dir.read_dir().into_iter().flatten().map(|entry| entry.unwrap().path());
    paths.map(|path| (path.clone(), whole::file(path).unwrap())).collect()
}

#[test]
fn no_restore_under_a_running_sealed_host_changes_its_secrets_or_its_seal() {
    for seed in 0..60_u8 {
        let root = tempfile::tempdir_in("/dev/shm").unwrap();
        let home = Home::of(&root.path().join("run/csnap"));
        let (mut secret, mut seal, mut backups) = (None, Seal::None, vec![Files::new()]);
        for (step, draw) in blake3::hash(&[seed]).as_bytes().iter().map(|draw| usize::from(*draw)).enumerate()
        {
            match draw % 6 {
                0 => {
                    secret = Some(format!("secret-{step}"));
                    home.update(|keyring| keyring.set_named("test", secret.clone())).unwrap();
                }
                1 => {
                    seal = [Seal::Tpm, Seal::KeyFile][draw / 6 % 2];
                    home.seal_with(seal).unwrap();
                }
                2 => backups.push(files_in(&home.dir)),
                3 | 4 if seal != Seal::None => {
                    if draw % 6 == 4 {
                        files_in(&home.dir).into_keys().for_each(|path| fs::remove_file(path).unwrap());
                    }
                    backups[draw / 6 % backups.len()]
                        .iter()
                        .for_each(|(path, bytes)| replace(path, bytes).unwrap());
                }
                // A reboot.
                _ => drop(fs::remove_dir_all(root.path().join("run/csnap-keys"))),
            }
            // The host daemon's round.
            if home.needs_update() {
                home.update(|_| ()).unwrap();
            }
            let found =
                (home.peek().unwrap().named("test").map(str::to_owned), home.seal(), home.needs_update());
            assert_eq!(found, (secret.clone(), seal, false), "seed {seed}, step {step}");
            let is_plain = |bytes: &Vec<u8>| String::from_utf8_lossy(bytes).contains("secret-");
            assert!(
                seal == Seal::None || !files_in(&home.dir).values().any(is_plain),
                "seed {seed}, step {step}"
            );
        }
    }
}
