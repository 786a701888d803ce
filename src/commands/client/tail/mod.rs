//! `aep-relay tail`: follows events, and resumes every known session after a reconnect.
//!
//! A relay replays only the sessions named in `from`. Sessions that began while `tail` was away are read from a second
//! stream (`catch_up.rs`), provided that an unknown session is certain to be new. That holds with `--from all`, after
//! a restart of the relay, and with `--positions`, whose first run records the sessions that already exist. An event
//! that arrives on both streams is printed once (`recent.rs`).

mod catch_up;
mod follower;
mod positions;
mod recent;

use std::error::Error;
use std::io::{self, Write};
use std::time::{Duration, Instant};

use super::backoff::Backoff;
use super::facts::EventPlace;
use super::fault::LinkFault;
use super::feed::Feed;
use super::link::{RelayLink, SILENCE_MAX, encoded};
use super::show::{Printing, span};
use super::{compose, interrupt, notice};
use crate::ops::config::{TailFrom, TailWish};
use crate::wire::json::{ObjectWriter, array, integer, quoted, unescape, value_at};
use catch_up::CatchUp;
use follower::{Follower, Parting};
use positions::FollowedSessions;

/// Positions in a request's head, in bytes; proxies take 8 KiB of it. More go by WebSocket, which has no such bound.
const FROM_BYTES_MAX: usize = 6 << 10;

/// A feed that lasted so long, or brought an event, was none that failed at once.
const LASTING: Duration = Duration::from_secs(1);

/// Follows events until `--count` is reached or the output is closed.
pub(super) fn run(
    link: &RelayLink,
    wish: &TailWish,
    printing: Printing,
    out: &mut dyn Write,
) -> Result<u8, Box<dyn Error>> {
    interrupt::exit_when_output_closes()?;
    let mut sessions = FollowedSessions::kept_in(wish.positions.clone())?;
    if let (0, TailFrom::Positions(places)) = (sessions.count(), &wish.from) {
        places
            .iter()
            .for_each(|(session, epoch, seq)| sessions.reach(session, EventPlace { epoch: *epoch, seq: *seq }));
    }
    let asked = TailSubscription { filter: filter(wish)?, capture: wish.capture.clone(), ws: wish.ws };
    let everything = wish.from == TailFrom::All || wish.positions.is_some();
    let mut skips_history = everything && wish.from != TailFrom::All && !sessions.is_restored();
    let mut follower = Follower::new(out, printing, wish.raw, wish.count, sessions);
    let mut backoff = Backoff::default();
    // Since when there is nobody, and whether there ever was.
    let (mut lost, mut was_there): (Option<Instant>, bool) = (None, false);
    loop {
        let skipped = if skips_history { skip_history(link, &asked, &mut follower, lost) } else { Ok(()) };
        if skips_history && skipped.is_ok() {
            skips_history = false;
            // Subscribing can take long, and the starting point must survive an interrupt during that time.
            follower.save()?;
        }
        let (why, retry) = match skipped.and_then(|()| connect(link, &asked, follower.sessions(), everything, lost)) {
            Ok(feeds) => {
                if let Some(lost) = lost {
                    let is_whole = everything || feeds.1.as_ref().is_some_and(|(_, plan)| plan.includes_new_sessions());
                    notice(&welcome(lost.elapsed(), was_there, is_whole));
                }
                was_there = true;
                let (since, left) = (Instant::now(), follower.left());
                let Some(why) = follow(&mut follower, feeds, &mut lost)? else { return Ok(0) };
                if since.elapsed() >= LASTING || follower.left() < left {
                    backoff.reset();
                }
                (why, follower.retry())
            }
            Err(LinkFault::Refused(refusal)) if refusal.code == "limit-exceeded" && follower.resume_fewer() => {
                continue;
            }
            Err(LinkFault::Refused(refusal)) if !refusal.is_passing() => return Err(LinkFault::Refused(refusal).into()),
            Err(LinkFault::Refused(refusal)) => {
                (format!("the relay refused the request: {refusal}"), refusal.retry_after)
            }
            Err(LinkFault::Away(why)) => (why, None),
        };
        if lost.is_none() {
            lost = Some(Instant::now());
            notice(&format!("{}{why}; trying again", if was_there { "disconnected: " } else { "" }));
        }
        backoff.pause(retry);
    }
}

/// Records the positions of the existing sessions. A relay that started while `tail` was waiting for it has only new
/// events, so nothing is skipped.
fn skip_history(
    link: &RelayLink,
    asked: &TailSubscription,
    follower: &mut Follower<'_>,
    lost: Option<Instant>,
) -> Result<(), LinkFault> {
    let history = asked.replay(link)?;
    if lost.is_some_and(|since| has_started(link, since)) { Ok(()) } else { follower.skip(history) }
}

/// What is said when there is a relay again, and whether what was missed of new sessions is read back.
fn welcome(after: Duration, was_there: bool, is_whole: bool) -> String {
    let after = span(after.as_secs_f64() * 1000.0);
    match (was_there, is_whole) {
        (false, _) => format!("connected after {after}"),
        (true, true) => format!("reconnected after {after}"),
        (true, false) => {
            format!(
                "reconnected after {after}; for sessions that began while tail was disconnected, only new events \
                 are shown"
            )
        }
    }
}

/// Reads what was missed, and then the live feed. Why that ended; nothing if there is enough.
fn follow(
    follower: &mut Follower<'_>,
    (mut feed, missed): (Feed, Option<Missed>),
    lost: &mut Option<Instant>,
) -> io::Result<Option<String>> {
    if let Some((mut missed, mut plan)) = missed {
        match follower.read(&mut missed, &mut |event| plan.was_missed(event))? {
            Parting::Enough => return Ok(None),
            Parting::Ended(_) => {}
            // The rest of it is still missing.
            Parting::Broken(why) => return Ok(Some(why)),
        }
    }
    *lost = None;
    match follower.read(&mut feed, &mut |_| true)? {
        Parting::Enough => Ok(None),
        Parting::Ended(why) | Parting::Broken(why) => Ok(Some(why)),
    }
}

/// What is subscribed to.
struct TailSubscription {
    /// A JSON object.
    filter: String,
    capture: Option<String>,
    ws: bool,
}

impl TailSubscription {
    /// By event stream, with `from` as its query has it.
    fn stream(&self, link: &RelayLink, from: &str) -> Result<Feed, LinkFault> {
        let capture = self.capture.as_ref().map(|level| format!("&capture={level}")).unwrap_or_default();
        let mut feed = Feed::Stream(
            link.stream(&format!("/stream?filter={}{capture}{from}", encoded(&self.filter)), SILENCE_MAX)?,
        );
        // The first that it says is that it is open.
        feed.wait()?;
        Ok(feed)
    }

    /// Opens a stream of all retained events that match. It ends after the last one.
    fn replay(&self, link: &RelayLink) -> Result<Feed, LinkFault> {
        self.stream(link, "&live=0&from=all")
    }

    /// By WebSocket, with `from` as a frame has it.
    fn socket(&self, link: &RelayLink, from: &str) -> Result<Feed, LinkFault> {
        let mut socket = link.socket()?;
        let capture = self.capture.as_ref().map(|level| format!("\"{level}\""));
        let mut members = vec![("filter", self.filter.as_str())];
        members.extend(capture.as_deref().map(|level| ("capture", level)));
        members.extend((!from.is_empty()).then_some(("from", from)));
        socket.subscribe(&members)?;
        Ok(Feed::of_socket(socket))
    }
}

/// A replay of all retained events, and the plan that selects the missed ones.
type Missed = (Feed, CatchUp);

/// Opens the live feed, and a replay for the sessions that the feed does not resume.
fn connect(
    link: &RelayLink,
    asked: &TailSubscription,
    sessions: &FollowedSessions,
    everything: bool,
    lost: Option<Instant>,
) -> Result<(Feed, Option<Missed>), LinkFault> {
    let is_first = sessions.count() == 0;
    let resumed = sessions.resumed();
    let from = match (resumed.is_empty(), is_first && everything) {
        (true, true) => "\"all\"".to_owned(),
        (true, false) => String::new(),
        (false, _) => simd_json::to_string(&resumed).map_err(|error| LinkFault::Away(error.to_string()))?,
    };
    let parameter = if from.is_empty() { String::new() } else { format!("&from={}", encoded(from.trim_matches('"'))) };
    let feed = if asked.ws || parameter.len() > FROM_BYTES_MAX {
        asked.socket(link, &from)?
    } else {
        asked.stream(link, &parameter)?
    };
    let is_behind = if everything { !is_first } else { lost.is_some_and(|since| has_started(link, since)) };
    let Some(plan) = CatchUp::plan(sessions, is_behind) else { return Ok((feed, None)) };
    if resumed.len() < sessions.count() {
        let count = sessions.count() - resumed.len();
        notice(&format!(
            "cannot resume {count} of the sessions, so tail is rereading all retained events; older events may be \
             missing"
        ));
    }
    Ok((feed, Some((asked.replay(link)?, plan))))
}

/// Whether the relay says that it has started since.
fn has_started(link: &RelayLink, since: Instant) -> bool {
    let health = link.get("/healthz").unwrap_or_default();
    let uptime = value_at(&health, 0).and_then(|health| integer(health.member("uptime_s")?.text));
    uptime.and_then(|seconds| u64::try_from(seconds).ok()).is_some_and(|seconds| seconds <= since.elapsed().as_secs())
}

/// All conditions as one filter.
fn filter(wish: &TailWish) -> Result<String, Box<dyn Error>> {
    let mut filter = ObjectWriter::default();
    for (name, values) in &wish.having {
        filter.raw(name, &array(values.iter().map(|value| quoted(value))));
    }
    if let Some(level) = &wish.severity {
        filter.raw("severity", format!("{{\"gte\":\"{level}\"}}").as_bytes());
    }
    if let Some(text) = &wish.filter {
        let more = compose::object_argument("--filter", text)?;
        let mut flags = wish.having.iter().map(|(name, _)| *name).chain(wish.severity.as_ref().map(|_| "severity"));
        if let Some(name) = flags.find(|name| more.member(name).is_some()) {
            return Err(format!("--{name} conflicts with the {name} key in --filter; use only one of them").into());
        }
        for member in more.members() {
            filter.raw(&unescape(member.name).unwrap_or_default(), member.value.text.as_bytes());
        }
    }
    Ok(String::from_utf8(filter.finish())?)
}
