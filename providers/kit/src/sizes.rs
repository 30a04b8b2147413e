//! Selects a machine type by name or by size.

use castrum_model::diagnostic::did_you_mean;
use castrum_model::os::Architecture;
use castrum_provider::{Failure, MachineSpec};

/// A machine type that a zone offers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MachineType {
    pub name: String,
    pub cpus: u32,
    pub memory_mib: u64,
    /// `None` if the cloud does not tell, and chooses the host by the image.
    pub architecture: Option<Architecture>,
    /// Ranks the types of equal size, lowest first. `None` for a special type, such as one with GPUs, which is selected
    /// only by name.
    pub preference: Option<usize>,
    /// The cloud's own name for the type in API calls or in quotas, if it has one.
    pub reference: String,
}

/// The type `named`, or else the one with the fewest CPUs, and then the least memory, that fits the machine.
pub(crate) fn select<'a>(
    offered: &'a [MachineType],
    machine: &MachineSpec,
    named: Option<&str>,
) -> Result<&'a MachineType, Failure> {
    let place =
        machine.zone.as_ref().map_or_else(|| "the region".to_owned(), |zone| format!("the zone `{zone}`"));
    let architecture = machine.architecture;
    let runs_image = |known: &MachineType| known.architecture.is_none_or(|own| own == architecture);

    let Some(name) = named else {
        let cpus = machine.size.cpus;
        let memory = machine.size.memory_mib;
        let usable = offered.iter().filter(|known| runs_image(known) && known.preference.is_some());
        let fitting = usable.filter(|known| known.cpus >= cpus && known.memory_mib >= memory);
        let smallest =
            fitting.min_by_key(|known| (known.cpus, known.memory_mib, known.preference, &known.name));
        return smallest.ok_or_else(|| {
            Failure::invalid(format!(
                "no machine type in {place} has {cpus} CPUs and {memory} MiB of memory for {architecture}"
            ))
            .with_hint("reduce the group's `size`, or set `instanceType`")
        });
    };

    let hint = "change `instanceType` or `zones` in the blueprint";
    match offered.iter().find(|known| known.name == name) {
        Some(known) if runs_image(known) => Ok(known),
        Some(_) => {
            Err(Failure::invalid(format!("the machine type `{name}` cannot run {architecture} images"))
                .with_hint("change `instanceType`, or the group's `architecture`"))
        }
        None => {
            let similar = did_you_mean(name, offered.iter().map(|known| known.name.as_str()));
            Err(Failure::invalid(format!("the machine type `{name}` is not offered in {place}"))
                .with_hint(similar.as_deref().unwrap_or(hint)))
        }
    }
}

#[cfg(test)]
mod tests {
    use castrum_model::os::Architecture::{Amd64, Arm64};
    use serde_json::json;

    use super::*;

    fn selected(cpus: u32, memory_mib: u64, named: Option<&str>) -> Result<String, Failure> {
        let offered = [
            ("m5.large", 2, 8192, Amd64, Some(1)),
            ("t3.large", 2, 8192, Amd64, Some(0)),
            ("t3.small", 2, 2048, Amd64, Some(0)),
            ("t4g.medium", 2, 4096, Arm64, Some(0)),
            ("g5.xlarge", 4, 16_384, Amd64, None),
        ];
        let offered = offered.map(|(name, cpus, memory_mib, architecture, preference)| MachineType {
            name: name.to_owned(),
            cpus,
            memory_mib,
            architecture: Some(architecture),
            preference,
            reference: String::new(),
        });
        let size = json!({ "cpus": cpus, "memory_mib": memory_mib, "disk_gib": 8 });
        let machine =
            json!({ "node": "agents-1", "role": "agent", "size": size, "disks": [], "open_ports": [] });
        select(&offered, &serde_json::from_value(machine).expect("a spec"), named)
            .map(|found| found.name.clone())
    }

    #[test]
    fn smallest_general_purpose_type_that_fits_is_selected() {
        assert_eq!(selected(1, 512, None).as_deref(), Ok("t3.small"));
        assert_eq!(selected(2, 4096, None).as_deref(), Ok("t3.large"));
        assert!(selected(4, 512, None).is_err());
    }

    #[test]
    fn named_type_must_be_offered_and_run_the_image() {
        assert_eq!(selected(1, 512, Some("g5.xlarge")).as_deref(), Ok("g5.xlarge"));
        assert!(selected(1, 512, Some("t4g.medium")).is_err_and(|failure| failure.message.contains("amd64")));
        let hint = selected(1, 512, Some("m5.larg")).expect_err("the name has a typo").hint;
        assert!(hint.is_some_and(|hint| hint.contains("m5.large")));
    }
}
