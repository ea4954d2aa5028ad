//! Replaces the values in the answers of the API server that kube cannot parse.
//!
//! kube fails a whole list or watch for one such value, so one object would stop the operator for all namespaces. Anyone who may write an
//! object can put each kind into its `metadata.managedFields`:
//!
//! - The API server stores thousands of levels, and `serde_json` stops at 128.
//! - The API server stores bytes that are not UTF-8.
//! - The API server stores any time, and [`Timestamp`] ends on 30 December 9999.

use futures::TryStreamExt as _;
use http::Request;
use jiff::Timestamp;
use kube::Client;
use kube::client::Body;

/// Levels of an answer that are kept. No valid object has half as many.
const DEEPEST: usize = 100;
/// Endings of the names of the fields that hold times.
const TIME_FIELDS: [&str; 3] = ["time", "Time", "Timestamp"];
/// Replaces a time that is out of range.
const EPOCH: &[u8] = b"1970-01-01T00:00:00Z";
/// Bytes of a string that are examined. Times and the names of their fields are shorter.
const LONGEST: usize = 64;

/// Returns a client in whose answers the objects and arrays below [`DEEPEST`] levels are empty, times out of range are the Unix epoch,
/// and bytes that are not UTF-8 are U+FFFD.
pub(crate) fn sanitized(client: Client) -> Client {
    let namespace = client.default_namespace().to_owned();
    let service = tower::service_fn(move |request: Request<Body>| {
        let client = client.clone();
        async move {
            let mut scanner = Scanner::default();
            let limit = move |body| {
                let chunks = axum::body::Body::new(body).into_data_stream();
                axum::body::Body::from_stream(chunks.map_ok(move |chunk| scanner.filter(&chunk)))
            };
            client.send(request).await.map(|response| response.map(limit))
        }
    });
    Client::new(service, namespace)
}

/// Position in a sequence of JSON texts, which comes in chunks.
#[derive(Debug, Default)]
struct Scanner {
    /// Objects and arrays that are open.
    depth: usize,
    in_string: bool,
    /// True after a backslash that escapes the next byte.
    escapes: bool,
    times: Times,
    /// The last bytes of the former chunk, if they are no complete character.
    incomplete: Vec<u8>,
}

impl Scanner {
    fn filter(&mut self, chunk: &[u8]) -> Vec<u8> {
        let mut bytes = [&self.incomplete, chunk].concat();
        let incomplete = bytes.utf8_chunks().last().map_or(0, |last| last.invalid().len());
        self.incomplete = bytes.split_off(bytes.len() - incomplete);
        let mut out = Vec::with_capacity(bytes.len());
        for byte in String::from_utf8_lossy(&bytes).bytes() {
            let was_in_string = self.in_string;
            if !self.keeps(byte) {
                continue;
            }
            match (was_in_string, self.in_string) {
                (true, true) => self.times.on_content(byte, &mut out),
                (true, false) => self.times.on_end(&mut out),
                (false, _) => self.times.on_other(byte, &mut out),
            }
        }
        out
    }

    fn keeps(&mut self, byte: u8) -> bool {
        let before = self.depth;
        match byte {
            _ if self.escapes => self.escapes = false,
            b'\\' if self.in_string => self.escapes = true,
            b'"' => self.in_string = !self.in_string,
            b'{' | b'[' if !self.in_string => self.depth += 1,
            b'}' | b']' if !self.in_string => self.depth = self.depth.saturating_sub(1),
            _ => {}
        }
        // A bracket belongs to the outer level.
        before.min(self.depth) <= DEEPEST
    }
}

/// Holds back the string behind the name of a time field until it is complete.
#[derive(Debug, Default)]
struct Times {
    /// The first [`LONGEST`] bytes of the present string.
    text: Vec<u8>,
    /// Whether `text` is held back.
    is_held: bool,
}

impl Times {
    fn on_content(&mut self, byte: u8, out: &mut Vec<u8>) {
        if self.text.len() < LONGEST {
            self.text.push(byte);
        } else if std::mem::take(&mut self.is_held) {
            out.extend(&self.text);
        }
        if !self.is_held {
            out.push(byte);
        }
    }

    /// Writes a byte between two strings. Only a colon makes the former string the name of a field.
    fn on_other(&mut self, byte: u8, out: &mut Vec<u8>) {
        self.is_held &= matches!(byte, b':' | b' ' | b'"');
        out.push(byte);
    }

    /// Writes what is held back, and the closing quote.
    fn on_end(&mut self, out: &mut Vec<u8>) {
        if self.is_held {
            out.extend(if is_out_of_range(&self.text) { EPOCH } else { &self.text[..] });
        }
        out.push(b'"');
        self.is_held = TIME_FIELDS.iter().any(|ending| self.text.ends_with(ending.as_bytes()));
        self.text.clear();
    }
}

/// Returns whether a text is a time as the API server writes it, but no [`Timestamp`].
fn is_out_of_range(text: &[u8]) -> bool {
    let is_time =
        text.len() >= EPOCH.len() && text.ends_with(b"Z") && text.iter().all(|byte| b"0123456789-:.TZ".contains(byte));
    is_time && String::from_utf8_lossy(text).parse::<Timestamp>().is_err()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nested(levels: usize, inner: &str) -> String {
        format!("{}{inner}{}", r#"{"a":"#.repeat(levels), "}".repeat(levels))
    }

    fn assert_becomes(answer: impl AsRef<[u8]>, expected: &str) {
        let answer = answer.as_ref();
        for size in [1, 7, answer.len()] {
            let mut scanner = Scanner::default();
            let kept: Vec<u8> = answer.chunks(size).flat_map(|chunk| scanner.filter(chunk)).collect();
            assert_eq!(String::from_utf8(kept).unwrap(), expected);
        }
    }

    #[test]
    fn deep_values_become_empty_and_all_else_stays_wherever_the_chunks_end() {
        let strings = format!(r#"["\"{}","\\","]}}"]"#, "{[".repeat(200));
        let (shallow, deep) = (nested(DEEPEST - 1, &strings), nested(DEEPEST + 500, &strings));
        let watch = format!("{deep}\n{shallow}\n");
        assert_becomes(watch, &format!("{}\n{shallow}\n", nested(DEEPEST, "{}")));
    }

    #[test]
    fn bytes_that_are_not_utf_8_are_replaced_and_characters_stay_wherever_the_chunks_end() {
        assert_becomes(b"[\"a\xFF\",\"\xE2\x82\"]", "[\"a\u{FFFD}\",\"\u{FFFD}\"]");
        assert_becomes("[\"ä€😀\"]", "[\"ä€😀\"]");
    }

    #[test]
    fn times_out_of_range_become_the_epoch_and_other_strings_stay() {
        let field = |name, value: &str| format!(r#"{{"{name}":"{value}","next":"{value}"}}"#);
        for time in ["9999-12-31T23:59:59Z", "10000-01-01T04:59:59Z", "-0005-01-01T00:00:00.000000Z"] {
            for name in ["time", "renewTime", "creationTimestamp"] {
                assert_becomes(field(name, time), &field(name, time).replacen(time, "1970-01-01T00:00:00Z", 1));
            }
            for other in [field("until", time), format!(r#"["uptime","{time}"]"#)] {
                assert_becomes(&other, &other);
            }
        }
        for text in ["2027-01-10T10:00:00Z", "", "TZ", r#"\""#, &"x".repeat(LONGEST), &"x".repeat(LONGEST + 2)] {
            assert_becomes(field("time", text), &field("time", text));
        }
    }
}
