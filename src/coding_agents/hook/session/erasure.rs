//! Removes the text that the states of erased sessions hold. The positions stay, so that none is used twice.

use std::path::Path;
use std::{fs, io};

use super::{LockedSession, SessionFiles, state_key};
use crate::coding_agents::hook::backlog::EventBacklog;
use crate::coding_agents::hook::erasure::selection::{ErasedSessions, LocalCopy, files_with_extension};
use crate::coding_agents::hook::event_mapping::read_text_member;
use crate::relay::event::Position;
use crate::wire::json::value_at;

/// Clears the states under the state directory `root`. `unsent` names the sessions in the backlogs, which the relay
/// may not know.
pub(in crate::coding_agents::hook) fn erase_states(
    root: &Path,
    erased: &ErasedSessions<'_>,
    unsent: Vec<String>,
) -> io::Result<LocalCopy> {
    let directory = root.join("hooks");
    let states = files_with_extension(&directory, "json")?;
    if states.is_empty() {
        return Ok(LocalCopy::None);
    }

    let name_in = |path| read_text_member(value_at(&fs::read_to_string(path).ok()?, 0)?, "session");
    let local_names = states.iter().filter_map(name_in).chain(unsent);
    let unlisted: Vec<String> = local_names.filter(|name| erased.contains(name)).collect();
    let mut names = erased.names.clone();
    names.extend(unlisted.iter().map(String::as_str));

    let mut found = LocalCopy::None;
    for (agent, url) in erased.publishers() {
        for session in &names {
            let key = state_key(agent, &url, session);
            if !states.contains(&directory.join(format!("{key}.json"))) {
                continue;
            }
            // No event is stored, so neither the source nor the backlog is used.
            let (source, backlog) = (String::new(), EventBacklog::without_prefix(root, agent, &url));
            let (session, directory) = ((*session).to_owned(), directory.clone());
            let files = SessionFiles { agent, session, source, directory, backlog, key };
            found = found.max(files.lock(false)?.forget_content()?);
        }
    }
    Ok(found)
}

impl LockedSession<'_> {
    /// Returns the position of the event that carried the task's prompt.
    pub(crate) fn task_origin(&self) -> Option<Position> {
        self.state.task.as_ref()?.origin()
    }

    /// Forgets the task if it came from the event at `origin`, which the relay no longer has.
    pub(crate) fn forget_task_from(&mut self, origin: Position) -> io::Result<()> {
        self.state.task.take_if(|task| task.origin() == Some(origin)).map_or(Ok(()), |_| self.write_state())
    }

    /// Forgets the text that later events would repeat. The events that end the questions are dropped, because the
    /// relay no longer has those questions.
    fn forget_content(&mut self) -> io::Result<LocalCopy> {
        // A listener would publish a question's text again after an outage.
        self.withdraw_questions_because("the session was erased", |_| true);
        let had_task = self.state.task.take().is_some();
        let had_progress = self.state.cursor.as_mut().is_some_and(|cursor| cursor.forget_text());

        if self.is_changed || had_task || had_progress {
            self.write_state().map(|()| LocalCopy::Removed)
        } else {
            Ok(LocalCopy::Empty)
        }
    }
}
