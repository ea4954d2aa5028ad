//! Entries that are in segments only.

use super::*;

/// Opens a log in which each frame of entries begins a segment.
fn open_stepped(sim: &Sim) -> (Log, Writer) {
    let options = Options { segment_bytes: 1, batch_bytes: 1, ..options(sim).0 };
    let (log, _, writer) = Log::open_without_thread(dir(), options).unwrap();
    (log, writer)
}

/// Returns a log with the entries 0 to 9 in ten segments.
fn ten_segments(sim: &Sim) -> (Log, Writer) {
    let (log, mut writer) = open_stepped(sim);
    for index in 0..10 {
        log.submit(vec![entries(1, index, &[&format!("entry {index}")])], Box::new(drop));
        writer.step();
    }
    (log, writer)
}

#[test]
fn only_the_entries_of_the_last_two_segments_are_in_memory_also_after_a_restart() {
    let sim = Sim::default();
    let written = ten_segments(&sim).0;
    for log in [written, open_stepped(&sim.crash(sim::Unsynced::Lost)).0] {
        let group = log.group(1);
        assert_eq!(group.read_cached(7..10, usize::MAX), None);
        assert_eq!(group.read_cached(8..10, usize::MAX), Some(vec![(8, bytes("entry 8")), (9, bytes("entry 9"))]));
        assert_eq!(texts(&log, 1), (0..10).map(|index| (index, format!("entry {index}"))).collect::<Vec<_>>());
        let lengths = [0, 14, 21, 100].map(|max_bytes| group.read(6..9, max_bytes).unwrap().len());
        assert_eq!(lengths, [1, 2, 3, 3]);
    }
}

#[test]
fn an_entry_that_replaces_one_of_an_old_segment_stays_in_memory_until_it_is_written() {
    let (log, mut writer) = ten_segments(&Sim::default());
    log.submit(vec![vote(2, "v")], Box::new(drop));
    log.submit(vec![truncate(1, 1), entries(1, 1, &["new"])], Box::new(drop));
    for _ in 0..2 {
        writer.step();
        assert_eq!(texts(&log, 1), [(0, "entry 0".into()), (1, "new".into())]);
    }
}

#[test]
fn a_bit_that_flips_in_a_segment_while_the_log_is_open_is_not_served() {
    let sim = Sim::default();
    let (log, _writer) = ten_segments(&sim);
    let (path, mut file) = sim.files().into_iter().find(|(_, file)| file.ends_with(b"entry 3")).unwrap();
    *file.last_mut().unwrap() ^= 1;
    sim.put(&path, file);
    let error = log.group(1).read(0..10, usize::MAX).unwrap_err().to_string();
    assert!(error.contains(path.to_str().unwrap()) && error.contains("damaged"), "{error}");
}

#[test]
fn a_read_of_one_entry_takes_a_part_of_a_large_segment() {
    let sim = Sim::default();
    let log = Log::open(dir(), Options { segment_bytes: 4 << 20, ..options(&sim).0 }).unwrap().0;
    let text = "x".repeat(300_000);
    (0..40).for_each(|index| write(&log, vec![entries(1, index, &[&text]), entries(2, index, &["other"])]).unwrap());
    let (_, extent) = log.handle.shared.ledger.lock().locate(1, 4).unwrap();
    assert_eq!(extent.indexes, 3..6);
    assert_eq!(log.group(2).read_cached(4..5, 0), None);
    assert_eq!(log.group(2).read(4..5, 0).unwrap(), [(4, bytes("other"))]);
}

#[test]
fn a_truncation_that_is_not_written_yet_hides_the_rest_of_an_extent() {
    let (log, mut writer) = open_stepped(&Sim::default());
    for record in [entries(1, 0, &["a", "b", "c"]), vote(2, "v"), vote(2, "w")] {
        log.submit(vec![record], Box::new(drop));
        writer.step();
    }
    assert_eq!(log.group(1).read_cached(0..1, 0), None);
    log.submit(vec![truncate(1, 1)], Box::new(drop));
    assert_eq!(texts(&log, 1), [(0, "a".into())]);
    log.submit(vec![entries(1, 1, &["B"])], Box::new(drop));
    assert_eq!(texts(&log, 1), [(0, "a".into()), (1, "B".into())]);
}
