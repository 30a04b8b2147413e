//! Measures a machine's CPUs, memory, disks and kernel with a shell script, which also runs where no node agent is installed.

use super::{DiskMeasurement, KernelRequirement, Measurements, Requirements};

/// Defines the shell function `measure_resources`. It takes a root directory and [`Requirements::resource_subjects`].
pub const RESOURCES_SCRIPT: &str = include_str!("resources.sh");

const MIB: u64 = 1 << 20;

impl Requirements {
    /// The arguments for [`RESOURCES_SCRIPT`].
    pub fn resource_subjects(&self) -> Vec<String> {
        let mut subjects = vec!["cpus".to_owned(), "memory".to_owned()];
        subjects.extend(self.disk_mib.keys().map(|dir| format!("disk:{dir}")));
        subjects.extend(self.kernel_features().map(ToString::to_string));
        subjects
    }

    fn kernel_features(&self) -> impl Iterator<Item = &KernelRequirement> {
        self.kernel.iter().chain(self.recommended.iter().map(|recommendation| &recommendation.kernel))
    }
}

impl Measurements {
    /// Parses the `output` of [`RESOURCES_SCRIPT`]. Omits the values that the script could not read.
    pub fn of_resources(requirements: &Requirements, output: &str) -> Self {
        let numbers = |subject: &str| -> Vec<u64> {
            let prefix = format!("measured {subject} ");
            let values = output.lines().find_map(|line| line.strip_prefix(&prefix)).unwrap_or_default();
            values.split_ascii_whitespace().map_while(|word| word.parse().ok()).collect()
        };
        let disk = |dir: &String| {
            let [device, blocks, block_size, inodes, free_inodes] = numbers(&format!("disk:{dir}"))[..]
            else {
                return None;
            };
            let free_mib = blocks.saturating_mul(block_size) / MIB;
            // File systems that allocate inodes dynamically report a total of zero.
            let free_inodes = (inodes > 0).then_some(free_inodes);
            Some((dir.clone(), DiskMeasurement { device, free_mib, free_inodes }))
        };
        let feature = |name: &KernelRequirement| Some((name.clone(), *numbers(&name.to_string()).first()?));

        Self {
            millicpus: numbers("cpus").first().map(|cpus| cpus.saturating_mul(1000)),
            memory_mib: numbers("memory")
                .iter()
                .zip([MIB / 1024, MIB])
                .map(|(size, per_mib)| size / per_mib)
                .min(),
            disks: requirements.disk_mib.keys().filter_map(disk).collect(),
            kernel: requirements.kernel_features().filter_map(feature).collect(),
            ..Self::default()
        }
    }
}
