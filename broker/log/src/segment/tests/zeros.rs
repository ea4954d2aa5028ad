//! Zeros ahead of the frames: they keep the length of the file, and are not taken for damage.

use super::sim::Unsynced;
use super::*;

const ZEROS: u64 = 1000;

fn open_zeroed(sim: &Sim) -> (Log, Recovered) {
    Log::open(dir(), Options { zeroed_bytes: ZEROS, segment_bytes: 2500, ..options(sim).0 }).unwrap()
}

/// Writes small frames, and returns the length of the last segment after each.
fn write_small(sim: &Sim, log: &Log, indexes: std::ops::Range<u64>) -> Vec<usize> {
    let length = |index| {
        write(log, vec![entries(1, index, &["an entry of some length"])]).unwrap();
        sim.files().pop_last().unwrap().1.len()
    };
    indexes.map(length).collect()
}

#[test]
fn small_frames_seldom_change_the_length_of_a_segment_and_leave_no_zeros_in_a_full_one() {
    let sim = Sim::default();
    let (log, _) = open_zeroed(&sim);
    let mut lengths = write_small(&sim, &log, 0..100);
    lengths.dedup();
    assert!(log.metrics().segments == 2 && lengths.len() <= 7, "{lengths:?}");
    let (log, recovered) = open_zeroed(&sim.crash(Unsynced::Lost));
    assert_eq!((texts(&log, 1).len(), recovered.cut), (100, None));
}

#[test]
fn no_zeros_follow_a_large_frame() {
    let sim = Sim::default();
    let (log, _) = open_zeroed(&sim);
    write(&log, vec![entries(1, 0, &[&"x".repeat(200)])]).unwrap();
    assert!(sim.files().pop_last().unwrap().1.ends_with(b"x"));
}

#[test]
fn a_volume_without_room_for_the_zeros_takes_the_frames() {
    let sim = Sim::default();
    let (log, _) = open_zeroed(&sim);
    sim.limit_zeros(10);
    write_small(&sim, &log, 0..100);
    assert_eq!(texts(&open_zeroed(&sim.crash(Unsynced::Lost)).0, 1).len(), 100);
}

#[test]
fn zeros_in_place_of_a_frame_that_another_one_follows_are_damage() {
    let sim = Sim::default();
    let (log, _) = open_zeroed(&sim);
    let start = usize::try_from(log.position().bytes).unwrap();
    write_small(&sim, &log, 0..1);
    let end = usize::try_from(log.position().bytes).unwrap();
    write_small(&sim, &log, 1..2);
    let damaged = sim.crash(Unsynced::Lost);
    let (path, mut file) = damaged.files().pop_last().unwrap();
    file[start..end].fill(0);
    damaged.put(&path, file);
    let error = Log::open(dir(), options(&damaged).0).unwrap_err();
    assert!(matches!(error, OpenError::Corrupt { damage: Damage::Record { .. }, .. }), "{error}");
}

#[test]
fn frames_replace_the_zeros_in_a_real_file() {
    let folder = tempfile::tempdir().unwrap();
    let open = || Log::open(&folder.path().join("log"), Options::new(Arc::new(|error| panic!("{error}")))).unwrap();
    for round in 0..2 {
        let (log, recovered) = open();
        assert_eq!(recovered.cut, None);
        (2 * round..2 * round + 2).for_each(|index| write(&log, vec![entries(1, index, &["a"])]).unwrap());
        let file = std::fs::metadata(folder.path().join("log").join(segment_name(1))).unwrap();
        assert!(file.len() > 256 << 10 && log.position().bytes < 1000);
        log.close();
    }
    assert_eq!(texts(&open().0, 1).len(), 4);
}
