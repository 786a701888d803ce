//! Formats a filter as `attr-match` JSON for display. The output is canonical, so the client's order and duplicates are
//! lost.

use std::fmt;

use super::{CAPTURES_ALL, Filter, SEVERITIES_ALL, Scalars};
use crate::relay::event::{Capture, Severity, js_coercion};
use crate::wire::json::{ObjectWriter, array, quoted};

const SEVERITIES: [Severity; 6] =
    [Severity::Debug, Severity::Info, Severity::Notice, Severity::Warning, Severity::Error, Severity::Critical];
const CAPTURES: [Capture; 4] = [Capture::None, Capture::Metadata, Capture::Redacted, Capture::Full];

impl fmt::Display for Filter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut object = ObjectWriter::with_capacity(64);
        if let Some(kinds) = &self.kinds {
            let prefixes = kinds.prefixes.iter().map(|prefix| quoted(&format!("{prefix}*")));
            object.raw("type", &any_of_json(kinds.exact.iter().map(|kind| quoted(kind)).chain(prefixes)));
        }

        if self.severities != SEVERITIES_ALL {
            let allowed = SEVERITIES.iter().filter(|level| self.severities & 1 << **level as u8 != 0);
            object.raw("severity", &any_of_json(allowed.map(|level| quoted(level.as_str()))));
        }
        if self.captures != CAPTURES_ALL {
            let allowed = CAPTURES.iter().filter(|level| self.captures & 1 << **level as u8 != 0);
            object.raw("capture", &any_of_json(allowed.map(|level| quoted(level.as_str()))));
        }

        if let Some(epochs) = &self.epochs {
            object.raw("epoch", &any_of_json(epochs.iter().map(|epoch| epoch.to_string().into_bytes())));
        }
        for (attribute, any) in &self.texts {
            object.raw(attribute.as_str(), &any_of_json(any.iter().map(|text| scalar_json(text))));
        }
        for (name, any) in &self.extensions {
            object.raw(name, &any.to_json());
        }

        f.write_str(&String::from_utf8_lossy(&object.finish()))
    }
}

impl Scalars {
    fn to_json(&self) -> Vec<u8> {
        let integers = self.integers.iter().map(|integer| integer.to_string().into_bytes());
        let booleans = self.booleans.iter().map(|boolean| boolean.to_string().into_bytes());
        any_of_json(self.texts.iter().map(|text| scalar_json(text)).chain(integers).chain(booleans))
    }
}

/// Returns the JSON form of a filter's text, which may be the match key of a number or boolean.
fn scalar_json(text: &str) -> Vec<u8> {
    js_coercion::scalar_from_filter_text(text).map_or_else(|| quoted(text), Vec::from)
}

/// Returns a JSON array, or the value itself if there is only one.
fn any_of_json(values: impl Iterator<Item = Vec<u8>>) -> Vec<u8> {
    let values: Vec<Vec<u8>> = values.collect();
    match values.as_slice() {
        [only] => only.clone(),
        _ => array(values),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn displayed_filter_parses_to_an_equal_filter() {
        for text in [
            "{}",
            r#"{"type":"tool.*"}"#,
            r#"{"type":["run.started","tool.*"],"severity":["warning","error","critical"],"capture":"none"}"#,
            r#"{"epoch":[0,7],"agent":"a \"b\"\n","session":["s1","s2"],"xtenant":["t",5,true]}"#,
        ] {
            let filter = Filter::parse(text.as_bytes(), 100).unwrap();
            assert_eq!(filter.to_string(), text);
            assert_eq!(Filter::parse(filter.to_string().as_bytes(), 100).unwrap(), filter);
        }
        let range = Filter::parse(br#"{"severity":{"gte":"error"}}"#, 100).unwrap();
        assert_eq!(range.to_string(), r#"{"severity":["error","critical"]}"#);
    }
}
