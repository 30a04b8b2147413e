//! Stores the encrypted inputs of `apply` by their digest, in the bucket or in the work directory.

use std::path::PathBuf;
use std::{fs, io};

use castrum_common::atomic;
use castrum_model::names::Digest;

use super::Project;
use crate::keyring::KeyringError;

const DIRECTORY: &str = "inputs";

impl Project {
    /// The directory of the files, or their place in the bucket.
    pub fn inputs_path(&self) -> PathBuf {
        self.remote.as_ref().map_or_else(|| self.work_dir(), |remote| remote.name().into()).join(DIRECTORY)
    }

    /// `None` if no file has the content with this digest.
    pub(crate) fn read_inputs_file(&self, digest: &Digest) -> Result<Option<Vec<u8>>, KeyringError> {
        let path = self.inputs_path().join(digest.as_str());
        let bytes = match &self.remote {
            Some(remote) => remote.read_object(&object_name(digest))?,
            None => match fs::read(&path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => None,
                read => Some(read.map_err(|source| KeyringError::Read { path, source })?),
            },
        };
        Ok(bytes.filter(|bytes| Digest::of(bytes) == *digest))
    }

    pub(crate) fn write_inputs_file(&self, bytes: &[u8]) -> Result<(), KeyringError> {
        let digest = Digest::of(bytes);
        if let Some(remote) = &self.remote {
            return Ok(remote.create_object(&object_name(&digest), bytes)?);
        }

        let path = self.inputs_path().join(digest.as_str());
        fs::create_dir_all(self.inputs_path())
            .and_then(|()| atomic::write(&path, bytes, 0o600))
            .map_err(|source| KeyringError::Write { path, source })
    }

    /// Deletes all files but `kept`. A failure is only logged, because the files are encrypted.
    pub fn remove_inputs_files(&self, kept: Option<&Digest>) {
        if let Some(remote) = &self.remote
            && let Err(error) = remote.remove_objects(DIRECTORY, kept.map(object_name).as_deref())
        {
            tracing::warn!(%error, "failed to delete old inputs from the state backend");
        }

        // A project whose state has moved into a bucket has local files too.
        for file in fs::read_dir(self.work_dir().join(DIRECTORY)).into_iter().flatten().flatten() {
            if kept.is_none_or(|kept| file.file_name() != kept.as_str())
                && let Err(error) = fs::remove_file(file.path())
            {
                tracing::warn!(%error, "failed to delete old inputs");
            }
        }
    }
}

fn object_name(digest: &Digest) -> String {
    format!("{DIRECTORY}/{}", digest.as_str())
}
