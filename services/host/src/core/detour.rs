//! A relay's decisions: which targets it connects to, when a link counts as down, and when connections return to the link.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use csnap_proto::{Name, Role};

/// A link must pass this many probes in a row before it is used again, so that a flapping link stays bypassed.
const GOOD_PROBES_MIN: u32 = 5;

/// The host to which a peer with this role may be relayed: only csnap's ports of the `others` qualify. A daemon trusts a loopback
/// connection from root, so no loopback address does.
pub(crate) fn permitted_host<'a>(
    role: Role,
    target: SocketAddr,
    others: &'a BTreeMap<Name, IpAddr>,
    ports: &BTreeSet<u16>,
) -> Option<&'a Name> {
    let is_permitted = matches!(role, Role::Node | Role::Lockd | Role::Operator)
        && ports.contains(&target.port())
        && !target.ip().to_canonical().is_loopback();
    others.iter().find(|(_, ip)| is_permitted && **ip == target.ip()).map(|(name, _)| name)
}

/// The result of asking a host whether it reaches a target directly.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Probe {
    Passed,
    Failed,
    /// One of the two hosts does not answer the relay either, so the link is not to blame.
    Unknown,
}

/// The state of one host's relayed connections to one target.
#[derive(Debug, Default)]
pub(crate) struct Detour {
    pub(crate) is_link_down: bool,
    good_probes: u32,
}

impl Detour {
    /// Returns whether the detour is still needed.
    pub(crate) fn on_probe(&mut self, probe: Probe, has_tunnels: bool) -> bool {
        self.good_probes = if probe == Probe::Passed { self.good_probes + 1 } else { 0 };
        self.is_link_down = probe == Probe::Failed || probe == Probe::Passed && self.is_link_down;
        self.good_probes < GOOD_PROBES_MIN && (has_tunnels || self.is_link_down)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_members_are_relayed_and_only_to_csnap_on_another_member() {
        let others = [("n2", "10.0.0.2"), ("n3", "127.0.0.3")]
            .map(|(name, ip)| (Name::new(name).unwrap(), ip.parse().unwrap()))
            .into();
        for (role, target, expected) in [
            (Role::Node, "10.0.0.2:7003", Some("n2")),
            (Role::Client, "10.0.0.2:7003", None),
            (Role::Node, "10.0.0.2:22", None),
            (Role::Node, "10.0.0.9:7003", None),
            (Role::Node, "127.0.0.3:7003", None),
        ] {
            let host = permitted_host(role, target.parse().unwrap(), &others, &[7003].into());
            assert_eq!(host.map(Name::as_str), expected, "{role} to {target}");
        }
    }

    #[test]
    fn a_flapping_link_stays_bypassed_and_a_steady_one_is_used_again() {
        let mut detour = Detour::default();
        for _ in 0..3 {
            assert!(detour.on_probe(Probe::Failed, true));
            assert!(
                (1..GOOD_PROBES_MIN).all(|_| detour.on_probe(Probe::Passed, true) && detour.is_link_down)
            );
        }
        assert!(!detour.on_probe(Probe::Passed, true));
    }

    #[test]
    fn a_silent_host_daemon_ends_no_tunnel_and_is_no_link_failure() {
        let mut detour = Detour::default();
        assert!(detour.on_probe(Probe::Failed, false));
        assert!(detour.on_probe(Probe::Unknown, true) && !detour.is_link_down);
        assert!(!detour.on_probe(Probe::Unknown, false));
    }
}
