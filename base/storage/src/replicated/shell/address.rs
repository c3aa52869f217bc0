//! `replicated://HOST:PORT,…`

use std::net::{SocketAddr, ToSocketAddrs};
use std::path::Path;

use super::protocol::REPLICAS_MAX;

const SCHEME: &str = "replicated:";

/// Where some of a pool's replicas listen. They name the others.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Address(Vec<String>);

impl Address {
    /// `None` if the location is of another kind. The error is one line for people.
    #[must_use]
    pub fn of(location: &Path) -> Option<Result<Self, String>> {
        let rest = location.to_str()?.strip_prefix(SCHEME)?;
        let replicas: Vec<_> =
            rest.trim_matches('/').split(',').map(|replica| replica.trim().to_owned()).collect();
        let is_valid = |replica: &String| {
            replica.rsplit_once(':').is_some_and(|(host, port)| {
                !host.is_empty() && port.parse::<u16>().is_ok_and(|port| port > 0)
            })
        };
        Some(if rest.starts_with("//") && replicas.len() <= REPLICAS_MAX && replicas.iter().all(is_valid) {
            Ok(Self(replicas))
        } else {
            Err(format!("expected replicated://HOST:PORT,HOST:PORT,… with at most {REPLICAS_MAX} replicas"))
        })
    }

    /// The location of a pool with these replicas.
    pub fn location(replicas: impl IntoIterator<Item = impl ToString>) -> String {
        let replicas: Vec<_> = replicas.into_iter().map(|replica| replica.to_string()).collect();
        format!("{SCHEME}//{}", replicas.join(","))
    }

    /// Looks up host names, which blocks. Those that fail are left out.
    ///
    /// # Errors
    /// One line for people, if none is left.
    pub fn resolve(&self) -> Result<Vec<SocketAddr>, String> {
        let found: Vec<_> =
            self.0.iter().filter_map(|replica| replica.to_socket_addrs().ok()?.next()).collect();
        if found.is_empty() { Err(format!("cannot resolve {}", self.0.join(", "))) } else { Ok(found) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_read_as_people_type_them() {
        let of = |text: &str| Address::of(text.as_ref());
        let both = Address(vec!["a:1".into(), "[::1]:2".into()]);
        for text in ["replicated://a:1,[::1]:2", "replicated://a:1, [::1]:2/"] {
            assert_eq!(of(text), Some(Ok(both.clone())));
        }
        for text in
            ["replicated://", "replicated://a", "replicated://a:0", "replicated:/a:1", "replicated://a:1,"]
        {
            assert!(matches!(of(text), Some(Err(_))), "{text}");
        }
        assert_eq!(of("/srv/replicated"), None);
    }
}
