//! Moves a built image to the cache of another host, as one compressed tar file.

use std::fs::{self, File};
use std::path::Path;
use std::process::Command;

use castrum_provider::Failure;

use crate::cache::compress;
use crate::host::{file_error, run};
use crate::{ImageCache, Recipe, Reporter};

impl ImageCache {
    /// Builds the image of `recipe` unless it is cached, and writes it to the file `archive`.
    pub fn pack(&self, recipe: &Recipe, archive: &Path, report: Reporter<'_>) -> Result<(), Failure> {
        require_root()?;
        let image = self.build(recipe, report)?;
        let plain = archive.with_extension("tar");
        report("compressing the node image");
        run(tar(&plain, &image.dir).args(["--create", "--sort=name", "."]), "")?;
        compress(&plain, archive).and_then(|()| fs::remove_file(&plain)).map_err(file_error("write", archive))
    }

    /// Caches the output of [`Self::pack`] as the image of `recipe`. Keeps an image that is already cached, because nodes
    /// may be running on it.
    pub fn unpack(&self, recipe: &Recipe, archive: &Path) -> Result<(), Failure> {
        require_root()?;
        let fill = |dir: &Path| {
            let plain = dir.join("image.tar");
            let decompress = || zstd::stream::copy_decode(File::open(archive)?, File::create(&plain)?);
            decompress().map_err(file_error("write", &plain))?;
            run(tar(&plain, dir).arg("--extract"), "")?;
            fs::remove_file(&plain).map_err(file_error("remove", &plain))
        };
        self.entry(recipe.digest().as_str(), fill).map(drop)
    }
}

/// Keeps the owners' numbers, which differ from the host's, and file capabilities such as that of `ping`.
fn tar(file: &Path, dir: &Path) -> Command {
    let mut command = Command::new("tar");
    command.args(["--numeric-owner", "--xattrs", "--xattrs-include=security.capability", "--force-local"]);
    command.arg("--file").arg(file).arg("--directory").arg(dir);
    command
}

fn require_root() -> Result<(), Failure> {
    if rustix::process::geteuid().is_root() {
        return Ok(());
    }
    Err(Failure::denied("copying the node image needs root").with_hint("run the same command with `sudo`"))
}
