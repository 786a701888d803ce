//! Reads the input of `pub`, and passes on its events as they arrive.

use std::io::{self, BufReader, Read};

use super::read_ahead::ReadAhead;
use crate::base::text_encoding::DecodingReader;
use crate::client::sse_reader::MESSAGE_BYTES_MAX;
use crate::wire::event_splitter::{EventSplitter, InputEvent};

/// Maximum bytes per read, and therefore the approximate maximum size of a batch.
const READ_BYTES: usize = 1 << 20;

/// Passes the events that each read completes to `publish`. Every event before an error in the input is passed on.
pub(super) fn read_events(
    source: impl Read + Send + 'static,
    mut publish: impl FnMut(Vec<InputEvent>) -> Result<(), String>,
) -> Result<(), String> {
    let unreadable = |error: io::Error| format!("cannot read the input: {error}");
    let text = DecodingReader::new(BufReader::with_capacity(READ_BYTES, source));
    let mut source = ReadAhead::start(text, READ_BYTES).map_err(unreadable)?;
    let mut splitter = EventSplitter::new(MESSAGE_BYTES_MAX);
    let mut buffer = vec![0; READ_BYTES];
    loop {
        let count = match source.read(&mut buffer) {
            Ok(0) => return splitter.finish(),
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                return Err(splitter.error_in_current_line(&error.to_string()));
            }
            read => read.map_err(unreadable)?,
        };
        let split = splitter.push(&buffer[..count]);
        publish(splitter.take_events())?;
        split?;
    }
}
