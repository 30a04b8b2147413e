//! Limits what the policies of one namespace cost the masters and the nodes.
//!
//! Only the namespace's own objects count, so that the pods of others can never push it over a limit.

use std::collections::BTreeMap;

use super::objects::Peer;

/// In comparisons of labels.
const MAX_STEPS: usize = 20_000_000;
/// The cost of sorting a range or a selector into the rules of a pod.
pub const STEPS_PER_INSERT: usize = 10;
/// In elements of nftables sets.
const MAX_SIZE: usize = 200_000;
/// A rule or an empty set costs nftables about as much as this many elements.
pub const OBJECT_SIZE: usize = 20;
/// A search of other namespaces is charged as if they had this many pods.
const ASSUMED_PODS: usize = 4000;
/// In how many of the namespace's sets one pod of another namespace may be.
const MAX_OVERLAP: usize = 64;

pub struct TooComplex;

/// The keys, or the values, of the `matchLabels` for namespaces and for pods.
type LabelParts<'a> = [Vec<&'a String>; 2];

#[derive(Default)]
pub struct Budget<'a> {
    steps: usize,
    size: usize,
    /// The number of searches of other namespaces, by the keys and then the values that they require.
    searches: BTreeMap<LabelParts<'a>, BTreeMap<LabelParts<'a>, usize>>,
}

impl<'a> Budget<'a> {
    pub fn spend_steps(&mut self, steps: usize) -> Result<(), TooComplex> {
        self.steps += steps;
        if self.steps > MAX_STEPS { Err(TooComplex) } else { Ok(()) }
    }

    pub fn spend_size(&mut self, size: usize) -> Result<(), TooComplex> {
        self.size += size;
        if self.size > MAX_SIZE { Err(TooComplex) } else { Ok(()) }
    }

    /// Charges for a set with pods of other namespaces, however many it has.
    pub fn spend_cluster_search(&mut self, peer: &'a Peer) -> Result<(), TooComplex> {
        self.spend_steps(peer.size() * ASSUMED_PODS)?;

        let mut keys = LabelParts::default();
        let mut values = LabelParts::default();
        if let Peer::Pods { namespaces: Some(namespaces), pods } = peer {
            (keys[0], values[0]) = namespaces.required_labels().unzip();
            (keys[1], values[1]) = pods.required_labels().unzip();
        }
        *self.searches.entry(keys).or_default().entry(values).or_default() += 1;

        // No pod matches two selectors that require different values for the same keys.
        let overlap: usize = self.searches.values().filter_map(|counts| counts.values().max()).sum();
        if overlap > MAX_OVERLAP { Err(TooComplex) } else { Ok(()) }
    }
}
