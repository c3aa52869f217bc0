//! `csnap cert`

use std::path::Path;

use anyhow::Context;
use csnap_host::ca::{self, Files};
use csnap_proto::Role;
use serde_json::json;

use crate::args::cert::Cert;
use crate::output;

/// `dir` is the authority's.
pub(crate) fn run(dir: &Path, json: bool, cert: Cert) -> anyhow::Result<()> {
    let _lock = ca::lock(dir);
    let (role, wanted) = match cert {
        Cert::Ca { path, cluster, days } => {
            ca::create_authority(&path, &cluster, days)?;
            let files = Files::new(&path, "ca");
            return output::done(json, &json!({ "ca": files.cert, "key": files.key }));
        }
        Cert::Revoke { role, name } => return revoke(dir, json, &format!("{role}-{name}")),
        Cert::Node(wanted) => (Role::Node, wanted),
        Cert::Lockd(wanted) => (Role::Lockd, wanted),
        Cert::Operator(wanted) => (Role::Operator, wanted),
        Cert::Client(wanted) => (Role::Client, wanted),
    };
    let files = Files::new(dir, &format!("{role}-{}", wanted.name));
    if wanted.renew {
        ca::renew(dir, role, &wanted.name, &wanted.host, wanted.days)?;
    } else {
        ca::issue(dir, role, wanted.name, &wanted.host, ca::lifetime(wanted.days))?;
    }
    show(&Files::new(dir, "ca").cert, &files, json)
}

fn revoke(dir: &Path, json: bool, name: &str) -> anyhow::Result<()> {
    let ca = ca::revoke(dir, name)?;
    if json {
        return output::json(&json!({ "ca": ca }));
    }
    output::print(&format!(
        "revoked {name}; copy {} to every machine that csnap cluster show does not list\n",
        ca.display()
    ))
}

/// The lines that a configuration file needs.
fn show(ca: &Path, files: &Files, json: bool) -> anyhow::Result<()> {
    let absolute = |path: &Path| path.canonicalize().with_context(|| path.display().to_string());
    let (ca, cert, key) = (absolute(ca)?, absolute(&files.cert)?, absolute(&files.key)?);
    if json {
        return output::json(&json!({ "ca": ca, "cert": cert, "key": key }));
    }
    output::print(&format!("[tls]\nca = {ca:?}\ncert = {cert:?}\nkey = {key:?}\n"))
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "tests read their own files and programs whole")]
mod tests {
    use crate::args::cert::Wanted;
    use std::os::unix::fs::PermissionsExt;

    use csnap::Name;

    use super::*;

    fn wanted(name: &str, renew: bool) -> Wanted {
        Wanted { name: Name::new(name).expect("a name"), days: 1, host: vec!["n1.example".into()], renew }
    }

    fn make_ca(dir: &Path) -> anyhow::Result<()> {
        run(dir, true, Cert::Ca { path: dir.to_owned(), cluster: Name::new("c").expect("a name"), days: 2 })
    }

    #[test]
    fn nothing_is_overwritten_and_keys_are_for_their_owner() {
        let dir = tempfile::tempdir().expect("a directory");
        let dir = dir.path();
        let error = run(dir, true, Cert::Node(wanted("n1", false))).expect_err("no authority");
        assert!(error.to_string().contains("has no ca.pem"), "{error}");
        make_ca(dir).expect("makes it");
        assert!(make_ca(dir).expect_err("once").to_string().contains("already exists"));
        run(dir, true, Cert::Node(wanted("n1", false))).expect("makes it");
        let read = |file: &str| std::fs::read_to_string(dir.join(file)).expect("is there");
        let (cert, key) = (read("node-n1.pem"), read("node-n1.key"));
        let error = run(dir, true, Cert::Node(wanted("n1", false))).expect_err("once");
        assert!(error.to_string().contains("--renew"), "{error}");
        assert_eq!((read("node-n1.pem"), read("node-n1.key")), (cert.clone(), key.clone()));
        for key in ["ca.key", "node-n1.key"] {
            let mode = std::fs::metadata(dir.join(key)).expect("is there").permissions().mode();
            assert_eq!(mode & 0o777, 0o600, "{key}");
        }
        run(dir, true, Cert::Node(wanted("n1", true))).expect("renews");
        assert!(read("node-n1.pem") != cert && read("node-n1.key") == key);
        let error = run(dir, true, Cert::Client(wanted("n1", true))).expect_err("there is none");
        assert!(error.to_string().contains("client-n1.pem"), "{error}");
    }
}
