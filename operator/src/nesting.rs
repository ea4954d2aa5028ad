//! Empties the values that are nested too deeply in the answers of the API server.
//!
//! The API server stores thousands of levels, for example in `spec.podTemplate` or in `metadata.managedFields` of any object.
//! `serde_json` stops at 128, and kube then fails the whole list or watch: one object would stop the operator for all namespaces.

use futures::TryStreamExt as _;
use http::Request;
use kube::Client;
use kube::client::Body;

/// Levels of an answer that are kept. No valid object has half as many.
const DEEPEST: usize = 100;

/// Returns a client in whose answers the objects and arrays below [`DEEPEST`] levels are empty.
pub(crate) fn limited(client: Client) -> Client {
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
}

impl Scanner {
    fn filter(&mut self, chunk: &[u8]) -> Vec<u8> {
        chunk.iter().copied().filter(|byte| self.keeps(*byte)).collect()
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

#[cfg(test)]
mod tests {
    use super::*;

    fn nested(levels: usize, inner: &str) -> String {
        format!("{}{inner}{}", r#"{"a":"#.repeat(levels), "}".repeat(levels))
    }

    #[test]
    fn deep_values_become_empty_and_all_else_stays_wherever_the_chunks_end() {
        let strings = format!(r#"["\"{}","\\","]}}"]"#, "{[".repeat(200));
        let (shallow, deep) = (nested(DEEPEST - 1, &strings), nested(DEEPEST + 500, &strings));
        let watch = format!("{deep}\n{shallow}\n");
        for size in [1, 7, watch.len()] {
            let mut scanner = Scanner::default();
            let kept: Vec<u8> = watch.as_bytes().chunks(size).flat_map(|chunk| scanner.filter(chunk)).collect();
            assert_eq!(String::from_utf8(kept).unwrap(), format!("{}\n{shallow}\n", nested(DEEPEST, "{}")));
        }
    }
}
