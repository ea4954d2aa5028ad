//! Control of jemalloc, the allocator of the image.

/// Returns the free pages of the allocator to the kernel now, and not within ten seconds. Blocks.
#[cfg(feature = "jemalloc")]
pub(crate) fn purge() {
    if let Err(error) = purge_arenas() {
        covey_contract::log_limited!(WARN, %error, "failed to purge the allocator: free pages count towards the watermark");
    }
}

/// Does nothing. Builds without jemalloc are for development.
#[cfg(not(feature = "jemalloc"))]
pub(crate) fn purge() {}

/// A decay time of zero purges an arena at once (jemalloc(3), `arena.<i>.dirty_decay_ms`). `arena.<i>.purge` has no safe binding.
#[cfg(feature = "jemalloc")]
fn purge_arenas() -> tikv_jemalloc_ctl::Result<()> {
    use tikv_jemalloc_ctl::{Access, AsName as _, arenas};

    for arena in 0..arenas::narenas::read()? {
        let key = format!("arena.{arena}.dirty_decay_ms\0");
        // The read fails for an arena that no thread has used.
        if let Ok(decay) = Access::<usize>::read(key.name()) {
            key.name().write(0_usize)?;
            key.name().write(decay)?;
        }
    }
    Ok(())
}
