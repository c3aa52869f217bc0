//! The check of the mirrors to a second site. Each cause is one problem, however many volumes it concerns.

use csnap_admin::{Cure, text};

use super::{Finding, warning};
use crate::observation::Observation;
use crate::{Mirror, MirrorState};

pub(super) fn mirrors(seen: &Observation) -> Vec<Finding> {
    seen.mirrors.iter().flat_map(of_mirror).collect()
}

fn of_mirror(Mirror { name, volumes, trouble, peer_trouble, is_paired, .. }: &Mirror) -> Vec<Finding> {
    let with = |state| volumes.iter().filter(move |it| it.state == state);
    let names =
        |state| Some(Vec::from_iter(with(state).map(|it| it.name.clone()))).filter(|all| !all.is_empty());
    let list = |advice: &str| Cure::csnap(format!("{advice}, and see"), "mirror list");
    let contested = names(MirrorState::TwoPrimaries).map(|volumes| {
        warning(
            format!(
                "the mirror {name} has two primaries: both sites can write {}",
                text::some_names(&volumes)
            ),
            Cure::csnap(
                "stop the guests at the site that is to give way, and there run",
                format!("mirror reverse {name}"),
            ),
        )
    });
    let lag = with(MirrorState::Late)
        .filter_map(|it| it.lag)
        .max()
        .map(|lag| text::interval(std::time::Duration::from_secs(lag.as_secs())));
    let behind = lag.as_ref().map(|lag| format!("; its copies are up to {lag} old")).unwrap_or_default();
    let failure = match (trouble, peer_trouble, names(MirrorState::Late)) {
        (Some(why), ..) => {
            Some(warning(format!("the mirror {name} fails: {why}{behind}"), list("correct that")))
        }
        (_, Some(why), _) => Some(warning(
            format!("the mirror {name} fails: at the other site, {why}{behind}"),
            list("correct that"),
        )),
        (.., Some(_)) if !is_paired => Some(warning(
            format!("the mirror {name} has no second site"),
            Cure::last_resort("use its token there, or run", format!("mirror remove {name}")),
        )),
        (.., Some(volumes)) => {
            let what =
                lag.map_or("has no complete copy yet".to_owned(), |lag| format!("lags by up to {lag}"));
            Some(warning(
                format!("the mirror {name} is late: {} {what}", text::some_names(&volumes)),
                list("check the other site and the link's speed"),
            ))
        }
        (None, None, None) => names(MirrorState::SourceDeleted).filter(|gone| gone.len() == volumes.len()).map(|gone| {
            warning(
                format!("the other site of the mirror {name} has lost or deleted every volume; only the copies here are left of {}", text::some_names(&gone)),
                list("promote them by name, or delete them"),
            )
        }),
    };
    contested.into_iter().chain(failure).collect()
}
