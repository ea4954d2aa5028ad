//! Checkpoints, compaction, snapshots and restarts of one group's state.

mod damage;

use covey_types::{NodeId, ShardId};
use sha2::{Digest as _, Sha256};

use super::*;
use crate::raft::LeaderId;
use crate::snapshot::{Frames, Receiver};
use crate::upgrade;

const GROUP: GroupId = GroupId::shard(ShardId::new(3));
const MIB: usize = 1 << 20;

fn open(dir: &Path) -> GroupStore {
    try_open(dir).unwrap()
}

fn try_open(dir: &Path) -> Result<GroupStore, StoreError> {
    StateStore::open(dir, 1000, tokio::sync::mpsc::channel(1).0)?.group(GROUP)
}

fn applied(index: u64) -> Applied {
    let leader = LeaderId { term: 1, node_id: NodeId::new(1) };
    Applied { last: Some(LogId::new(leader, index)), membership: StoredMembership::default() }
}

fn collect(group: &GroupStore, index: u64, change: impl FnOnce(&mut Rows)) -> bool {
    let mut changes = Rows::new();
    change(&mut changes);
    group.collect(Step { changes: &mut changes, applied: &applied(index), entry_bytes: 0, row_bytes: None })
}

fn write(group: &GroupStore, index: u64, change: impl FnOnce(&mut Rows)) {
    collect(group, index, change);
    group.checkpoint().unwrap();
}

fn stored(group: &GroupStore) -> Vec<Row> {
    group.view().map(Result::unwrap).collect()
}

#[test]
fn a_reader_gets_the_checkpoint_with_all_later_changes() {
    let dir = tempfile::tempdir().unwrap();
    let group = Arc::new(open(dir.path()));
    write(&group, 1, |rows| ["kept", "replaced", "deleted"].into_iter().for_each(|key| rows.add(key, "old")));
    collect(&group, 2, |rows| {
        rows.put("replaced", "new");
        rows.delete("deleted");
        rows.add("added", "new");
    });
    let expected =
        [("added", "new"), ("kept", "old"), ("replaced", "new")].map(|(key, value)| (key.into(), value.into()));
    let reader = RowReader::new(group);
    assert_eq!((reader.applied(), reader.read_all().unwrap()), (2, BTreeMap::from(expected)));
}

#[test]
fn a_task_that_drops_a_snapshot_leaves_the_removal_of_its_files_to_a_blocking_thread() {
    let dir = tempfile::tempdir().unwrap();
    let group = open(dir.path());
    write(&group, 1, |rows| rows.put(b"k", b"v".to_vec()));
    let (sent, received) = (group.view(), receive(&group, frames(&group)).unwrap());
    group.tables().compact_all().unwrap();
    let files = |view: &View| view.tables.dir().join("tables");
    let folders = [files(&sent), files(&received)];
    let count = || folders.each_ref().map(|folder| fs::read_dir(folder).map_or(0, Iterator::count));
    let before = count();

    let runtime = tokio::runtime::Builder::new_current_thread().max_blocking_threads(1).build().unwrap();
    let (release, released) = std::sync::mpsc::channel::<()>();
    runtime.spawn_blocking(move || released.recv());
    runtime.block_on(async { drop((sent, received)) });
    assert_eq!(count(), before);
    drop(release);
    runtime.block_on(runtime.spawn_blocking(|| ())).unwrap();
    assert_eq!(count(), [before[0] - 1, 0]);
}

fn frames(group: &GroupStore) -> Vec<Bytes> {
    Frames::new(GROUP, group.view()).map(Result::unwrap).collect()
}

fn receive(group: &GroupStore, frames: Vec<Bytes>) -> Result<View, StoreError> {
    let mut receiver = Receiver::new(GROUP, group)?;
    frames.into_iter().try_for_each(|frame| receiver.take(frame))?;
    receiver.finish()
}

/// Returns a MiB that cannot be compressed.
fn noise() -> Bytes {
    (0..MIB / 32).flat_map(|number| Sha256::digest(number.to_be_bytes())).collect()
}

/// Contents of the files below a directory.
type Files = BTreeMap<PathBuf, Vec<u8>>;

fn files(dir: &Path) -> Files {
    let below =
        |path: PathBuf| if path.is_dir() { files(&path) } else { [(path.clone(), fs::read(path).unwrap())].into() };
    fs::read_dir(dir).unwrap().flat_map(|entry| below(entry.unwrap().path())).collect()
}

/// Returns the bytes of all files below a directory.
fn size(dir: &Path) -> usize {
    files(dir).values().map(Vec::len).sum()
}

#[test]
fn a_row_is_read_wherever_it_is_and_a_crash_leaves_rows_and_position_of_one_moment() {
    let dir = tempfile::tempdir().unwrap();
    let group = open(dir.path());
    collect(&group, 1, |rows| rows.add("a", "1"));
    collect(&group, 2, |rows| rows.put("b", "1"));
    assert_eq!(group.get(b"a").unwrap(), Some("1".into()));
    group.checkpoint().unwrap();
    assert_eq!(group.get(b"a").unwrap(), Some("1".into()));
    collect(&group, 3, |rows| rows.delete("a"));
    collect(&group, 4, |rows| rows.put("b", "2"));
    assert_eq!(group.get(b"a").unwrap(), None);
    assert_eq!(group.get(b"b").unwrap(), Some("2".into()));
    drop(group);
    let group = open(dir.path());
    assert_eq!(group.applied(), applied(2));
    assert_eq!(stored(&group), [("a".into(), "1".into()), ("b".into(), "1".into())]);
}

/// More writes than the tree can record without a compaction.
#[test]
fn the_last_write_counts_over_restarts_and_without_compactions() {
    let dir = tempfile::tempdir().unwrap();
    let mut group = open(dir.path());
    for index in 1..=270 {
        write(&group, index, |rows| rows.put("a", index.to_string()));
        if index % 30 == 0 {
            drop(group);
            group = open(dir.path());
        }
        assert_eq!(stored(&group), [("a".into(), index.to_string().into())]);
        assert_eq!(group.get(b"a").unwrap(), Some(index.to_string().into()));
    }
}

#[test]
fn keys_around_the_limit_of_the_tree_are_written_installed_and_deleted() {
    let dir = tempfile::tempdir().unwrap();
    let group = open(dir.path());
    let all = [65_534, 65_535, 70_000].map(|length| (Bytes::from(vec![7; length]), Bytes::from(length.to_string())));
    write(&group, 1, |rows| all.iter().for_each(|(key, value)| rows.add(key.clone(), value.clone())));
    group.install(&receive(&group, frames(&group)).unwrap()).unwrap();
    for (index, (key, value)) in (2..).zip(&all) {
        assert!(stored(&group).contains(&(key.clone(), value.clone())));
        assert_eq!(group.get(key).unwrap().as_ref(), Some(value));
        write(&group, index, |rows| rows.delete(key.clone()));
    }
    assert!(stored(&group).is_empty());
}

/// A compaction keeps a key of each block until its table has 8 MiB, which may be 2 GiB of messages before compression.
#[test]
fn the_key_of_a_message_does_not_hold_its_block_in_memory() {
    let dir = tempfile::tempdir().unwrap();
    let group = open(dir.path());
    write(&group, 1, |rows| (0..2_u8).for_each(|key| rows.add([key; 9], vec![0; MIB])));
    // The second row is the first of its block, so its key is stored whole. Only a length lies between it and the value.
    let (key, value) = stored(&group).pop().unwrap();
    let gap = value.as_ptr().addr().abs_diff(key.as_ptr_range().end.addr());
    assert!(gap > 8, "the key points into the block");
}

#[test]
fn a_checkpoint_is_due_by_the_bytes_of_the_rows_that_are_left_or_of_the_entries() {
    let dir = tempfile::tempdir().unwrap();
    let group = open(dir.path());
    let body = vec![0; MIB];
    for index in 0..100 {
        assert!(!collect(&group, index, |rows| rows.add("a", body.clone())), "at {index}");
        assert!(!collect(&group, index, |rows| rows.delete("a")));
    }
    let is_due = |index: u64| collect(&group, index, |rows| rows.add(index.to_be_bytes(), body.clone()));
    assert_eq!((101..=108).filter(|index| is_due(*index)).collect::<Vec<_>>(), [104, 108]);
    group.checkpoint().unwrap();
    let is_due = |index| {
        group.collect(Step { changes: &mut Rows::new(), applied: &applied(index), entry_bytes: 600, row_bytes: None })
    };
    assert_eq!([109, 110].map(is_due), [false, true]);
}

#[test]
fn deleted_rows_give_their_space_back_but_a_view_keeps_them() {
    let dir = tempfile::tempdir().unwrap();
    let (group, body) = (open(dir.path()), noise());
    for index in 1..=12_u64 {
        write(&group, index, |rows| rows.add(index.to_be_bytes(), body.clone()));
        group.compact().unwrap();
    }
    assert!((12 * MIB..13 * MIB).contains(&size(dir.path())), "each row is stored once");
    let view = group.view();
    let mut changes = Rows::new();
    (1..=10_u64).for_each(|index| changes.delete(index.to_be_bytes()));
    group.collect(Step { changes: &mut changes, applied: &applied(13), entry_bytes: 0, row_bytes: Some(2 << 20) });
    group.checkpoint().unwrap();
    group.compact().unwrap();
    assert_eq!(view.map(Result::unwrap).count(), 12);
    assert!((2 * MIB..3 * MIB).contains(&size(dir.path())), "{}", size(dir.path()));
    assert!(stored(&group).len() == 2 && !group.wants_compaction());
}

/// The tables never take twice as many bytes as the rows that are left.
#[test]
fn deleted_rows_that_were_compressed_give_their_space_back() {
    let dir = tempfile::tempdir().unwrap();
    let (group, body) = (open(dir.path()), [&noise()[..MIB / 4], &vec![0; 3 * MIB / 4]].concat());
    let change = |index, left: u64, change: &dyn Fn(&mut Rows)| {
        let mut changes = Rows::new();
        change(&mut changes);
        let row_bytes = Some(left << 20);
        group.collect(Step { changes: &mut changes, applied: &applied(index), entry_bytes: 0, row_bytes });
        group.checkpoint().unwrap();
        group.compact().unwrap();
        size(dir.path()) / MIB
    };
    assert_eq!(change(1, 40, &|rows| (0..40).for_each(|key| rows.add([key], body.clone()))), 10);
    assert_eq!(change(2, 10, &|rows| (0..30).for_each(|key| rows.delete([key]))), 2);
    let tables = || fs::read_dir(group.tables().dir().join("tables")).unwrap().count();
    let before = tables();
    change(3, 10, &|rows| rows.add("a", "1"));
    assert_eq!(tables(), before + 1, "the next checkpoint is followed by no full compaction");
}

/// The keys take 36 MB in the index of their table, and less than 1 MiB in its compressed rows.
#[test]
fn deletions_of_long_keys_give_their_space_back_also_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let group = open(dir.path());
    write(&group, 1, |rows| rows.add("a", "1"));
    write(&group, 2, |rows| (0..600_u16).for_each(|number| rows.delete(number.to_be_bytes().repeat(30_000))));
    drop(group);
    let group = open(dir.path());
    group.note_loaded(Some(2));
    group.compact().unwrap();
    assert!(size(dir.path()) < MIB, "{}", size(dir.path()));
    assert_eq!(stored(&group), [("a".into(), "1".into())]);
}

#[test]
fn a_snapshot_counts_only_once_it_is_installed() {
    let (one, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (leader, follower, body) = (open(one.path()), open(other.path()), noise());
    write(&leader, 9, |rows| (0..14_u8).for_each(|key| rows.add([key], body.clone())));
    write(&follower, 1, |rows| rows.add("old", "1"));
    // A crash runs no destructor.
    std::mem::forget(receive(&follower, frames(&leader)).unwrap());
    let follower = open(other.path());
    assert!(follower.applied() == applied(1) && size(other.path()) < MIB);
    follower.install(&receive(&follower, frames(&leader)).unwrap()).unwrap();
    assert_eq!(fs::read_dir(other.path().join("rows")).unwrap().count(), 2, "one generation and its number");
    let tables = || fs::read_dir(follower.tables().dir().join("tables")).unwrap().map(|file| file.unwrap().path());
    let received: Vec<PathBuf> = tables().collect();
    follower.compact().unwrap();
    assert!(received.len() > 2 && tables().eq(received), "the snapshot is not written again");
    drop(follower);
    let follower = open(other.path());
    assert!(follower.applied() == applied(9) && stored(&follower) == stored(&leader));
}

#[test]
fn a_snapshot_with_a_flipped_bit_or_without_a_frame_is_refused_and_leaves_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let group = open(dir.path());
    write(&group, 1, |rows| (0..3_u8).for_each(|key| rows.add([key], vec![key; MIB])));
    let whole = frames(&group);
    assert_eq!(whole.len(), 5);
    for position in 0..whole.len() {
        let (mut short, mut flipped) = (whole.clone(), whole.clone());
        let mut frame = short.remove(position).to_vec();
        *frame.last_mut().unwrap() ^= 1;
        flipped[position] = frame.into();
        assert!(receive(&group, short).is_err() && receive(&group, flipped).is_err(), "frame {position}");
    }
    assert_eq!(fs::read_dir(dir.path().join("rows")).unwrap().count(), 1);
}

#[test]
fn the_snapshot_file_of_an_earlier_version_is_imported_unless_the_state_is_newer() {
    let (one, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let earlier = open(one.path());
    write(&earlier, 5, |rows| rows.add("a", "1"));
    let file = [b"COVEYSN1".as_slice(), &frames(&earlier).concat()].concat();
    let (group, snapshots) = (open(other.path()), other.path().join("snapshots"));
    let import = || {
        fs::create_dir_all(&snapshots).unwrap();
        fs::write(snapshots.join(format!("g{}-{:020}.snap", GROUP.get(), 5)), &file).unwrap();
        upgrade::import_snapshots(other.path(), GROUP, &group).unwrap();
    };
    import();
    assert!(group.applied() == applied(5) && stored(&group) == stored(&earlier));
    write(&group, 6, |rows| rows.delete("a"));
    import();
    assert!(group.applied() == applied(6) && stored(&group).is_empty());
    upgrade::remove_leftovers(other.path()).unwrap();
    assert!(!snapshots.exists());
}

#[test]
fn the_position_of_a_checkpoint_is_known_without_filling_the_cache() {
    let dir = tempfile::tempdir().unwrap();
    let group = open(dir.path());
    for index in 1..=5 {
        write(&group, index, |rows| rows.put(index.to_be_bytes(), "value"));
        assert_eq!(group.view().applied, applied(index));
    }
    assert_eq!(group.store.cache.size(), 0);
    assert_eq!(stored(&group).len(), 5);
    assert!(group.store.cache.size() > 0, "rows are read through the cache");
}

/// The manifest of the failed write may be the current one on disk. The next change would write that file again, in place.
#[test]
fn after_a_failed_write_the_tables_do_not_change() {
    let dir = tempfile::tempdir().unwrap();
    let group = open(dir.path());
    (1..=5).for_each(|index| write(&group, index, |rows| rows.put("a", index.to_string())));
    let tables = group.tables();
    let manifest = tables.dir().join("v6");
    fs::create_dir(&manifest).unwrap();
    collect(&group, 6, |rows| rows.put("a", "6"));
    group.checkpoint().unwrap_err();
    fs::remove_dir(&manifest).unwrap();
    assert!(matches!(tables.compact_step(), Err(StoreError::Incomplete)));
    assert!(matches!(tables.compact_all(), Err(StoreError::Incomplete)));
    assert!(!manifest.exists());
    assert_eq!(group.get(b"a").unwrap(), Some("6".into()));
}

/// Opens the group on a volume that seems to be full.
fn open_without_room(dir: &Path) -> GroupStore {
    let mut store = StateStore::open(dir, 1000, tokio::sync::mpsc::channel(1).0).unwrap();
    store.room.margin = u64::MAX;
    store.group(GROUP).unwrap()
}

#[test]
fn a_compaction_that_runs_out_of_room_leaves_no_output_and_the_tables_in_use() {
    let dir = tempfile::tempdir().unwrap();
    let (group, body) = (open_without_room(dir.path()), noise().slice(..MIB / 4));
    (1..=8_u64).for_each(|index| write(&group, index, |rows| rows.add(index.to_be_bytes(), body.clone())));
    let (before, view) = (size(dir.path()), group.view());
    assert!(matches!(group.tables().compact_all(), Err(StoreError::NoRoomToCompact)));
    assert_eq!((size(dir.path()), view.map(Result::unwrap).count()), (before, 8));

    (1..=6_u64).for_each(|index| write(&group, 8 + index, |rows| rows.delete(index.to_be_bytes())));
    group.tables().compact_all().unwrap();
    drop(group);
    assert_eq!(stored(&open(dir.path())).len(), 2);
}

/// From 20 unmerged writes on, each further one first tries a merge. At 100 they are joined, which may use the margin.
#[test]
fn checkpoints_go_on_while_their_merges_lack_the_room() {
    let dir = tempfile::tempdir().unwrap();
    let (group, body) = (open_without_room(dir.path()), noise().slice(..MIB / 16));
    let files = (1..=101_u64).map(|index| {
        write(&group, index, |rows| rows.add(index.to_be_bytes(), body.clone()));
        fs::read_dir(group.tables().dir().join("tables")).unwrap().count()
    });
    assert_eq!(files.skip(99).collect::<Vec<_>>(), [100, 2]);
    // Each write and each attempt to merge takes the next number for its table.
    let names = fs::read_dir(group.tables().dir().join("tables")).unwrap().map(|entry| entry.unwrap().file_name());
    let last = names.map(|name| name.to_str().unwrap().parse::<u64>().unwrap()).max().unwrap();
    assert!(last < 110, "{} merges have filled the volume", last - 101);
    drop(group);
    assert_eq!(stored(&open(dir.path())).len(), 101);
}

/// A volume at its reserve has no room for a second copy of the queues, and the group still applies entries.
#[test]
fn the_merge_that_may_use_the_margin_writes_no_merged_rows_again() {
    let dir = tempfile::tempdir().unwrap();
    let (group, body) = (open(dir.path()), noise().slice(..MIB / 4));
    write(&group, 1, |rows| (0..16_u8).for_each(|key| rows.add([key], body.clone())));
    group.tables().compact_all().unwrap();
    let merged = files(&group.tables().dir().join("tables"));
    drop(group);

    let group = open_without_room(dir.path());
    write(&group, 2, |rows| rows.delete([0]));
    for index in 3..=260 {
        write(&group, index, |rows| rows.put([1], index.to_string()));
        assert_eq!(group.get(&[1]).unwrap(), Some(index.to_string().into()));
    }
    assert!(merged.keys().all(|table| table.exists()), "the merged rows were written again");
    drop(group);

    let group = open(dir.path());
    let expected = stored(&group);
    assert_eq!((expected.len(), &expected[0]), (15, &(vec![1].into(), "260".into())));
    group.compact().unwrap();
    assert!(stored(&group) == expected && files(&group.tables().dir().join("tables")).len() == 1);
}

#[test]
fn an_aborted_compaction_keeps_the_tables_that_are_written_meanwhile() {
    let dir = tempfile::tempdir().unwrap();
    let (group, body) = (open_without_room(dir.path()), noise().slice(..MIB / 4));
    write(&group, 1, |rows| (0..8_u8).for_each(|key| rows.add([key], body.clone())));
    std::thread::scope(|scope| {
        let writer = scope
            .spawn(|| (2..=19_u64).for_each(|index| write(&group, index, |rows| rows.add(index.to_be_bytes(), "v"))));
        while !writer.is_finished() {
            assert!(matches!(group.tables().compact_all(), Err(StoreError::NoRoomToCompact)));
        }
    });
    drop(group);
    assert_eq!(stored(&open(dir.path())).len(), 8 + 18);
}

/// Another writer takes the room during the compaction. The tables then take no more bytes than the rows that are left.
#[tokio::test(start_paused = true)]
async fn a_full_compaction_of_compressed_rows_is_repeated_after_an_abort() {
    let dir = tempfile::tempdir().unwrap();
    let (mut group, body) = (open_without_room(dir.path()), [&noise()[..MIB / 4], &vec![0; 3 * MIB / 4]].concat());
    // The estimate finds room. The guard of the tables has a copy of the margin, and finds none.
    Arc::get_mut(group.tables.get_mut()).unwrap().store.room.margin = 0;
    let mut compaction = Compaction::default();
    write(&group, 1, |rows| (0..40).for_each(|key| rows.add([key], body.clone())));
    compaction.run(&group.tables(), Some(40 << 20)).unwrap();
    write(&group, 2, |rows| (0..30).for_each(|key| rows.delete([key])));
    assert!(!compaction.run(&group.tables(), Some(10 << 20)).unwrap());
    assert_eq!(size(dir.path()) / MIB, 10);
    drop(group);
    assert!(compaction.run(&open(dir.path()).tables(), Some(10 << 20)).unwrap());
    assert_eq!(size(dir.path()) / MIB, 2);
}
