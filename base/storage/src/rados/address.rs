//! `rados://[USER@]CEPH_POOL/NAME`.

use std::fmt;
use std::path::Path;

const SCHEME: &str = "rados:";

const PART_BYTES_MAX: usize = 128;

/// Where a pool lies in Ceph.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Address {
    /// Without `client.`.
    user: Option<String>,
    pub(super) ceph_pool: String,
    pub(super) namespace: String,
}

impl Address {
    /// The address that stands in place of a pool's path. `None` if it is an ordinary path; an error, for people, if it is malformed.
    #[must_use]
    pub fn of(path: &Path) -> Option<Result<Self, String>> {
        let text = path.to_str()?.strip_prefix(SCHEME)?;
        Some(Self::parse(text).ok_or_else(|| {
            format!("expected rados://CEPH_POOL/NAME or rados://USER@CEPH_POOL/NAME, with at most {PART_BYTES_MAX} letters, digits, '.', '_' and '-' in each part")
        }))
    }

    fn parse(text: &str) -> Option<Self> {
        let (place, namespace) = text.strip_prefix("//")?.trim_end_matches('/').split_once('/')?;
        let (user, ceph_pool) =
            place.split_once('@').map_or((None, place), |(user, pool)| (Some(without_type(user)), pool));
        let is_name = |part: &str| {
            (1..=PART_BYTES_MAX).contains(&part.len())
                && part.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
        };
        user.into_iter().chain([ceph_pool, namespace]).all(is_name).then(|| Self {
            user: user.map(str::to_owned),
            ceph_pool: ceph_pool.to_owned(),
            namespace: namespace.to_owned(),
        })
    }

    /// The Ceph user: that of the address, or the one that `ceph_args` names as Ceph's tools would read it, or `admin`.
    pub(super) fn client_name(&self, ceph_args: &str) -> String {
        let words: Vec<_> = ceph_args.split([' ', '=']).filter(|word| !word.is_empty()).collect();
        let named = words.windows(2).rfind(|pair| matches!(pair[0], "--id" | "--user" | "--name" | "-n"));
        format!(
            "client.{}",
            self.user.as_deref().or(named.map(|pair| without_type(pair[1]))).unwrap_or("admin")
        )
    }
}

fn without_type(name: &str) -> &str {
    name.strip_prefix("client.").unwrap_or(name)
}

impl fmt::Display for Address {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let user = self.user.as_ref().map(|user| format!("{user}@")).unwrap_or_default();
        write!(formatter, "{SCHEME}//{user}{}/{}", self.ceph_pool, self.namespace)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_names_a_pool_a_namespace_and_maybe_a_user() {
        let of = |text: &str| Address::of(Path::new(text));
        assert_eq!(of("/mnt/rados:"), None);
        for bad in [
            "rados://rbd",
            "rados:/rbd/a",
            "rados://rbd/a/b",
            "rados:///a",
            "rados://@rbd/a",
            "rados://rbd/a\"b",
        ] {
            assert!(matches!(of(bad), Some(Err(_))), "{bad}");
        }
        let (plain, named) =
            (of("rados://rbd/a/").unwrap().unwrap(), of("rados://client.vm@rbd/a").unwrap().unwrap());
        assert_eq!([plain.to_string(), named.to_string()], ["rados://rbd/a", "rados://vm@rbd/a"]);
        let names = [
            plain.client_name(""),
            plain.client_name("-k key --name=client.b"),
            plain.client_name("--id  c"),
            named.client_name("--id c"),
        ];
        assert_eq!(names, ["client.admin", "client.b", "client.c", "client.vm"]);
    }
}
