//! The limit of each kind of input. `docs/reference/limits.md` states them for users.

use crate::Limit;

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;

/// A blueprint, a base or a variable file.
pub const BLUEPRINT: Limit = Limit { bytes: MIB };
/// All files and certificates of a group. They are part of each node's manifest.
pub const HOST_FILES: Limit = Limit { bytes: 128 * KIB };
/// The script of a custom check. Scripts are part of the planner's input.
pub const SCRIPT: Limit = Limit { bytes: 256 * KIB };
/// A secret, a key or a passphrase. Kubernetes has the same limit for a Secret.
pub const SECRET: Limit = Limit { bytes: MIB };
/// A file that configures a program, such as a kubeconfig, `.netrc` or a bundle of CA certificates.
pub const CONFIGURATION: Limit = Limit { bytes: 16 * MIB };
/// All files of a custom stack.
pub const STACK: Limit = Limit { bytes: 16 * MIB };
/// All values files of a release, or all of a chart's own values.
pub const VALUES: Limit = Limit { bytes: 16 * MIB };
/// The objects of a release, as manifests or as the output of Helm, Kustomize or SOPS.
pub const MANIFESTS: Limit = Limit { bytes: 64 * MIB };
/// An unpacked chart. Helm has the same limit.
pub const CHART: Limit = Limit { bytes: 100 * MIB };
/// The lock file, the state, the keyring, a journal or a saved plan.
pub const STATE: Limit = Limit { bytes: 64 * MIB };
/// A chart repository's `index.yaml`, or a list of Debian packages.
pub const INDEX: Limit = Limit { bytes: 200 * MIB };
/// A downloaded package, program or archive.
pub const DOWNLOAD: Limit = Limit { bytes: 8 * GIB };
/// A node image, or an archive of a container image.
pub const IMAGE: Limit = Limit { bytes: 128 * GIB };
