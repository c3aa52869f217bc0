//! Flags of lock requests, with the names and meanings that they have in the VMS and Linux lock managers.

use serde::{Deserialize, Serialize};

/// A set of flags. Which go together, and with what, is checked where the request is; a request with a set that makes no
/// sense is refused with the reason.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct Flags(u16);

bitflags::bitflags! {
    impl Flags: u16 {
        /// No flag.
        const NONE = 0;
        /// Refuse rather than queue.
        const NOQUEUE = 1;
        /// With NOQUEUE: holders that are in the way are told all the same.
        const NOQUEUEBAST = 1 << 1;
        /// A conversion to a higher mode waits behind conversions that wait, instead of overtaking them.
        const QUECVT = 1 << 2;
        /// A conversion that would be in a conversion deadlock gives its granted mode up (to NL) and waits on.
        const CONVDEADLK = 1 << 3;
        /// A request that closes a circle of waits is queued and told so, rather than refused; and its own wait does not
        /// count in anybody's circle.
        const NODLCKWT = 1 << 4;
        /// A new NL lock is granted whoever waits.
        const EXPEDITE = 1 << 5;
        /// If it must wait, at the head of its queue.
        const HEADQUE = 1 << 6;
        /// Granted as soon as no granted lock is in the way, whoever waits before it.
        const NOORDER = 1 << 7;
        /// PR instead of the wanted mode, where that is grantable at once and the wanted one is not.
        const ALTPR = 1 << 8;
        /// CW instead of the wanted mode, in the same way.
        const ALTCW = 1 << 9;
        /// Unlock also what waits.
        const FORCEUNLOCK = 1 << 10;
    }
}

impl std::fmt::Display for Flags {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&Vec::from_iter(self.iter_names().map(|(name, _)| name)).join("|"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_are_shown_by_their_names() {
        assert_eq!((Flags::NOQUEUE | Flags::ALTPR).to_string(), "NOQUEUE|ALTPR");
        assert_eq!(Flags::NONE.to_string(), "");
        assert!(!Flags::all().contains(Flags(1 << 11)));
    }
}
