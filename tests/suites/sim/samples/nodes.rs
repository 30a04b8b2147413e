//! The files on nodes, and Castrum's objects in the Kubernetes API.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use castrum_agent_core::{NodeState, STATE_FORMAT};
use castrum_kube_api::backups::{BackupJob, JobSpec, JobStage, JobStatus};
use castrum_kube_api::moves::{MoveSpec, MoveStage, MoveStatus, VolumeMove};
use castrum_model::boot::BootConfig;
use castrum_model::manifest::{MANIFEST_FORMAT, Manifest, SignedManifest};
use castrum_model::trust::signing_input;
use castrum_model::wireguard::PeerList;
use ring::signature::{ED25519, UnparsedPublicKey};
use serde::Deserialize as _;

use super::{Sample, parse_whole};

const NODES: [&str; 2] = ["servers-1", "agents-1"];

#[test]
fn node_state_keeps_its_signed_manifest() {
    for sample in Sample::each("servers/nodes") {
        for node in NODES {
            let boot: BootConfig = parse_whole(&sample.json(&format!("{node}/boot.json")));
            let state: NodeState<SignedManifest> = parse_whole(&sample.json(&format!("{node}/state.json")));
            assert_eq!(state.format_version, STATE_FORMAT);
            assert!(state.components["kubelet"].started.is_some());

            let signed = state.manifest.expect("an accepted manifest");
            let key = UnparsedPublicKey::new(&ED25519, STANDARD.decode(&boot.verify_key).expect("base64"));
            let signature = STANDARD.decode(&signed.signature).expect("base64");
            key.verify(&signing_input("manifest", signed.manifest.as_bytes()), &signature)
                .expect("a valid signature");
            assert_eq!(signed.header().expect("a header").format_version, MANIFEST_FORMAT);

            let manifest: Manifest = parse_whole(&serde_json::from_str(&signed.manifest).expect("JSON"));
            assert_eq!(manifest.node.as_str(), node);
            // A node restarts each component whose digest differs from the one that it has started.
            for component in &manifest.components {
                let started = state.components[&component.name].started.as_ref();
                assert!(
                    started.is_none_or(|digest| *digest == component.process_digest()),
                    "{}",
                    component.name
                );
            }
        }
    }
}

#[test]
fn wireguard_peers_stay_readable() {
    for sample in Sample::each("servers") {
        for node in NODES {
            let peers: PeerList = parse_whole(&sample.json(&format!("nodes/{node}/wireguard/peers.json")));
            assert_eq!(Some(&peers), sample.record().state.wireguard());
        }
    }
}

#[test]
fn backup_jobs_stay_readable_in_each_stage() {
    for sample in Sample::each("servers/kubernetes") {
        let mut stages = Vec::new();
        for object in sample.json("backup-jobs.json").as_array().expect("a list") {
            let job = BackupJob::deserialize(object).expect("a job");
            assert_eq!(job.spec, parse_whole::<JobSpec>(&object["spec"]));
            assert_eq!(*job.status(), parse_whole::<JobStatus>(&object["status"]));
            stages.push(job.status().stage);
        }
        assert!(stages.contains(&JobStage::Switching) && stages.contains(&JobStage::Succeeded), "{stages:?}");
    }
}

#[test]
fn volume_moves_stay_readable_in_each_stage() {
    for sample in Sample::each("servers/kubernetes") {
        let mut stages = Vec::new();
        for object in sample.json("volume-moves.json").as_array().expect("a list") {
            let moved = VolumeMove::deserialize(object).expect("a move");
            assert_eq!(moved.spec, parse_whole::<MoveSpec>(&object["spec"]));
            assert_eq!(*moved.status(), parse_whole::<MoveStatus>(&object["status"]));
            stages.push(moved.stage());
        }
        assert!(
            stages.contains(&MoveStage::Verifying) && stages.contains(&MoveStage::Succeeded),
            "{stages:?}"
        );
    }
}
