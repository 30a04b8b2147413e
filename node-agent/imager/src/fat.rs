//! Converts a FAT file system to a disk's sector size.
//!
//! FAT records its own sector size, and Linux refuses to mount a volume whose sectors are smaller than the disk's.

use std::io::{self, Cursor};

use fatfs::{Dir, FileSystem, FormatVolumeOptions, FsOptions, ReadWriteSeek};

/// Returns a volume with the size, label, serial number and files of `volume`.
pub fn with_sector_size(volume: Vec<u8>, sector_bytes: u64) -> io::Result<Vec<u8>> {
    let mut converted = vec![0; volume.len()];
    let source = FileSystem::new(Cursor::new(volume), FsOptions::new())?;
    let mut options = FormatVolumeOptions::new()
        .bytes_per_sector(sector_bytes.try_into().map_err(io::Error::other)?)
        .volume_id(source.volume_id());
    if let Some(label) = source.read_volume_label_from_root_dir_as_bytes()? {
        options = options.volume_label(label);
    }
    fatfs::format_volume(Cursor::new(&mut converted), options)?;

    let target = FileSystem::new(Cursor::new(&mut converted), FsOptions::new())?;
    copy_tree(&source.root_dir(), &target.root_dir())?;
    target.unmount()?;
    Ok(converted)
}

fn copy_tree(source: &Dir<'_, impl ReadWriteSeek>, target: &Dir<'_, impl ReadWriteSeek>) -> io::Result<()> {
    for entry in source.iter() {
        let entry = entry?;
        let name = entry.file_name();
        if entry.is_file() {
            io::copy(&mut entry.to_file(), &mut target.create_file(&name)?)?;
        } else if name != "." && name != ".." {
            copy_tree(&entry.to_dir(), &target.create_dir(&name)?)?;
        }
    }
    Ok(())
}
