//! The copy of the document on the data disk.

use super::*;

#[tokio::test]
async fn no_flipped_bit_of_the_copy_comes_into_force() {
    let disk = Disk::new();
    let path = disk.data.path().join("access.json");
    // As an earlier version has left it. The first start adds the checksum.
    std::fs::write(&path, ann(3).to_json()).unwrap();
    for _ in 0..2 {
        assert_eq!(disk.open().status().revision, 3);
    }
    let sound = std::fs::read(&path).unwrap();
    let is_enforced = |bit: &usize| {
        let mut damaged = sound.clone();
        damaged[bit / 8] ^= 1 << (bit % 8);
        std::fs::write(&path, damaged).unwrap();
        disk.open().status().revision != 0
    };
    assert_eq!((0..sound.len() * 8).filter(is_enforced).count(), 0, "of {} flips", sound.len() * 8);
    disk.mount(&ann(3));
    assert_eq!(disk.open().status().hash, ann(3).hash());
    assert_eq!(std::fs::read(&path).unwrap(), sound);
}

#[tokio::test]
async fn a_torn_copy_does_not_keep_the_broker_from_starting() {
    let disk = Disk::new();
    std::fs::write(disk.data.path().join("access.json"), br#"{"format":1,"revision":7,"us"#).unwrap();
    disk.mount(&ann(3));
    let access = disk.open();
    assert_eq!(access.status().revision, 3);
    let files: Vec<_> = std::fs::read_dir(disk.data.path()).unwrap().map(|file| file.unwrap().file_name()).collect();
    assert_eq!(files, ["access.json"], "the copy is replaced and no temporary file is left");
    assert!(is_private(&disk.data.path().join("access.json")));
}

fn is_private(path: &Path) -> bool {
    use std::os::unix::fs::PermissionsExt as _;
    path.metadata().unwrap().permissions().mode() & 0o777 == 0o600
}

#[tokio::test]
async fn documents_that_were_given_up_do_not_wait_for_a_slow_copy() {
    let disk = Disk::new();
    let access = disk.open();
    let documents: Vec<_> = (0..5).map(|_| Bytes::from(vec![b' '; 100])).collect();
    let _writing_the_copy = access.inner.loading.lock().await;
    for document in &documents {
        assert!(futures::FutureExt::now_or_never(access.apply(document.clone())).is_none());
    }
    assert_eq!(documents.iter().filter(|document| !document.is_unique()).count(), 0);
}
