use super::*;

fn name(text: &str) -> Name {
    text.parse().unwrap()
}

fn finding(text: &str) -> Finding {
    let (severity, check) = match text {
        "the pool is full" => ("down", "space"),
        _ if text.starts_with("no ") => ("down", "server"),
        _ if text.starts_with("node ") => ("warning", "nodes"),
        _ if text.contains("replica") => ("warning", "replicas"),
        _ => ("warning", "backups"),
    };
    let [pool, check, severity, message, cure] =
        ["default", check, severity, text, "wait"].map(str::to_owned);
    Finding { pool, check, severity, message, cure }
}

/// The host that decides, with one receiver that is always up.
#[derive(Clone, Default)]
struct Site {
    ledger: Ledger,
    now: i64,
}

impl Site {
    /// Lets time pass while each host finds these problems. Returns what the receiver gets.
    fn pass(&mut self, watch: &mut Watch, seconds: i64, hosts: &[(&str, &[&str])]) -> Vec<(Event, String)> {
        let (members, volumes) = (["n1", "n2", "w"].map(name).into(), ["100", "101-disk"].map(name).into());
        let sight = |(host, found): &(&str, &[&str])| {
            let pools = (*host != "w").then(|| "default".to_owned()).into_iter().collect();
            (name(host), Sight::of(found.iter().copied().map(finding), &volumes, pools))
        };
        let (sights, mut got) = (hosts.iter().map(sight).collect(), Vec::new());
        let survey = Survey::of(&sights, &members);
        for _ in 0..seconds / 10 {
            self.now += 10;
            watch.note(&survey, &self.ledger, self.now);
            self.ledger.judge(&survey, watch, self.now);
            let news = self.ledger.news_for(&(name("ops"), 0));
            self.ledger.note_told(&(name("ops"), 0), &news);
            got.extend(news.into_values().map(|it| (it.event, it.finding.message)));
        }
        got
    }
}

const FULL: &str = "the disk of n2's replica is nearly full: 900M free";

fn events(got: Vec<(Event, String)>) -> Vec<Event> {
    got.into_iter().map(|(event, _)| event).collect()
}

#[test]
fn a_lasting_problem_is_told_once_then_daily_and_at_its_end() {
    let (mut site, watch) = (Site::default(), &mut Watch::default());
    assert_eq!(site.pass(watch, 20, &[("n1", &["node n2 is down"])]), []);
    assert_eq!(events(site.pass(watch, 600, &[("n1", &[FULL]), ("n2", &[FULL])])), [Event::Problem]);
    let fuller: &[&str] = &["the disk of n2's replica is nearly full: 12M free"];
    assert_eq!(events(site.pass(watch, 2 * 86_400, &[("n1", fuller)])), [Event::Reminder; 2]);
    let other = "the disk of n1's replica is nearly full: 900M free";
    let got = site.pass(watch, 600, &[("n1", &[other])]);
    assert_eq!(got, [(Event::Problem, other.to_owned()), (Event::Resolved, fuller[0].to_owned())]);
}

#[test]
fn a_check_that_flaps_all_day_sends_a_few_messages() {
    for period in [40, 100, 600, 3000] {
        let (mut site, watch, mut got) = (Site::default(), &mut Watch::default(), Vec::new());
        while site.now < 80_000 {
            got.extend(site.pass(watch, period, &[("n1", &[FULL])]));
            got.extend(site.pass(watch, period, &[("n1", &[])]));
        }
        got.extend(site.pass(watch, 3 * 3600, &[("n1", &[])]));
        assert!(
            (2..=10).contains(&got.len()) && got.last().unwrap().0 == Event::Resolved,
            "{period}: {got:?}"
        );
    }
}

#[test]
fn a_problem_does_not_end_because_nobody_can_see_it() {
    let (mut site, watch) = (Site::default(), &mut Watch::default());
    site.pass(watch, 60, &[("n1", &[]), ("n2", &[FULL])]);
    assert_eq!(site.pass(watch, 600, &[("n1", &[]), ("w", &["no server answers"])]), []);
    assert_eq!(events(site.pass(watch, 600, &[("w", &["no server answers"])])), [Event::Problem]);
    assert_eq!(events(site.pass(watch, 600, &[("n2", &["no server: lockd is away"])])), [Event::Problem]);
    assert_eq!(events(site.pass(watch, 600, &[("n2", &[])])), [Event::Resolved; 3]);
}

#[test]
fn another_host_goes_on_from_a_merged_ledger_and_repeats_nothing() {
    let (mut first, mut second) = (Site::default(), Site::default());
    let stale = first.ledger.clone();
    first.pass(&mut Watch::default(), 60, &[("n1", &[FULL]), ("n2", &[FULL])]);
    for ledger in [&first.ledger, &stale] {
        second.ledger.merge(ledger);
    }
    assert_eq!(second.ledger.news_for(&(name("ops"), 1)).len(), 1, "it was removed and added again");
    let (watch, open) = (&mut Watch::default(), first.ledger.clone());
    assert_eq!(second.pass(watch, 600, &[("n2", &[FULL])]), []);
    assert_eq!(events(second.pass(watch, 600, &[("n2", &[])])), [Event::Resolved]);
    first.ledger.merge(&second.ledger);
    second.ledger.merge(&open);
    assert_eq!(first.ledger, second.ledger);
    assert_eq!(first.ledger.news_for(&(name("late"), 0)).len(), 1);
    assert_eq!(first.ledger.news_for(&(name("new"), second.now)).len(), 0);
}

#[test]
fn a_worse_problem_ends_no_other_and_a_full_pool_hides_none() {
    let (mut site, watch) = (Site::default(), &mut Watch::default());
    let mut pass = |found: &[&str]| events(site.pass(watch, 600, &[("n1", found)]));
    for worse in [FULL, "the replica of n2 is away: I/O error", "node n2 is down"] {
        assert_eq!(pass(&[worse]), [Event::Problem], "{worse}");
    }
    assert_eq!(pass(&[FULL]), [Event::Resolved; 2]);
    assert_eq!(pass(&["the pool is full"]), [Event::Resolved, Event::Problem]);
    assert_eq!(pass(&["no server"]), [Event::Problem]);
    assert_eq!(pass(&["the pool is full"]), [Event::Resolved]);
}

#[test]
fn a_name_is_no_figure_and_short_troubles_add_up() {
    let (mut site, watch, mut got) = (Site::default(), &mut Watch::default(), Vec::new());
    for age in ["5min", "6min", "7min"] {
        let late = ["100", "101-disk"].map(|volume| format!("the backup of {volume} is {age} old"));
        got.extend(site.pass(watch, 20, &[("n1", &[&late[0], &late[1]])]));
        got.extend(site.pass(watch, 10, &[("n1", &[])]));
    }
    assert_eq!(events(got), [Event::Problem; 2]);
}

#[test]
fn a_small_problem_hides_no_large_one_of_the_same_check() {
    let (mut site, watch) = (Site::default(), &mut Watch::default());
    let [small, large] =
        ["the mirror dr fails: vm-2 has the name of another volume", "the mirror dr fails: the link is down"];
    let mut pass = |seconds, found: &[&str]| site.pass(watch, seconds, &[("n1", found)]);
    assert_eq!(pass(60, &[small]), [(Event::Problem, small.to_owned())]);
    assert_eq!(pass(20, &[large]), []);
    assert_eq!(pass(60, &[small]), []);
    assert_eq!(pass(40, &[large]), [(Event::Problem, large.to_owned())]);
    for again in [small, large, small] {
        assert_eq!(pass(3600, &[again]), []);
    }
    let third = "the mirror dr fails: the other pool is full";
    assert_eq!(pass(60, &[small, third]), [(Event::Problem, third.to_owned())]);
}
