//! The log of the process, whose filter and format can change while it runs.
//!
//! Every command starts it. A broker then follows the settings of its cluster, which the operator writes beside the
//! access document.

mod output;

use std::backtrace::{Backtrace, BacktraceStatus};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::Context as _;
use covey_contract::logging::{FILE, Settings};
use covey_supervise::sleep_period;
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Subscriber};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt as _};
use tracing_subscriber::registry::{LookupSpan, Registry};
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{EnvFilter, fmt, reload};

use output::Output;

/// Pause between two looks at the settings, and at the number of dropped lines.
const POLL: Duration = Duration::from_secs(1);

/// Handle on the log of this process.
#[derive(Debug)]
pub(crate) struct Logging {
    filter: reload::Handle<EnvFilter, Registry>,
    is_json: Arc<AtomicBool>,
    output: Arc<Output>,
    /// Settings of the command line.
    initial: Settings,
    current: Settings,
}

impl Logging {
    /// Starts to log to stderr, also the messages of panics.
    ///
    /// # Errors
    /// If the filter is not valid, stderr is not usable, or the process logs already.
    pub(crate) fn start(initial: Settings) -> anyhow::Result<Self> {
        let filter = EnvFilter::try_new(&initial.filter);
        let filter = filter
            .with_context(|| format!("failed to parse the log filter {:?} (--log, COVEY_LOG)", initial.filter))?;
        let (filter, handle) = reload::Layer::new(filter);
        let is_json = Arc::new(AtomicBool::new(initial.json));
        let colours = io::IsTerminal::is_terminal(&io::stderr());
        let output = Arc::new(Output::new(io::stderr()).context("failed to open standard error")?);
        let format = Format {
            text: fmt::layer().with_writer(Arc::clone(&output)).with_ansi(colours),
            json: fmt::layer().json().with_writer(Arc::clone(&output)),
            is_json: Arc::clone(&is_json),
        };
        let started = tracing_subscriber::registry().with(filter).with(format).try_init();
        started.map_err(|error| anyhow::anyhow!("failed to start logging: {error}"))?;
        write_panics(Arc::clone(&output));
        Ok(Self { filter: handle, is_json, output, current: initial.clone(), initial })
    }

    /// Returns a task that logs how many lines were dropped, as soon as stderr takes lines again.
    pub(crate) fn report_dropped(&self) -> impl Future<Output = ()> + use<> {
        let output = Arc::clone(&self.output);
        async move {
            loop {
                sleep_period(POLL).await;
                if let Some(count) = output.take_dropped() {
                    tracing::error!(count, "log lines were dropped, because standard error was not read fast enough");
                }
            }
        }
    }

    /// Reads the settings in `folder` and applies them if they have changed.
    pub(crate) async fn look(&mut self, folder: &Path) {
        let file = tokio::fs::read(folder.join(FILE)).await;
        let wanted = file.ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());
        let wanted: Settings = wanted.unwrap_or_else(|| self.initial.clone());
        if wanted == self.current {
            return;
        }
        match EnvFilter::try_new(&wanted.filter).map(|filter| self.filter.reload(filter)) {
            Ok(Ok(())) => {
                self.is_json.store(wanted.json, Ordering::Relaxed);
                tracing::info!(filter = wanted.filter, json = wanted.json, "log settings changed");
            }
            Ok(Err(error)) => tracing::warn!(%error, "failed to change the log settings"),
            Err(error) => tracing::warn!(%error, "the log settings are not valid, the former ones stay"),
        }
        self.current = wanted;
    }

    /// Applies the settings in `folder` whenever they change.
    pub(crate) async fn follow(mut self, folder: &Path) {
        loop {
            sleep_period(POLL).await;
            self.look(folder).await;
        }
    }
}

/// Writes a line to stderr, whatever the settings. It is dropped if that is a full pipe, so that the process can end.
pub(crate) fn print_line(line: &str) {
    if let Ok(output) = Output::new(io::stderr()) {
        output.write_line(line.as_bytes());
    }
}

/// Replaces the standard panic hook, which waits for the reader of stderr. The panic would not reach its supervisor meanwhile.
fn write_panics(output: Arc<Output>) {
    std::panic::set_hook(Box::new(move |panic| {
        let thread = std::thread::current();
        output.write_line(format!("thread '{}' {panic}\n", thread.name().unwrap_or("<unnamed>")).as_bytes());
        let backtrace = Backtrace::capture();
        if backtrace.status() == BacktraceStatus::Captured {
            output.write_line(backtrace.to_string().as_bytes());
        }
    }));
}

/// Writes events as text or as JSON. Both formats see every span, so that the lines of a connection that was opened before
/// a change have its fields.
struct Format<T, J> {
    text: T,
    json: J,
    is_json: Arc<AtomicBool>,
}

impl<S, T, J> Layer<S> for Format<T, J>
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    T: Layer<S>,
    J: Layer<S>,
{
    fn on_new_span(&self, attributes: &Attributes<'_>, id: &Id, context: Context<'_, S>) {
        self.text.on_new_span(attributes, id, context.clone());
        self.json.on_new_span(attributes, id, context);
    }

    fn on_record(&self, span: &Id, values: &Record<'_>, context: Context<'_, S>) {
        self.text.on_record(span, values, context.clone());
        self.json.on_record(span, values, context);
    }

    fn on_event(&self, event: &Event<'_>, context: Context<'_, S>) {
        if self.is_json.load(Ordering::Relaxed) {
            self.json.on_event(event, context);
        } else {
            self.text.on_event(event, context);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The end of the log is all that the condition of a cluster has of a broker that does not start.
    #[test]
    fn a_filter_that_is_not_valid_is_named() {
        let error = Logging::start(Settings { filter: "covey=loud".into(), json: false }).unwrap_err();
        assert_eq!(error.to_string(), "failed to parse the log filter \"covey=loud\" (--log, COVEY_LOG)");
    }
}
