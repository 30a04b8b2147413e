//! Classifies libvirt's errors.

use castrum_provider::{Failure, FailureClass};
use virt::error::{Error, ErrorDomain, ErrorNumber};

pub(crate) type Result<T, E = Failure> = std::result::Result<T, E>;

pub(crate) const FREE_SPACE_HINT: &str = "free space in the storage pool, or enlarge its file system";
const CONNECTION_HINT: &str =
    "check that libvirtd runs and that `virsh --connect URI version` works without a prompt";

pub(crate) fn invalid(message: impl Into<String>, hint: impl Into<String>) -> Failure {
    Failure::invalid(message).with_hint(hint)
}

/// The failure of `action`, such as `start the domain`, on the hypervisor that `host` describes.
pub(crate) fn from_libvirt(host: &str, action: &str, error: &Error) -> Failure {
    let cause = error.message().split_whitespace().collect::<Vec<_>>().join(" ");
    let is_transport = matches!(error.domain(), ErrorDomain::Rpc | ErrorDomain::Remote);
    let (class, hint) = classify(error.code(), is_transport, &cause);
    Failure::new(class, format!("failed to {action} on {host}: {cause}")).with_hint(hint)
}

fn classify(code: ErrorNumber, is_transport: bool, cause: &str) -> (FailureClass, &'static str) {
    use ErrorNumber as Code;
    let is_denied = matches!(code, Code::AuthFailed | Code::AuthUnavailable | Code::AccessDenied);

    // A call of a killed run may still be in progress in libvirtd.
    let is_conflict = matches!(
        code,
        Code::OperationInvalid
            | Code::OperationFailed
            | Code::OperationTimeout
            | Code::NoDomain
            | Code::NoNetwork
            | Code::NoStorageVolume
            | Code::StorageVolExist
    );

    if cause.contains("No space left on device") || cause.contains("Disk quota exceeded") {
        (FailureClass::Exhausted, FREE_SPACE_HINT)
    } else if cause.contains("Cannot allocate memory") {
        (FailureClass::Exhausted, "free memory on the hypervisor, or reduce the group's `size`")
    } else if is_denied || (is_transport && cause.contains("Permission denied")) {
        (
            FailureClass::Denied,
            "use an account in the hypervisor's `libvirt` group, and an SSH key for `qemu+ssh`",
        )
    } else if is_transport {
        (FailureClass::Transient, CONNECTION_HINT)
    } else if cause.contains("Cannot get interface MTU") {
        (FailureClass::Invalid, "create the bridge on the hypervisor, or correct the setting `bridge`")
    } else if cause.contains("already in use by interface") {
        (FailureClass::Invalid, "set `cidr` to a range that the hypervisor does not use, or remove it")
    } else if code == Code::NoStoragePool {
        (
            FailureClass::Invalid,
            "set `pool` to a pool from `virsh pool-list`, or create one with `virsh pool-define-as`",
        )
    } else if is_conflict || cause.contains("asynchronous jobs") {
        (FailureClass::Transient, "run the command again")
    } else {
        (FailureClass::Invalid, "see libvirtd's log and `/var/log/libvirt/qemu/` on the hypervisor")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_are_classified_by_what_the_caller_can_do() {
        for (is_transport, cause, expected) in [
            (
                true,
                "Failed to connect socket to 'libvirt-sock': No such file or directory",
                FailureClass::Transient,
            ),
            (true, "Failed to connect socket to 'libvirt-sock': Permission denied", FailureClass::Denied),
            (false, "Unable to write disk.qcow2: No space left on device", FailureClass::Exhausted),
            (false, "Cannot access storage file 'disk.qcow2': Permission denied", FailureClass::Invalid),
        ] {
            assert_eq!(classify(ErrorNumber::SystemError, is_transport, cause).0, expected, "{cause}");
        }
    }
}
