//! Copies a built image out of the cache, for use on other hosts and by users who are not root.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use castrum_model::names::Digest;
use castrum_provider::Failure;

use crate::host::{file_error, run, sha256_of};
use crate::{BuiltImage, ImageCache, Recipe, Reporter, Target};

const QCOW2_DISK: &str = "disk.qcow2";
/// The digests of all other files, in the format of `sha256sum`.
const CHECKSUMS: &str = "SHA256SUMS";

/// A directory with a node image.
#[derive(Debug, Clone)]
pub struct ExportedImage {
    /// An absolute path.
    pub dir: PathBuf,
    /// The digest of each file, by name.
    pub files: BTreeMap<String, Digest>,
}

impl ExportedImage {
    /// The path and the digest of the disk in qcow2 format.
    pub fn qcow2_disk(&self) -> (PathBuf, &Digest) {
        (self.dir.join(QCOW2_DISK), &self.files[QCOW2_DISK])
    }
}

impl ImageCache {
    /// Builds the bootable image of `recipe` unless it is cached, and copies it to `dir`. Replaces an earlier export, but
    /// refuses a directory that holds any other file.
    pub fn export(
        &self,
        recipe: &Recipe,
        dir: &Path,
        report: Reporter<'_>,
    ) -> Result<ExportedImage, Failure> {
        let dir = std::path::absolute(dir).map_err(file_error("resolve", dir))?;
        let copy = BuiltImage { dir: dir.clone() };
        let earlier_export = earlier_export(&copy)?;
        let image = self.build(recipe, report)?;
        fs::create_dir_all(&dir).map_err(file_error("create", &dir))?;
        for file in earlier_export {
            fs::remove_file(&file).map_err(file_error("remove", &file))?;
        }

        let mut written = Vec::new();
        let mut plain_files = vec![(image.package_list(), copy.package_list())];
        if recipe.target == Target::Metal {
            plain_files.extend(image.boot_files().into_iter().zip(copy.boot_files()));
        }
        for (from, to) in plain_files {
            fs::copy(&from, &to).map_err(file_error("write", &to))?;
            written.push(to);
        }

        report("writing the disk in raw and qcow2 format");
        // Unlike a plain copy, `qemu-img` keeps the raw file sparse.
        for (format, path) in [("raw", copy.raw_disk()), ("qcow2", dir.join(QCOW2_DISK))] {
            let mut convert = Command::new("qemu-img");
            run(convert.args(["convert", "-f", "raw", "-O", format]).arg(image.raw_disk()).arg(&path), "")?;
            written.push(path);
        }

        report("computing the checksums");
        let mut files = BTreeMap::new();
        let mut checksums = String::new();
        for path in written {
            let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
            let digest = sha256_of(&path)?;
            let _ = writeln!(checksums, "{digest}  {name}");
            files.insert(name, digest);
        }
        fs::write(dir.join(CHECKSUMS), checksums).map_err(file_error("write to", &dir))?;
        Ok(ExportedImage { dir, files })
    }
}

/// The files in the directory of `image`. Fails unless an export could have written all of them.
fn earlier_export(image: &BuiltImage) -> Result<Vec<PathBuf>, Failure> {
    let dir = &image.dir;
    if !dir.exists() {
        return Ok(Vec::new());
    }
    let mut own = vec![image.raw_disk(), dir.join(QCOW2_DISK), image.package_list(), dir.join(CHECKSUMS)];
    own.extend(image.boot_files());
    let paths = fs::read_dir(dir).and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect());
    let paths: Vec<PathBuf> = paths.map_err(file_error("read", dir))?;
    // An export writes the package list first, which tells it from a user's own `disk.qcow2`.
    let is_export = paths.contains(&image.package_list());
    if let Some(other) = paths.iter().find(|path| !is_export || !own.contains(path)) {
        let message =
            format!("the output directory holds `{}`, which is not from an image build", other.display());
        return Err(Failure::invalid(message).with_hint("choose a new or empty directory"));
    }
    Ok(paths)
}
