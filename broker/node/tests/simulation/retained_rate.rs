//! Retained messages that wait for the rate of their user (docs/adr/0079-rate-of-retained-messages.md).
//!
//! In some seeds `mqtt.retainedRatePerUser` is lower than the rate at which clients subscribe. Sessions then unsubscribe, move and get live
//! copies while their readings wait.

use std::num::NonZeroU32;
use std::time::Duration;

use tracing::field::Field;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::Context;
use tracing_subscriber::registry::LookupSpan;

use crate::history::count;

/// Name of the count of log lines about readings that wait.
pub(crate) const DELAYS: &str = "reports of delayed retained messages";
/// Value of `mqtt.retainedRatePerUser`.
pub(crate) const PER_SECOND: Option<NonZeroU32> = NonZeroU32::new(1);
/// Longest pause between two slices of a reading. The user pays for the 64 messages of the first one meanwhile.
pub(crate) const PAUSE: Duration = Duration::from_secs(70);

/// Returns a layer that counts [`DELAYS`]. Clients cannot tell such a delay from that of a fault.
pub(crate) fn count_delays<S: Subscriber + for<'a> LookupSpan<'a>>() -> impl Layer<S> {
    Delays.with_filter(Targets::new().with_target("covey_node::publish::retained", Level::INFO))
}

struct Delays;

impl<S: Subscriber> Layer<S> for Delays {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        event.record(&mut |_: &Field, value: &dyn std::fmt::Debug| {
            if format!("{value:?}").contains("mqtt.retainedRatePerUser") {
                count(DELAYS);
            }
        });
    }
}
