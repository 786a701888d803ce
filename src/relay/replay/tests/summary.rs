//! Describes the results of a read in words that are separated by spaces.
//!
//! | Word | Meaning |
//! |---|---|
//! | `a3`, `a-` | The event with this label |
//! | `a!3` | A notice that the session `a` has lost events and continues at `seq` 3 |
//! | `a?3` | The next event of `a` must be compared with `seq` 3 |
//! | `gap`, `unknown-cursor` | A cursor's notice |
//! | `@3` | The cursor advances to the arrival number 3 |
//! | `missed`, `missed@3` | The archive must continue, in a round after the arrival number 3 |
//! | `unconfirmed` | Memory can continue if the archive confirms the session's marks |
//! | `retry`, `to-memory` | The archive must be asked again, or hands the read back |
//! | `reconnect` | The consumer must resume again |
//! | `a1..a3(2)` | A session in `/history`, with its first and latest match and their number |

use serde_json::Value;

use crate::relay::buffer::EventSortKey;
use crate::relay::cursor::GapReason;
use crate::relay::mail::history::{HistoryQuery, HistoryTarget};
use crate::relay::mail::memory_excerpt::MemoryExcerpt;
use crate::relay::mail::read_progress::{GapNoticeMode, PageSource, ReadProgress, ReplayPhase};
use crate::relay::mail::replay_page::{CachedSession, PageItem};

#[derive(Default)]
pub(super) struct Summary {
    words: Vec<String>,
    /// The items of a `/history` query that `words` already has.
    history_items: usize,
}

impl Summary {
    pub(super) fn text(mut self) -> String {
        // Repeating a cursor changes nothing for the consumer.
        self.words.dedup_by(|word, previous| word.starts_with('@') && word == previous);
        self.words.join(" ")
    }

    pub(super) fn add(&mut self, word: impl Into<String>) {
        self.words.push(word.into());
    }

    fn add_if(&mut self, condition: bool, word: &str) {
        if condition {
            self.add(word);
        }
    }

    pub(super) fn add_items(&mut self, items: &[PageItem], bytes: &[u8], notices: GapNoticeMode) {
        let slice = |(start, len): (u32, u32)| &bytes[start as usize..][..len as usize];
        let mut session = "";
        let mut agent = 0;

        for item in items {
            match *item {
                PageItem::Session { name, note } => {
                    session = std::str::from_utf8(slice(name)).unwrap();
                    agent = note.agent;
                }
                PageItem::Event { raw, .. } => {
                    let label = event_label(slice(raw));
                    assert!(label.starts_with(session) && !session.is_empty(), "{label} is in the session {session:?}");
                    assert!(agent != 0 || notices != GapNoticeMode::BySession, "{label} lacks its session's facts");
                    self.add(label);
                }
                PageItem::Exhausted { earliest } => self.add(format!("{session}!{}", earliest.seq)),
                PageItem::Unknown { asked } => self.add(format!("{session}?{}", asked.seq)),
                PageItem::Gap(GapReason::Evicted) => self.add("gap"),
                PageItem::Gap(reason) => self.add(reason.as_str()),
                PageItem::Uncached => self.add("missed"),
                PageItem::Covered(arrival) => self.add(format!("@{arrival}")),
            }
        }
    }

    /// Describes a request that memory passes on to the archive.
    pub(super) fn add_miss(&mut self, progress: &ReadProgress, cached: Option<CachedSession>) {
        if let Some(excerpt) = &progress.excerpt {
            return self.add_excerpt(excerpt);
        }

        match &progress.phase {
            ReplayPhase::Arrivals(round) => self.add(format!("missed@{}", round.after)),
            _ if cached.is_some_and(|cached| cached.needs_confirmation) => self.add("unconfirmed"),
            _ => self.add("missed"),
        }
        assert!(progress.source == PageSource::Archive || progress.joint.is_some(), "the next page would try memory");
    }

    fn add_excerpt(&mut self, excerpt: &MemoryExcerpt) {
        if let Some(earliest) = excerpt.earliest {
            self.add(format!("earliest={}", earliest.seq));
        }
        excerpt.events.iter().for_each(|event| self.add(event_label(&event.raw)));
        if let Some(limit) = excerpt.limit.and_then(EventSortKey::sort_position) {
            self.add(format!("limit={}", limit.seq));
        }
        self.add_if(excerpt.has_gap, "gap");
    }

    /// Adds a query's new items and, once it is finished, the other members of the response.
    pub(super) fn add_history(&mut self, HistoryQuery { found, target, .. }: &HistoryQuery) {
        for (_, item) in &found.items[self.history_items..] {
            let item: Value = serde_json::from_slice(item).unwrap();
            self.add(match item.get("events") {
                Some(count) => format!("{}..{}({count})", id_of(&item["first"]), id_of(&item["latest"])),
                None => id_of(&item),
            });
        }
        self.history_items = found.items.len();
        if !found.is_finished {
            return;
        }

        self.add_if(found.has_more, "more");
        self.add_if(found.has_damage, "damaged");
        self.add_if(found.is_incomplete, "incomplete");
        if let HistoryTarget::Events(listing) = target {
            self.add_if(listing.evicted, "evicted");
            listing.last.into_iter().for_each(|last| self.add(format!("last={}", last.seq)));
        }
    }
}

fn event_label(raw: &[u8]) -> String {
    id_of(&serde_json::from_slice(raw).unwrap())
}

fn id_of(event: &Value) -> String {
    event["id"].as_str().unwrap().to_owned()
}
