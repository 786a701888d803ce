//! Incremental parsing of large events, so that they do not block the core.
//!
//! [`IncrementalParse`] does the work that grows with the event's size. [`Parser::finish`] does the rest, which grows with
//! the number of members. The result equals that of [`Parser::parse`], however the work is split.

use memchr::memchr2;

use super::{EventError, Parser};
use crate::relay::event::Event;
use crate::wire::json::{self, Kind, SlicedScan};

/// Searching this many bytes for line breaks costs as much budget as scanning one.
const SEARCH_BYTES_PER_COST: usize = 8;

/// The state of an incremental parse.
#[derive(Debug, Default)]
pub struct IncrementalParse {
    stage: ParseStage,
    scan: SlicedScan,
    /// The event without whitespace, if it contained line breaks.
    compacted: Vec<u8>,
    error: Option<EventError>,
}

/// The current step. Offsets are relative to the source.
#[derive(Debug, Clone, Copy, Default)]
enum ParseStage {
    #[default]
    Scanning,
    SeekingBreaks(usize),
    Compacting(usize),
    ScanningCompacted,
    Done,
    DoneCompacted,
}

impl IncrementalParse {
    /// Continues with the same `source` until `budget` (in bytes) is spent. Returns whether the scan is complete.
    ///
    /// # Errors
    /// The source is not valid JSON or not an object.
    pub(crate) fn walk(&mut self, source: &[u8], budget: &mut usize) -> Result<bool, EventError> {
        let walked = self.advance(source, budget);
        if let Err(error) = &walked {
            self.error = Some(error.clone());
        }
        walked
    }

    fn advance(&mut self, source: &[u8], budget: &mut usize) -> Result<bool, EventError> {
        loop {
            self.stage = match self.stage {
                ParseStage::Done | ParseStage::DoneCompacted => return Ok(true),
                _ if *budget == 0 => return Ok(false),
                ParseStage::Scanning => {
                    if !self.scan.walk(source, budget)? {
                        return Ok(false);
                    }
                    if self.scan.kind() != Kind::Object {
                        return Err(EventError::NotAnObject);
                    }
                    ParseStage::SeekingBreaks(self.scan.range().start)
                }
                ParseStage::SeekingBreaks(at) => self.scan_for_line_breaks(source, at, budget),
                ParseStage::Compacting(at) => {
                    let object = source.get(..self.scan.range().end).unwrap_or_default();
                    let next = json::compact_some(object, at, *budget, &mut self.compacted);
                    *budget = budget.saturating_sub(next - at);
                    if next < object.len() {
                        ParseStage::Compacting(next)
                    } else {
                        self.scan = SlicedScan::default();
                        ParseStage::ScanningCompacted
                    }
                }
                ParseStage::ScanningCompacted => {
                    if !self.scan.walk(&self.compacted, budget)? {
                        return Ok(false);
                    }
                    ParseStage::DoneCompacted
                }
            };
        }
    }

    fn scan_for_line_breaks(&self, source: &[u8], at: usize, budget: &mut usize) -> ParseStage {
        let object = self.scan.range();
        let end = at.saturating_add(budget.saturating_mul(SEARCH_BYTES_PER_COST)).min(object.end);
        let piece = source.get(at..end).unwrap_or_default();
        *budget = budget.saturating_sub(1 + piece.len() / SEARCH_BYTES_PER_COST);
        if memchr2(b'\r', b'\n', piece).is_some() {
            ParseStage::Compacting(object.start)
        } else if end == object.end {
            ParseStage::Done
        } else {
            ParseStage::SeekingBreaks(end)
        }
    }
}

impl Parser {
    /// Validates the event after `sliced` has completed or failed on `source`.
    ///
    /// # Errors
    /// The error of `sliced`, or the first validation error.
    pub fn finish<'a>(&'a mut self, source: &'a [u8], sliced: &'a IncrementalParse) -> Result<Event<'a>, EventError> {
        if let Some(error) = &sliced.error {
            return Err(error.clone());
        }
        let text = if matches!(sliced.stage, ParseStage::DoneCompacted) { &sliced.compacted } else { source };
        let (document, members) = sliced.scan.finish(text)?;
        self.validate_scanned_object(document.root, members)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::relay::event::Fingerprinter;

    /// Converts a parse result to a comparable form.
    fn comparable_result(event: Result<Event<'_>, EventError>) -> Result<String, EventError> {
        event.map(|event| format!("{event:?} {:?}", event.extensions().collect::<Vec<_>>()))
    }

    #[test]
    fn incremental_parse_equals_single_pass() {
        let rest = r#""type":"run.started","time":"2026-01-01T00:00:00Z","source":"s","agent":"a","session":"ü","seq":12345678"#;
        let data =
            r#"{"a b":[ 1 , " \" " , {"c":-1.5e10}, [[],{}] ],"text":"long enough for a few slices","u":"\ud800"}"#;
        let texts = [
            format!(r#"{{"aep":"0.1","id":"1",{rest},"data":{data},"z":true,"b":"\u00e9"}}"#),
            format!("  {{\"aep\" :\r\n\t\"0.1\",\n\n\n\"id\":   \"1\",{rest},\n\"data\":{data}      }}  \n"),
            format!(r#"{{"aep":"0.1","id":"1",{rest},"data":{data}}} x"#),
            format!(r#"{{"aep":"0.1","id":"1",{rest},"data":{data}}}"#).replace("slices", "sli\u{1}ces"),
            format!(r#"{{"aep":"0.1","id":"1",{rest},"seq":1}}"#),
            format!(r#"{{"aep":"0.1","id":"1",{rest}}}"#).replace("run.started", "started"),
            "              [1,2]".to_owned(),
            "               ".to_owned(),
        ];

        let fingerprinter = Fingerprinter::new();
        let mut parser = Parser::new(fingerprinter.clone());
        let mut whole = Parser::new(fingerprinter);
        let mut check = |source: &[u8]| {
            for slice in (1..30).chain([1000]) {
                let mut sliced = IncrementalParse::default();
                let result = loop {
                    let mut budget = slice;
                    match sliced.walk(source, &mut budget) {
                        Ok(true) => break parser.finish(source, &sliced),
                        Ok(false) => assert_eq!(budget, 0),
                        Err(error) => {
                            assert_eq!(comparable_result(parser.finish(source, &sliced)), Err(error.clone()));
                            break Err(error);
                        }
                    }
                };
                assert_eq!(
                    comparable_result(result),
                    comparable_result(whole.parse(source)),
                    "{} in slices of {slice}",
                    source.escape_ascii()
                );
            }
        };

        for text in &texts {
            check(text.as_bytes());
        }
        check(&[b"{\"a\":\"", &[0xC3; 40][..], b"\"}"].concat());
        check(texts[0].as_bytes().split_last().unwrap().1);
    }
}
