//! Copies the files of a master's registry for a backup, and adds those of a backup. The caller has the registry's lock.

use std::collections::BTreeSet;
use std::os::unix::fs::{MetadataExt as _, lchown};
use std::path::Path;
use std::{fs, io};

use castrum_kube_api::pushes::{Push, REPOSITORIES_DIRECTORY, TAGS_DIRECTORY};
use castrum_kube_runtime::files::unless_missing;

use crate::volumes::disks;

/// The name of each blob's file. The registry never changes such a file, but overwrites its small `link` files.
const BLOB_FILE: &str = "data";

/// Copies the tree with hard links to its blobs, so that pushes need not wait for the upload.
pub fn clone_tree(from: &Path, to: &Path) -> io::Result<()> {
    if !from.symlink_metadata()?.is_dir() {
        return if from.ends_with(BLOB_FILE) {
            fs::hard_link(from, to)
        } else {
            fs::copy(from, to).map(drop)
        };
    }

    disks::create_private(to)?;
    for entry in fs::read_dir(from)? {
        let name = entry?.file_name();
        clone_tree(&from.join(&name), &to.join(&name))?;
    }
    Ok(())
}

/// Moves the images that `live` lacks there from `restored`. A tag that exists keeps its image.
pub fn add(restored: &Path, live: &Path, owner: &fs::Metadata) -> io::Result<()> {
    date_after_deletions(&restored.join(REPOSITORIES_DIRECTORY), &live.join(REPOSITORIES_DIRECTORY))?;
    add_missing(restored, live, owner)
}

/// Gives each restored push that a tombstone covers a time just after that tombstone, or the next pruning would delete it
/// again. All masters choose the same times, and a push since the deletion stays the newest of its tag.
fn date_after_deletions(restored: &Path, live: &Path) -> io::Result<()> {
    let stored = pushes(live, "")?;
    let mut previous: Option<Push> = None;
    for push in pushes(restored, "")?.into_iter().filter(|push| push.is_deleted_by(&stored)) {
        let tombstones = stored.range(push.tombstone()..=Push { time: u64::MAX, ..push.tombstone() });
        let sibling =
            previous.as_ref().filter(|other| other.repository == push.repository && other.tag == push.tag);
        let latest = tombstones.chain(sibling).map(|other| other.time).max().unwrap_or(push.time);
        let dated = Push { time: latest.saturating_add(1), ..push.clone() };

        let tags = restored.join(&push.repository).join(TAGS_DIRECTORY);
        fs::rename(tags.join(push.immutable_tag()), tags.join(dated.immutable_tag()))?;
        previous = Some(dated);
    }
    Ok(())
}

/// The pushes to the repository `name`, and to those below it.
fn pushes(root: &Path, name: &str) -> io::Result<BTreeSet<Push>> {
    let directory = root.join(name);
    let tags = names_in(&directory.join(TAGS_DIRECTORY))?;
    let mut found: BTreeSet<_> = tags.iter().filter_map(|tag| Push::from_immutable_tag(name, tag)).collect();

    for child in names_in(&directory)?.iter().filter(|child| !child.starts_with('_')) {
        found.extend(pushes(root, format!("{name}/{child}").trim_start_matches('/'))?);
    }
    Ok(found)
}

/// Empty if the directory does not exist.
fn names_in(directory: &Path) -> io::Result<Vec<String>> {
    let entries = unless_missing(fs::read_dir(directory))?.into_iter().flatten();
    entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
}

/// Moves the files that `to` lacks there, in order of name: a registry's `blobs` then precede the `repositories` that need them.
fn add_missing(from: &Path, to: &Path, owner: &fs::Metadata) -> io::Result<()> {
    let give_to_owner = |path: &Path| lchown(path, Some(owner.uid()), Some(owner.gid()));
    if !from.symlink_metadata()?.is_dir() {
        give_to_owner(from)?;
        return if to.exists() { Ok(()) } else { fs::rename(from, to) };
    }

    disks::create_private(to)?;
    give_to_owner(to)?;
    let mut names =
        fs::read_dir(from)?.map(|entry| Ok(entry?.file_name())).collect::<io::Result<Vec<_>>>()?;
    names.sort();
    names.iter().try_for_each(|name| add_missing(&from.join(name), &to.join(name), owner))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Writes the link of a tag in the registry at `root`.
    fn tag(root: &Path, repository: &str, tag: &str, image: &str) {
        let directory = root.join(REPOSITORIES_DIRECTORY).join(repository).join(TAGS_DIRECTORY).join(tag);
        fs::create_dir_all(&directory).unwrap();
        fs::write(directory.join("link"), image).unwrap();
    }

    fn image_of(root: &Path, tag: &str) -> String {
        let tags = root.join(REPOSITORIES_DIRECTORY).join("shop/web").join(TAGS_DIRECTORY);
        fs::read_to_string(tags.join(tag).join("link")).unwrap()
    }

    #[test]
    fn restored_images_do_not_move_existing_tags() {
        let directory = tempfile::tempdir().unwrap();
        let [backup, live] = ["backup", "live"].map(|name| directory.path().join(name));
        tag(&backup, "shop/web", "v0", "old");
        tag(&backup, "shop/web", "v1", "old");
        tag(&live, "shop/web", "v1", "new");

        add(&backup, &live, &directory.path().metadata().unwrap()).unwrap();
        assert_eq!(["v0", "v1"].map(|name| image_of(&live, name)), ["old", "new"]);
    }

    #[test]
    fn restored_pushes_outlive_their_tombstone_and_keep_their_order() {
        let directory = tempfile::tempdir().unwrap();
        let [backup, live] = ["backup", "live"].map(|name| directory.path().join(name));
        tag(&backup, "shop/web", "_0000000000010_v1", "first");
        tag(&backup, "shop/web", "_0000000000020_v1", "second");
        tag(&backup, "shop/web", "_0000000000015_v2", "kept");
        tag(&live, "castrum.deleted/shop/web", "_0000000000030_v1", "");

        add(&backup, &live, &directory.path().metadata().unwrap()).unwrap();
        let stored = pushes(&live.join(REPOSITORIES_DIRECTORY), "").unwrap();
        assert!(stored.iter().all(|push| !push.is_deleted_by(&stored)), "{stored:?}");
        let tags = ["_0000000000031_v1", "_0000000000032_v1", "_0000000000015_v2"];
        assert_eq!(tags.map(|name| image_of(&live, name)), ["first", "second", "kept"]);
    }

    #[test]
    fn push_during_the_upload_does_not_change_the_clone() {
        let directory = tempfile::tempdir().unwrap();
        let [live, clone] = ["live", "clone"].map(|name| directory.path().join(name));
        tag(&live, "shop/web", "v1", "old");
        fs::write(live.join(BLOB_FILE), "layer").unwrap();

        clone_tree(&live, &clone).unwrap();
        tag(&live, "shop/web", "v1", "new");
        assert_eq!(image_of(&clone, "v1"), "old");
        assert_eq!(clone.join(BLOB_FILE).metadata().unwrap().nlink(), 2);
    }
}
