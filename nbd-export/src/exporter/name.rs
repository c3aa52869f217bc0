//! What the name of an export asks for: `VOL` a volume, `VOL@SNAP` a snapshot, and `VOL@-15m` or `VOL@2026-11-20T10:00Z` the youngest
//! snapshot of that time, whatever it is called; no snapshot can be called so. With `+rw` behind a snapshot it is a writable view
//! of it, with `+shared` behind a volume one that exporters have in turn, with `+multi` one that they write at the same
//! time. The empty name leaves the choice to the exporter. A final `+guest`, `+guest=ID`, `+reconnect` or `+force` describes the client, and means the same export.

use std::str::FromStr;

use csnap_client::Moment;
use csnap_proto::{FORCE, GUEST, MULTI, Name, RECONNECT, SHARED, Target};

use crate::guests::GuestSuffix;

/// See the module.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ExportName {
    Default,
    Target(Target),
    Youngest {
        volume: Name,
        by: Moment,
    },
    /// A writable view of the snapshot that this means.
    Scratch(Box<ExportName>),
    /// The volume, in turn with others who call it so.
    InTurn(Name),
    /// The volume, at the same time as others who call it so.
    Multi(Name),
}

/// What makes the name of a snapshot that of a writable view.
pub(super) const SCRATCH: &str = "+rw";

impl FromStr for ExportName {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text.is_empty() {
            return Ok(Self::Default);
        }
        if let Some((of, rest)) = text.split_once(FORCE) {
            if of.is_empty() || !rest.is_empty() || GuestSuffix::split(of)?.1.is_some() {
                return Err(format!("{FORCE} must end the export name of a tool; a guest cannot use it"));
            }
            return of.parse();
        }
        if let (of, Some(_)) = GuestSuffix::split(text)? {
            if of.is_empty() || of.contains(RECONNECT) {
                return Err(format!(
                    "{GUEST} must follow the export name of a volume or snapshot, before any {RECONNECT}"
                ));
            }
            return of.parse();
        }
        if let Some(of) = text.strip_suffix(SHARED) {
            return Name::new(of)
                .map(Self::InTurn)
                .map_err(|_| format!("{SHARED} must follow a volume name"));
        }
        if let Some(of) = text.strip_suffix(MULTI) {
            return Name::new(of).map(Self::Multi).map_err(|_| format!("{MULTI} must follow a volume name"));
        }
        if let Some(of) = text.strip_suffix(SCRATCH) {
            return match of.parse()? {
                Self::Target(Target { snapshot: None, .. })
                | Self::Default
                | Self::Scratch(_)
                | Self::InTurn(_)
                | Self::Multi(_) => Err(format!("{SCRATCH} must follow a snapshot name")),
                snapshot => Ok(Self::Scratch(Box::new(snapshot))),
            };
        }
        if let Some((volume, moment)) = text.split_once('@')
            && Moment::is_meant_by(moment)
        {
            let volume = Name::new(volume).map_err(|error| error.to_string())?;
            return Ok(Self::Youngest { volume, by: moment.parse()? });
        }
        text.parse().map(Self::Target).map_err(|error: csnap_proto::ids::NameError| error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use csnap_proto::WallMillis;

    use super::*;

    /// 2026-11-20T10:00Z.
    const TEN: WallMillis = WallMillis(1_795_168_800_000);

    #[test]
    fn moments_are_told_from_names() {
        let named = |text: &str| text.parse::<ExportName>().ok();
        assert_eq!(named(""), Some(ExportName::Default));
        for name in ["vm", "vm@daily", "vm@2026-11-20"] {
            assert_eq!(named(name), Some(ExportName::Target(name.parse().expect("a target"))));
        }
        let at = |later: u64| Some(Moment::At(WallMillis(TEN.0 + later)));
        let ago = |seconds| Some(Moment::Ago(Duration::from_secs(seconds)));
        for (text, by) in [
            ("-15m", ago(900)),
            ("-0s", ago(0)),
            ("-2w", ago(14 * 86_400)),
            ("2026-11-20T10:00Z", at(999)),
            ("2026-11-20T10:00:30Z", at(30_999)),
            ("2026-11-20T11:00+01:00", at(999)),
            ("2026-11-20T10:00", None),
            ("1969-01-01T00:00Z", None),
            ("-15", None),
            ("-m", None),
            ("-+5m", None),
            ("-ä", None),
            ("-", None),
            ("-9999999999999999999w", None),
        ] {
            let expected = by.map(|by| ExportName::Youngest { volume: Name::new("vm").expect("a name"), by });
            assert_eq!(named(&format!("vm@{text}")), expected, "{text}");
        }
        assert_eq!(named("../vm@-15m"), None);
        for snapshot in ["vm@daily", "vm@-15m"] {
            let of = named(snapshot).map(|of| ExportName::Scratch(Box::new(of)));
            assert_eq!(named(&format!("{snapshot}+rw")), of);
        }
        assert_eq!(named("vm+shared"), Name::new("vm").ok().map(ExportName::InTurn));
        assert_eq!(named("vm+shared+reconnect"), named("vm+shared"));
        assert_eq!(named("vm+shared+force"), named("vm+shared"));
        for name in [
            "+force",
            "vm+force+shared",
            "vm+force+reconnect",
            "vm+guest+force",
            "+reconnect",
            "vm+reconnect+shared",
            "vm@daily+rw+reconnect",
            "vm+rw",
            "+rw",
            "vm@daily+rw+rw",
            "vm@daily+ro",
            "+shared",
            "vm@daily+shared",
            "vm+shared+rw",
            "vm@daily+multi",
            "vm+multi+rw",
        ] {
            assert_eq!(named(name), None, "{name}");
        }
    }
}
