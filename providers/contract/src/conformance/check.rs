//! The names of the checks, each with the contract requirement that it verifies.

use serde::{Serialize, Serializer};

macro_rules! checks {
    ($($variant:ident, $name:literal, $must:literal;)*) => {
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Check {
            $(#[doc = $must] $variant,)*
        }

        impl Check {
            /// All checks, in the order in which they run.
            pub const ALL: &[Self] = &[$(Self::$variant),*];

            pub fn name(self) -> &'static str {
                match self { $(Self::$variant => $name),* }
            }

            /// The requirement, as written in `docs/extending/provider-contract.md`.
            pub fn must(self) -> &'static str {
                match self { $(Self::$variant => $must),* }
            }
        }
    };
}

checks! {
    Preflight, "preflight",
        "report in `preflight` what the host or account is missing, with a hint";
    PowerCapability, "power-capability",
        "implement power control if and only if its capabilities include it";
    Unsupported, "unsupported",
        "fail with `Unsupported` for a resource kind that is not in its capabilities";
    CreateOnce, "create-once",
        "create a resource only once: a repeated `ensure` returns `Unchanged`";
    ConcurrentCreate, "concurrent-create",
        "create a resource only once when two callers ensure it concurrently";
    InterruptedCreate, "interrupted-create",
        "complete an interrupted call when it is repeated";
    InterruptedRemove, "interrupted-remove",
        "complete an interrupted call when it is repeated";
    UpdateInPlace, "update-in-place",
        "update a machine in place and return `Changed` when only its spec differs";
    UserDataOnce, "user-data-once",
        "read user data only when it creates a machine";
    RemoveAbsent, "remove-absent",
        "return `Absent` when asked to remove a resource that does not exist";
    RemoveCompletely, "remove-completely",
        "remove every part of a resource, and nothing else";
    NotOwned, "not-owned",
        "verify ownership before it changes a resource, and fail with `NotOwned` if the owner is another \
         cluster or unknown";
    Labels, "labels",
        "identify resources by their labels, not only by name, order or private state";
    Unobserved, "unobserved",
        "report a resource that it cannot observe as unobserved or not ready, never as absent";
    NotAbsent, "not-absent",
        "never return `Absent` for a resource that it could not observe";
    FailureClasses, "failure-classes",
        "classify each failure by what the caller should do about it";
    NotReady, "not-ready",
        "fail with `NotReady` when a call must wait for another resource";
    EnsurePowersOn, "ensure-powers-on",
        "power on a stopped machine when the machine is ensured";
    PowerSet, "power-set",
        "reach the requested power state, and succeed if the machine is already in it";
    ConsoleCapability, "console-capability",
        "report a machine's console and its boot stages, in order, if and only if its capabilities include a console";
    BootDeviceCapability, "boot-device-capability",
        "select a machine's boot device if and only if its capabilities include that";
    NoUserDataLeak, "no-user-data-leak",
        "keep user data out of its responses, progress reports, failures and log";
}

impl Serialize for Check {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.name())
    }
}
