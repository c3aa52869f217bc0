//! The check of the master keys.

use csnap_admin::{Cure, text};

use super::{Finding, warning};
use crate::observation::Observation;

pub(super) fn keys(seen: &Observation) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (id, volumes) in &seen.keys.needed {
        let lacking = seen.keys.of_hosts.iter().filter(|(_, keys)| !keys.contains(&id.to_string()));
        findings.extend(lacking.map(|(host, _)| {
            warning(
                format!("{host} lacks the master key {id}, and cannot open {}", text::some_names(volumes)),
                Cure::csnap("unless another host passes it on, give the key's copy to", "key add FILE"),
            )
        }));
    }
    if seen.keys.is_changing {
        findings.push(warning(
            "a change of the master key is unfinished, so the old key may still open volumes",
            Cure::csnap("repeat", "key change --out FILE"),
        ));
    }
    findings
}
