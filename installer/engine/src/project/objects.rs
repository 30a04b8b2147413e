//! Further objects in the place of the state, which nothing else hangs on: backups. Written and removed with the lease only.

use bytes::Bytes;

use super::StateError;
use super::place::{PlaceError, When};
use super::shared::Shared;

impl Shared {
    /// The names of all objects below a folder, sorted.
    pub fn objects(&self, folder: &str) -> Result<Vec<String>, StateError> {
        Ok(self.block(self.place.list(folder))?)
    }

    /// The bytes of an object; `None` if there is none.
    pub fn read_object(&self, name: &str) -> Result<Option<Bytes>, StateError> {
        Ok(self.block(self.place.read(name))?.map(|kept| kept.bytes))
    }

    /// Writes an object that is not there yet.
    pub fn write_object(&self, name: &str, bytes: &Bytes) -> Result<(), StateError> {
        self.need_lease()?;
        match self.block(self.place.write(name, bytes.clone(), When::Absent)) {
            Ok(_) => Ok(()),
            // It may be ours: the answer of the first try was lost.
            Err(error @ PlaceError::Conflict { .. }) => match self.read_object(name)? {
                Some(held) if held == *bytes => Ok(()),
                _ => Err(error.into()),
            },
            Err(error) => Err(error.into()),
        }
    }

    /// Removes an object; one that is not there is removed already.
    pub fn remove_object(&self, name: &str) -> Result<(), StateError> {
        self.need_lease()?;
        Ok(self.block(self.place.remove(name))?)
    }

    fn need_lease(&self) -> Result<(), StateError> {
        match self.tenure() {
            Some(tenure) if tenure.holds() => Ok(()),
            Some(tenure) => Err(StateError::Gone(self.gone(&tenure))),
            None => Err(StateError::NoLease { place: self.name() }),
        }
    }
}
