//! Free space of a volume, and whether it is below the reserve.

use std::io;
use std::path::{Path, PathBuf};

use covey_contract::config;

/// On volumes smaller than this the minimum reserve takes at most [`SMALL_VOLUME_PERCENT`].
const SMALL_VOLUME_BYTES: u64 = 5 << 30;
const SMALL_VOLUME_PERCENT: u64 = 10;
/// A percentage of the volume reserves at most this much: it is for delivering what is queued, and the file system of a
/// machine may be much larger than the volume that was asked for.
const MAX_PERCENTAGE_BYTES: u64 = 10 << 30;

/// The file system did not return its figures.
#[derive(Debug, thiserror::Error)]
#[error("failed to read the free space of {}", path.display())]
pub struct Error {
    /// A path on the volume.
    pub path: PathBuf,
    source: io::Error,
}

/// Figures of a volume, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Space {
    /// Bytes that this process can still write.
    pub free: u64,
    /// Size of the volume in bytes.
    pub capacity: u64,
}

impl Space {
    /// Reads the figures of the file system that contains `path`.
    ///
    /// # Errors
    /// Returns [`Error`] if the file system does not return them.
    pub fn read(path: &Path) -> Result<Self, Error> {
        let stat = rustix::fs::statvfs(path).map_err(|errno| Error { path: path.to_owned(), source: errno.into() })?;
        let bytes = |blocks: u64| blocks.saturating_mul(stat.f_frsize);
        Ok(Self { free: bytes(stat.f_bavail), capacity: bytes(stat.f_blocks) })
    }

    /// Returns the reserve in bytes: the larger of `reserve_percent` of the volume, but at most 10 GiB, and
    /// `reserve_min_bytes`.
    pub fn reserve(&self, config: &config::Storage) -> u64 {
        let most = if self.capacity < SMALL_VOLUME_BYTES { self.percent(SMALL_VOLUME_PERCENT) } else { u64::MAX };
        let least = config.reserve_min_bytes.min(most);
        self.percent(u64::from(config.reserve_percent)).min(MAX_PERCENTAGE_BYTES).max(least)
    }

    /// Returns the bytes by which the free space is below the reserve; 0 if it is not.
    pub fn shortfall(&self, config: &config::Storage) -> u64 {
        self.reserve(config).saturating_sub(self.free)
    }

    fn percent(&self, percent: u64) -> u64 {
        (self.capacity / 100).saturating_mul(percent)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;
    const GIB: u64 = 1 << 30;

    #[test]
    fn the_reserve_is_the_larger_of_percent_and_bytes() {
        let default = config::Storage::default();
        let reserve = |capacity, config: &_| Space { free: 0, capacity }.reserve(config);
        assert_eq!(reserve(100_000 * MIB, &default), 10_000 * MIB);
        assert_eq!(reserve(5 * GIB, &default), 512 * MIB);
        assert_eq!(reserve(6_000 * MIB, &config::Storage { reserve_percent: 1, ..default }), 512 * MIB);
        // Half of a small volume would be too much.
        assert_eq!(reserve(1_000 * MIB, &default), 100 * MIB);
        assert_eq!(reserve(1_000 * MIB, &config::Storage { reserve_percent: 1, ..default }), 100 * MIB);
        assert_eq!(reserve(u64::MAX, &default), 10 * GIB);
    }

    #[test]
    fn a_volume_has_a_shortfall_while_less_than_the_reserve_is_free() {
        let shortfall = |free| Space { free, capacity: 100_000 * MIB }.shortfall(&config::Storage::default());
        assert_eq!([20_000 * MIB, 10_000 * MIB, 10_000 * MIB - 1].map(shortfall), [0, 0, 1]);
    }

    #[test]
    fn a_real_volume_has_figures_and_an_absent_path_is_named() {
        let temporary = tempfile::tempdir().unwrap();
        let space = Space::read(temporary.path()).unwrap();
        assert!(0 < space.capacity && space.free <= space.capacity, "{space:?}");
        let absent = temporary.path().join("absent");
        let error = Space::read(&absent).unwrap_err();
        assert!(error.to_string().contains(absent.to_str().unwrap()));
    }
}
