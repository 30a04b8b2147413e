//! The part of `castrum preflight` that shows the network paths between sites.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use castrum_model::names::{NodeName, SiteName};
use castrum_model::preflight::SitePath;
use castrum_planner::desired::Desired;

use super::json;
use super::style::{Text, Tone};
use super::table::{Table, cell, toned};

/// The measured paths between sites, and the pairs of sites that have none.
pub(super) struct SitePaths<'a> {
    /// Each path with the node that measured it.
    measured: Vec<(&'a NodeName, &'a SitePath)>,
    unmeasured: Vec<(&'a SiteName, &'a SiteName)>,
}

impl<'a> SitePaths<'a> {
    /// Keeps the paths whose peer is still in the same site. With `only`, keeps those from or to that node.
    pub(super) fn new(
        desired: &'a Desired,
        mut measured: Vec<(&'a NodeName, &'a SitePath)>,
        only: Option<&NodeName>,
    ) -> Self {
        measured.retain(|(node, path)| {
            desired.nodes.get(&path.peer).is_some_and(|peer| peer.machine.site == path.to)
                && only.is_none_or(|only| only == *node || *only == path.peer)
        });
        let sites: BTreeSet<&SiteName> = desired.nodes.values().map(|node| &node.machine.site).collect();
        let covered: BTreeSet<_> =
            measured.iter().flat_map(|(_, path)| [(&path.from, &path.to), (&path.to, &path.from)]).collect();
        let pairs = sites.iter().flat_map(|from| sites.iter().map(move |to| (*from, *to)));
        let unmeasured = pairs.filter(|pair| only.is_none() && pair.0 < pair.1 && !covered.contains(pair));
        Self { unmeasured: unmeasured.collect(), measured }
    }

    /// Writes a section with the worst path from each site to each other site, if there are several sites.
    pub(super) fn write(&self, text: &mut Text) {
        if self.measured.is_empty() && self.unmeasured.is_empty() {
            return;
        }

        let mut worst_last = self.measured.clone();
        worst_last.sort_by_key(|(_, path)| {
            (path.rtt_us().is_none(), path.mtu().map(|mtu| Reverse(mtu.path)), path.rtt_us())
        });
        let worst: BTreeMap<_, _> =
            worst_last.into_iter().map(|(node, path)| ((&path.from, &path.to), (node, path))).collect();

        let mut table = Table::new(&["FROM", "TO", "STATE", "MTU", "RTT", "NODE", "PEER"]);
        for (node, path) in worst.into_values() {
            let (tone, state) = state(path);
            let mtu = path.mtu().map_or_else(|| "unknown".to_owned(), |mtu| mtu.path.to_string());
            table.row([
                cell(path.from.as_str()),
                cell(path.to.as_str()),
                toned(tone, state),
                cell(mtu),
                cell(rtt_ms(path).map_or_default(|rtt| format!("{rtt:.1} ms"))),
                cell(node.as_str()),
                cell(path.peer.as_str()),
            ]);
        }
        for (from, to) in &self.unmeasured {
            table.row([from.as_str(), to.as_str(), NOT_MEASURED, "", "", "", ""].map(cell));
        }

        text.section("Paths between sites", &table.render(&text.opts));
    }

    pub(super) fn json(&self) -> Vec<json::NetworkPath<'_>> {
        let measured = self.measured.iter().map(|(node, path)| json::NetworkPath {
            from: &path.from,
            to: &path.to,
            state: state(path).1,
            measurement: Some(json::PathMeasurement {
                node,
                peer: &path.peer,
                rtt_ms: rtt_ms(path),
                mtu: path.mtu().map(|mtu| mtu.path),
                interface_mtu: path.mtu().map(|mtu| mtu.interface),
                mtu_black_hole: path.mtu().map(|mtu| mtu.is_black_hole),
            }),
        });
        let unmeasured = self.unmeasured.iter().map(|(from, to)| json::NetworkPath {
            from,
            to,
            state: NOT_MEASURED,
            measurement: None,
        });
        measured.chain(unmeasured).collect()
    }
}

const NOT_MEASURED: &str = "not measured";

fn state(path: &SitePath) -> (Tone, &'static str) {
    if path.rtt_us().is_some() { (Tone::Good, "reachable") } else { (Tone::Bad, "unreachable") }
}

fn rtt_ms(path: &SitePath) -> Option<f64> {
    Some(f64::from(u32::try_from(path.rtt_us()?).unwrap_or(u32::MAX)) / 1000.0)
}
