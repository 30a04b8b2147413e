//! Creates small FAT file systems in memory.

use std::io::{self, Cursor, Write as _};

use fatfs::{FileSystem, FormatVolumeOptions, FsOptions};

/// Returns a file system of `size` bytes that contains `files`, by path. `label` is padded with spaces.
pub(crate) fn volume(label: [u8; 11], size: usize, files: &[(&str, &[u8])]) -> io::Result<Vec<u8>> {
    let mut volume = Cursor::new(vec![0; size]);
    fatfs::format_volume(&mut volume, FormatVolumeOptions::new().volume_label(label))?;
    volume.set_position(0);
    let file_system = FileSystem::new(&mut volume, FsOptions::new())?;
    for (path, contents) in files {
        for (end, _) in path.match_indices('/') {
            file_system.root_dir().create_dir(&path[..end])?;
        }
        file_system.root_dir().create_file(path)?.write_all(contents)?;
    }
    file_system.unmount()?;
    Ok(volume.into_inner())
}
