//! What the watch finds and what it does not, told happening by happening.

use castrum_model::membership::{Charter, MemberChange, Pending, Seat, Since};
use castrum_model::names::{ComponentName, Timestamp};
use castrum_provider_sim::{Happened, Happening};

use super::{Deed, Ground, Watch};
use crate::cluster::small;
use crate::fixture::name;

fn component(text: &str) -> ComponentName {
    text.parse().expect("a name")
}

/// What is found once all of that has happened, one thing after the other.
fn found(happened: &[(&str, Happened)], charters: &[Charter]) -> Vec<&'static str> {
    let desired = small(2).desired();
    let (quiet, dies, late_ms, deed) = (false, false, 0, &Deed::Again);
    let ground = Ground { desired: &desired, hands: 1, quiet, dies, late_ms, deed };
    let mut watch = Watch::default();
    for charter in charters {
        watch.chartered(&ground, &component("store"), charter);
    }
    for (nth, (node, what)) in (1..).zip(happened) {
        let (at, node, what) = (Timestamp(nth * 100_000), name(node), what.clone());
        watch.happened(&ground, &Happening { at, node, what });
    }
    watch.findings.into_iter().map(|finding| finding.rule).collect()
}

#[test]
fn what_is_for_another_machine_of_the_name_opens_nothing() {
    let all = || vec![component("runtime"), component("engine")];
    let (made, healthy) = (Happened::Made, Happened::Healthy(component("runtime")));
    let again = [("agents-1", made.clone()), ("agents-1", healthy), ("agents-1", made)];
    let with = |last: Happened| found(&[&again[..], &[("agents-1", last)]].concat(), &[]);
    assert_eq!(with(Happened::PublishedForAnother(2)), Vec::<&str>::new());
    assert_eq!(with(Happened::Published(2, all())), ["the order of waves"]);
}

#[test]
fn a_member_is_changed_by_a_majority_and_removed_only_when_it_is_none() {
    let address = |nth: u8| std::net::IpAddr::from([10, 0, 0, nth]);
    let seat = |nth| Seat { address: address(nth), since: Since::Founding, learning: false };
    let seats = (1..=3).map(|nth| (name(&format!("masters-{nth}")), seat(nth)));
    let first = Charter { seats: seats.collect(), ..Charter::default() };
    let (what, node) = (MemberChange::Expel, name("masters-3"));
    let order = first.asking(Pending { asked: name("masters-1"), what, node, address: address(3) });
    let charters = [first, order];
    let whole = ["masters-1", "masters-2", "masters-3"];
    let whole = whole.map(|node| (node, Happened::Healthy(component("store"))));
    let expelled = ("masters-1", Happened::Seated(component("store"), what, name("masters-3"), address(3)));
    let with = |more: &[(&str, Happened)]| found(&[&whole[..], more].concat(), &charters);
    assert_eq!(with(std::slice::from_ref(&expelled)), Vec::<&str>::new());
    let removed = ("masters-3", Happened::Gone(true));
    let found_then = with(&[removed]);
    assert_eq!(found_then, ["no member is removed before it is expelled", "what is declared is not removed"]);
    let asked = Happened::Published(1, Vec::new());
    let off = [("masters-2", Happened::Off), ("masters-3", Happened::Off), ("masters-1", asked)];
    let majority = "members are changed by a majority, and leave one";
    assert_eq!(with(&[&off[..], &[expelled]].concat()), [majority, majority]);
}
