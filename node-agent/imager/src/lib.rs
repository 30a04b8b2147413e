//! The interface between the imager and the `metal` provider.
//!
//! The provider boots a host with the kernel and the initramfs of a node image. It appends [`initramfs_files`] to
//! the initramfs and passes [`KernelArguments`]. The imager then makes these HTTP requests below the base URL:
//!
//! | request | body | response |
//! |---|---|---|
//! | `POST` [`HARDWARE_PATH`] | [`Hardware`] as JSON | [`Instruction`] as JSON |
//! | `GET` [`SEED_PATH`] | | The cloud-init seed: a file system of at most 1 MiB |
//! | `GET` [`IMAGE_PATH`] | | A raw disk image, compressed with zstd |
//! | `POST` [`EVENTS_PATH`] | [`Event`] as JSON | Any 2xx status |
//!
//! The imager repeats a request after a connection error, so the provider may receive it twice. The last event is
//! [`Event::Done`] or [`Event::Failed`]. The host then idles until the provider restarts it through the BMC.
//!
//! For tests, `castrum-imager simulate DIR KERNEL_ARGUMENT...` runs as an ordinary process. Every file or device in
//! `DIR` is a disk whose name and serial number are the file's name. The exit status is 0 after [`Event::Done`].

mod boot;
mod protocol;

pub use boot::{ArgumentError, DHCP_SCRIPT, InitramfsFile, KernelArguments, StaticAddress, initramfs_files};
pub use protocol::{
    Contents, Disk, EVENTS_PATH, Event, HARDWARE_PATH, Hardware, IMAGE_PATH, Install, Instruction, SEED_PATH,
    required_disk_bytes,
};
