//! Log lines that say why a login failed. Any stranger can cause one, and chooses the user name in it.
//!
//! Invariant: each place that logs has a bounded rate, and its lines have a bounded length.

/// Logs why a login failed, at level Debug if there are too many. Each use of the macro has its own limit, so that a flood of one
/// kind hides no line of another.
macro_rules! log_refusal {
    ($username:expr, $field:ident = $problem:expr, $message:literal) => {{
        use covey_contract::rate::{NAME_BYTES, PROBLEM_BYTES, cut};

        let (username, text) = (cut(&$username, NAME_BYTES), cut(&$problem, PROBLEM_BYTES));
        covey_contract::log_limited!(INFO, username, $field = text, $message);
    }};
}
pub(super) use log_refusal;

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    #[tokio::test(start_paused = true)]
    async fn a_flood_of_failed_logins_leaves_few_and_short_lines() {
        let (file, long) = (tempfile::NamedTempFile::new().unwrap(), "部".repeat(2000));
        let subscriber = tracing_subscriber::fmt().with_writer(Arc::new(file.reopen().unwrap())).finish();
        tracing::subscriber::with_default(subscriber, || {
            for _ in 0..200 {
                log_refusal!(long, problem = long, "refused");
            }
        });
        let log = std::fs::read_to_string(file.path()).unwrap();
        assert_eq!(log.lines().count(), 100);
        assert!(log.lines().all(|line| line.len() < 2000));
    }
}
