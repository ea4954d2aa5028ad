//! Internal bounds that a simulation can make small (docs/adr/0074-knobs.md).
//!
//! A simulated load is far too light to fill a window of 8 MiB or an entry of 256 operations. With small bounds it reaches
//! them all the time, also during faults. Invariant: a broker uses only the usual values.

use std::panic::Location;
use std::sync::OnceLock;

/// Decides whether the knob that is defined at a place in the source is small.
pub type IsSmall = fn(&'static Location<'static>) -> bool;

/// The choice of a simulation. A broker has none.
static SIMULATED: OnceLock<IsSmall> = OnceLock::new();

/// Lets `is_small` choose the knobs of all nodes in this process. For simulations, before the first node starts. It must always
/// give the same answer for a place. Only the first call has an effect.
pub fn simulate_knobs(is_small: IsSmall) {
    SIMULATED.get_or_init(|| is_small);
}

/// A bound on memory or work. The promises must hold with either of its values.
#[derive(Debug, Clone, Copy)]
pub struct Knob<T = usize> {
    usual: T,
    small: T,
    place: &'static Location<'static>,
}

impl<T: Copy> Knob<T> {
    /// Returns a knob with the value of a broker, and one that a few small messages reach.
    #[track_caller]
    pub const fn new(usual: T, small: T) -> Self {
        Self { usual, small, place: Location::caller() }
    }

    /// Returns the value in this process.
    #[inline]
    pub fn get(self) -> T {
        if SIMULATED.get().is_some_and(|is_small| is_small(self.place)) { self.small } else { self.usual }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CHOSEN_LINE: u32 = line!() + 1;
    const CHOSEN: Knob = Knob::new(100, 1);
    const OTHER: Knob = Knob::new(200, 2);

    #[test]
    fn a_knob_is_small_only_if_a_simulation_has_chosen_it() {
        assert_eq!([CHOSEN.get(), OTHER.get()], [100, 200]);
        simulate_knobs(|place| place.line() == CHOSEN_LINE);
        assert_eq!([CHOSEN.get(), OTHER.get()], [1, 200]);
    }
}
