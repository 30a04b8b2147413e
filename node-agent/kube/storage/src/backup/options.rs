//! Reads the annotations with which the owner of a claim adjusts its backups. An invalid one counts as absent.

use std::collections::BTreeMap;
use std::iter::once;
use std::time::Duration;

use castrum_kube_api::backups::{MAX_PAUSE_ANNOTATION, MODE_ANNOTATION};
use castrum_kube_api::pods::container_statuses;
use itertools::Itertools as _;
use k8s_openapi::api::core::v1::{Pod, Probe};
use k8s_openapi::jiff::SignedDuration;
use kube::ResourceExt as _;

use super::claims::Claim;
use super::messages::explain;
use super::verify;

const DEFAULT_PAUSE: Duration = Duration::from_secs(10);
const LONGEST_PAUSE: Duration = Duration::from_mins(10);

type Annotations = BTreeMap<String, String>;

/// How a claim is backed up. If its pods disagree, the first in this order wins.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, strum::EnumString)]
#[strum(serialize_all = "lowercase")]
pub enum BackupMode {
    #[default]
    Freeze,
    Live,
    Skip,
}

/// The claim's own annotation precedes those of its pods.
pub fn mode(claim: &Claim) -> BackupMode {
    let own = claim.object.annotations();
    if own.contains_key(MODE_ANNOTATION) {
        return declared_mode(own).unwrap_or_default();
    }
    let of_pods = claim.pods.iter().map(|pod| declared_mode(pod.annotations()).unwrap_or_default());
    of_pods.min().unwrap_or_default()
}

fn declared_mode(annotations: &Annotations) -> Option<BackupMode> {
    annotations.get(MODE_ANNOTATION)?.parse().ok()
}

/// How long the pods of `claims` may stay frozen.
pub fn max_pause(claims: &[&Claim]) -> Duration {
    let declared = claims.iter().filter_map(|claim| {
        let of_pods = claim.pods.iter().filter_map(|pod| declared_pause(pod.annotations())).min();
        declared_pause(claim.object.annotations()).or(of_pods)
    });

    let probes = claims.iter().flat_map(|claim| &claim.pods).flat_map(|pod| fatal_probes(pod));
    declared.min().unwrap_or_else(|| probes.map(tolerated_pause).fold(DEFAULT_PAUSE, Duration::min))
}

fn declared_pause(annotations: &Annotations) -> Option<Duration> {
    let pause: SignedDuration = annotations.get(MAX_PAUSE_ANNOTATION)?.parse().ok()?;
    Duration::try_from(pause).ok().filter(|pause| !pause.is_zero() && *pause <= LONGEST_PAUSE)
}

/// The probes whose failure makes the kubelet kill a container.
fn fatal_probes(pod: &Pod) -> Vec<&Probe> {
    let Some(spec) = &pod.spec else { return Vec::new() };
    let mut probes = Vec::new();
    for container in spec.init_containers.iter().flatten().chain(&spec.containers) {
        probes.extend(&container.liveness_probe);
        let mut statuses = container_statuses(pod);
        if !statuses.any(|status| status.name == container.name && status.started == Some(true)) {
            probes.extend(&container.startup_probe);
        }
    }
    probes
}

/// Half of the shortest time in which the probe can reach its failure threshold.
fn tolerated_pause(probe: &Probe) -> Duration {
    let field = |value: Option<i32>, default: i32| u64::from(value.unwrap_or(default).max(1).unsigned_abs());
    let between_failures = (field(probe.failure_threshold, 3) - 1) * field(probe.period_seconds, 10);
    Duration::from_secs(between_failures + field(probe.timeout_seconds, 1)) / 2
}

/// Describes the invalid annotations of the claim and its pods.
pub fn mistakes(claim: &Claim) -> Option<String> {
    let mut found = Vec::new();
    for annotations in once(claim.object.annotations()).chain(claim.pods.iter().map(|pod| pod.annotations()))
    {
        if annotations.contains_key(MODE_ANNOTATION) && declared_mode(annotations).is_none() {
            found.push(format!(
                "the annotation `{MODE_ANNOTATION}` is invalid, so `freeze` applies; set it to `freeze`, `live` or `skip`"
            ));
        }
        if annotations.contains_key(MAX_PAUSE_ANNOTATION) && declared_pause(annotations).is_none() {
            found.push(format!(
                "the annotation `{MAX_PAUSE_ANNOTATION}` is invalid; set it to a duration of at most `10m`, such as `30s`"
            ));
        }
    }

    found.extend(verify::declared_check(claim).err().as_ref().map(explain));
    (!found.is_empty()).then(|| found.iter().unique().join("; "))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::claims;

    fn annotated(key: &str, value: &str) -> String {
        if value.is_empty() {
            "{}".to_owned()
        } else {
            format!("{{metadata: {{annotations: {{{key}: '{value}'}}}}}}")
        }
    }

    #[test]
    fn mode_of_the_claim_precedes_the_safest_one_of_its_pods() {
        let read = |own: &str, pods: &[&str]| {
            let pods = pods.iter().map(|value| annotated(MODE_ANNOTATION, value)).join(",");
            let claim = claims::example(&annotated(MODE_ANNOTATION, own), &format!("[{pods}]"));
            (mode(&claim), mistakes(&claim).is_some())
        };

        assert_eq!(read("", &[]), (BackupMode::Freeze, false));
        assert_eq!(read("", &["skip"]), (BackupMode::Skip, false));
        assert_eq!(read("", &["skip", ""]), (BackupMode::Freeze, false));
        assert_eq!(read("live", &["freeze"]), (BackupMode::Live, false));
        assert_eq!(read("stop", &["skip"]), (BackupMode::Freeze, true));
    }

    #[test]
    fn probes_shorten_the_pause_unless_the_owner_sets_it() {
        let millis = |value: &str, container: &str| {
            let pods = format!("- spec: {{containers: [{{{container}}}]}}");
            max_pause(&[&claims::example(&annotated(MAX_PAUSE_ANNOTATION, value), &pods)]).as_millis()
        };

        assert_eq!(millis("", "livenessProbe: {}, readinessProbe: {failureThreshold: 1}"), 10_000);
        assert_eq!(millis("", "livenessProbe: {periodSeconds: 2}"), 2500);
        assert_eq!(millis("", "startupProbe: {failureThreshold: 1}"), 500);
        assert_eq!(millis("2m", "livenessProbe: {periodSeconds: 2}"), 120_000);
        assert_eq!(millis("11m", ""), 10_000);
    }
}
