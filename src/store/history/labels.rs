//! Numbers the *labels* of events: short texts with the attributes by which the indexes can filter.
//!
//! Publishers choose those attributes, so the table is bounded. An event whose label does not fit gets the label's
//! first line, or else no label. A query must then read the event. A label is deleted with its last event.
//!
//! The indexes cover the session, type, agent, severity, capture level and time. To test any other attribute, the relay
//! reads every event that matches the indexed ones. Reads also slow down beyond `WHOLE_LABELS_MAX` combinations of
//! type, agent, severity and capture level.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use rusqlite::{Connection, params};

use super::blob_encoding::{BlobReader, BlobWriter, blob_column};

pub(super) type LabelId = u16;
pub(super) const UNLABELLED: LabelId = 0;

/// With this many labels, only first lines are added.
const WHOLE_LABELS_MAX: usize = if cfg!(test) { 10 } else { 8192 };
const LABELS_MAX: usize = WHOLE_LABELS_MAX + WHOLE_LABELS_MAX / 4;
const LABEL_BYTES_MAX: usize = 256;

#[derive(Debug, Clone, Default)]
struct LabelUsage {
    /// `None` if the number is free, or its row is damaged.
    text: Option<Arc<str>>,
    /// The events in blocks. Only this count is stored.
    indexed: u64,
    waiting: u64,
}

#[derive(Debug, Default)]
pub(super) struct LabelTable {
    uses: Vec<LabelUsage>,
    ids: HashMap<Arc<str>, LabelId>,
    free: BTreeSet<LabelId>,
    unsaved: BTreeSet<LabelId>,
}

impl LabelTable {
    pub(super) fn load(connection: &Connection) -> rusqlite::Result<Self> {
        let uses = vec![LabelUsage::default(); LABELS_MAX + 1];
        let mut table = Self { uses, free: (1..=LABELS_MAX as LabelId).collect(), ..Self::default() };
        let mut statement = connection.prepare("SELECT id, content FROM label WHERE id BETWEEN 1 AND ?1")?;
        let mut rows = statement.query([LABELS_MAX as i64])?;
        while let Some(row) = rows.next()? {
            let id: LabelId = row.get(0)?;
            table.free.remove(&id);
            if let Some(mut reader) = BlobReader::new(blob_column(row, 1), id.into())
                && let Some(indexed) = reader.read_varint()
                && let Ok(text) = str::from_utf8(reader.remaining())
            {
                table.insert(id, text.into(), indexed);
            }
        }
        Ok(table)
    }

    fn insert(&mut self, id: LabelId, text: Arc<str>, indexed: u64) {
        self.ids.insert(Arc::clone(&text), id);
        self.uses[usize::from(id)] = LabelUsage { text: Some(text), indexed, waiting: 0 };
    }

    pub(super) fn label_text(&self, id: LabelId) -> Option<&str> {
        self.uses.get(usize::from(id))?.text.as_deref()
    }

    /// Returns the number for a label, and adds the label if it is new.
    pub(super) fn intern(&mut self, text: &str) -> LabelId {
        let whole = self.find_or_add_within_limit(text, WHOLE_LABELS_MAX);
        whole.or_else(|| self.find_or_add_within_limit(text.split_once('\n')?.0, LABELS_MAX)).unwrap_or(UNLABELLED)
    }

    fn find_or_add_within_limit(&mut self, text: &str, count_max: usize) -> Option<LabelId> {
        if let Some(id) = self.ids.get(text) {
            return Some(*id);
        }
        if self.ids.len() >= count_max || !(1..=LABEL_BYTES_MAX).contains(&text.len()) {
            return None;
        }
        let id = self.free.pop_first()?;
        self.insert(id, text.into(), 0);
        self.unsaved.insert(id);
        Some(id)
    }

    pub(super) fn on_event_queued(&mut self, id: LabelId) {
        if let Some(used) = self.uses.get_mut(usize::from(id)) {
            used.waiting += 1;
            // If damage has removed the label's row, its number must not go to another label.
            if used.text.is_none() {
                self.free.remove(&id);
            }
        }
    }

    pub(super) fn on_event_indexed(&mut self, id: LabelId) {
        if let Some(used) = self.uses.get_mut(usize::from(id)) {
            used.waiting -= 1;
            used.indexed += 1;
            self.unsaved.insert(id);
        }
    }

    pub(super) fn on_event_removed(&mut self, id: LabelId) {
        if let Some(used) = self.uses.get_mut(usize::from(id)) {
            used.indexed = used.indexed.saturating_sub(1);
            self.unsaved.insert(id);
        }
    }

    /// Writes the changed labels, and deletes those that no event has.
    pub(super) fn save(&mut self, connection: &Connection) -> rusqlite::Result<()> {
        while let Some(id) = self.unsaved.pop_first() {
            let used = &mut self.uses[usize::from(id)];
            let is_unused = used.indexed == 0 && used.waiting == 0;
            if is_unused && let Some(text) = used.text.take() {
                connection.prepare_cached("DELETE FROM label WHERE id = ?1")?.execute([id])?;
                self.ids.remove(&text);
                self.free.insert(id);
            } else if let Some(text) = &used.text {
                let mut writer = BlobWriter::default();
                writer.write_varint(used.indexed);
                writer.write_bytes(text.as_bytes());
                let mut replace = connection.prepare_cached("REPLACE INTO label VALUES (?1, ?2)")?;
                replace.execute(params![id, writer.finish(id.into())])?;
            }
        }
        Ok(())
    }
}
