//! One user's page and server, which hold one conversation after another without a pause.
//!
//! The page reads the conversation and subscribes to it. For each turn, the server reads the conversation, connects,
//! and publishes. It waits for the relay's confirmation wherever the npm package does. The first turn and the first
//! conversation of each user are shortened, so that the users' turns and conversations begin at evenly spread times.

use std::cmp::Reverse;
use std::sync::atomic::Ordering;

use mio::Token;
use serde::Deserialize;
use serde_json::value::RawValue;

use super::Workload;
use super::checks::{ViewerCheck, checksum, compare_history};
use super::routes::Route;
use super::thread_state::{Task, ThreadState};
use super::turn::{Event, Session, Turn, viewer_greeting};
use crate::load::consumers::{BufferedConnection, ConnectionStatus};
use crate::load::decode::response::ResponseDecoder;
use crate::load::decode::websocket::{WebSocketDecoder, push_close_frame, push_masked_text_frame};
use crate::load::decode::{Decoder, ServerMessage};
use crate::load::failure::Failure;
use crate::load::latencies::record_nanoseconds;
use crate::load::schedule_stats::OVERDUE_GRACE;
use crate::load::target_server::{PING, Target, WEBSOCKET_KEY, percent_encoded};

/// How long an event waits for the ping that confirms it (`CONFIRM_DELAY_MS` in the package's `link.js`).
const CONFIRM_DELAY_NS: u64 = 250_000_000;
/// The interval of the pings that check each WebSocket (`PING_MS` in the package's `link-monitor.js`).
const KEEPALIVE_NS: u64 = 3_000_000_000;
/// The events in a page of history that a viewer reads, and in one that a server reads.
const VIEWER_PAGE_EVENTS: u32 = 400;
const SERVER_PAGE_EVENTS: u32 = 1000;
/// Multiples of this number, modulo 1, are spread evenly and are unrelated to the order of the users.
const GOLDEN_RATIO: f64 = 1.618_033_988_749_895;

/// One of a user's connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Link {
    Viewer,
    Publisher,
    /// Reads one page of history.
    Reader,
}

impl Link {
    pub(super) const ALL: [Self; 3] = [Self::Viewer, Self::Publisher, Self::Reader];

    /// Returns the user's index and the connection that a token stands for.
    pub(super) fn from_token(token: Token) -> (usize, Self) {
        (token.0 / Self::ALL.len(), Self::ALL[token.0 % Self::ALL.len()])
    }

    fn name(self) -> &'static str {
        match self {
            Self::Viewer => "a viewer's WebSocket",
            Self::Publisher => "a publisher's WebSocket",
            Self::Reader => "GET /history",
        }
    }
}

/// What a user waits for, in the order of a conversation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Step {
    ViewerPage,
    Subscription,
    /// The server's read before a turn, or after the conversation's last turn.
    ServerPages,
    StartConfirmation,
    UserMessageConfirmation,
    NextDelta,
    AnswerConfirmation,
    EndConfirmation,
    /// The viewer's last events, after the conversation's last turn.
    Deliveries,
    Finished,
}

#[derive(Debug, Deserialize)]
struct HistoryPage<'a> {
    #[serde(borrow)]
    events: Vec<&'a RawValue>,
    cursor: String,
    next: Option<String>,
    #[serde(default)]
    evicted: bool,
}

/// The pages of one read so far.
#[derive(Debug, Default)]
struct HistoryRead {
    /// The checksums of the events, oldest first.
    events: Vec<u32>,
    /// The cursor of the newest page.
    cursor: Option<String>,
    /// The position of the next older page.
    next: Option<String>,
    is_evicted: bool,
}

#[derive(Debug)]
pub(super) struct User<'a> {
    workload: &'a Workload<'a>,
    /// The user's place in its thread, and in the run.
    index: usize,
    number: usize,
    route: Route<'a>,
    /// Indexed by [`Link`].
    links: [Option<BufferedConnection>; 3],
    step: Step,
    /// When the step and the turn began, in nanoseconds of the run.
    step_began: u64,
    turn_began: u64,
    conversation: String,
    conversations_begun: u32,
    turns_left: u32,
    turn: Turn,
    deltas_left: u32,
    has_streamed: bool,
    /// The `subscribed` and `pong` frames that the publisher still awaits.
    awaited_replies: u32,
    is_confirmation_scheduled: bool,
    viewer_check: ViewerCheck,
    /// The checksums of the events that the conversation's history must hold.
    stored: Vec<u32>,
    read: HistoryRead,
}

impl<'a> User<'a> {
    pub(super) fn new(workload: &'a Workload<'a>, index: usize, number: usize) -> Self {
        Self {
            workload,
            index,
            number,
            route: workload.routes.route(number),
            links: Default::default(),
            step: Step::Finished,
            step_began: 0,
            turn_began: 0,
            conversation: String::new(),
            conversations_begun: 0,
            turns_left: 0,
            turn: Turn::default(),
            deltas_left: 0,
            has_streamed: false,
            awaited_replies: 0,
            is_confirmation_scheduled: false,
            viewer_check: ViewerCheck::default(),
            stored: Vec::new(),
            read: HistoryRead::default(),
        }
    }

    /// Opens the user's first conversation.
    pub(super) fn begin(&mut self, thread: &mut ThreadState) -> Result<(), Failure> {
        let first_keepalive = self.now() + (KEEPALIVE_NS as f64 * self.place()) as u64;
        self.schedule(Task::Keepalive, first_keepalive, thread);
        self.open_conversation(thread)
    }

    // The steps of a conversation

    fn open_conversation(&mut self, thread: &mut ThreadState) -> Result<(), Failure> {
        let turns = self.workload.arguments.turns.turns;
        self.turns_left = if self.has_streamed { turns } else { 1 + self.number as u32 % turns };
        self.conversations_begun += 1;
        self.conversation = format!("{}/chat-{}", self.route.user, self.conversations_begun);
        self.stored.clear();
        self.wait_for(Step::ViewerPage);
        self.request_page(thread)
    }

    fn read_conversation(&mut self, thread: &mut ThreadState) -> Result<(), Failure> {
        self.turn_began = self.now();
        self.wait_for(Step::ServerPages);
        self.request_page(thread)
    }

    /// Checks a whole read, and connects the viewer or the next turn's publisher from its cursor.
    fn finish_read(&mut self, thread: &mut ThreadState) -> Result<(), Failure> {
        let HistoryRead { events, cursor, is_evicted, .. } = std::mem::take(&mut self.read);
        let errors = compare_history(&self.stored, &events, is_evicted);
        if !errors.is_error_free() {
            let problem = format!("the history of {} differs from its confirmed events", self.conversation);
            self.workload.shared.record_problem(problem);
        }
        thread.stats.tally.add(&errors);
        thread.stats.read_back += self.stored.len() as u64;
        // The next read must not count the same errors again.
        self.stored = events;

        let cursor = cursor.unwrap_or_default();
        if self.step == Step::ViewerPage {
            self.wait_for(Step::Subscription);
            self.open_websocket(Link::Viewer, viewer_greeting(&self.conversation, &cursor), thread)
        } else if self.turns_left > 0 && !self.workload.shared.is_publishing_stopped() {
            self.begin_turn(&cursor, thread)
        } else {
            self.wait_for(Step::Deliveries);
            self.continue_if_answered(thread)
        }
    }

    fn begin_turn(&mut self, cursor: &str, thread: &mut ThreadState) -> Result<(), Failure> {
        self.turns_left -= 1;
        self.turn = self.turn.successor(&self.conversation, self.number);
        let start = self.turn.start();
        // This event's time includes the connection's setup, so it counts in `turn_start` instead of the latency.
        self.count_as_sent(&start, None);

        let mut greeting = self.turn.greeting(cursor);
        greeting.extend([start.1, PING.to_owned()]);
        self.awaited_replies = 2;
        self.wait_for(Step::StartConfirmation);
        self.open_websocket(Link::Publisher, greeting, thread)
    }

    /// Takes the next step if the relay has confirmed, or the viewer has received, all that this step waits for.
    fn continue_if_answered(&mut self, thread: &mut ThreadState) -> Result<(), Failure> {
        match self.step {
            Step::Deliveries if self.viewer_check.has_caught_up() => return self.end_conversation(thread),
            _ if self.awaited_replies > 0 => {}
            Step::StartConfirmation => {
                let user_message = self.turn.user_message();
                self.publish_and_confirm([user_message], Step::UserMessageConfirmation);
            }
            Step::UserMessageConfirmation => self.begin_streaming(thread),
            Step::AnswerConfirmation => {
                let end = self.turn.end();
                self.publish_and_confirm([end], Step::EndConfirmation);
            }
            Step::EndConfirmation => {
                thread.stats.turns += 1;
                self.close(Link::Publisher);
                return self.read_conversation(thread);
            }
            _ => {}
        }
        Ok(())
    }

    fn begin_streaming(&mut self, thread: &mut ThreadState) {
        let now = self.now();
        if self.workload.time_in_measurement(self.turn_began).is_some() {
            record_nanoseconds(&mut thread.stats.turn_start, now - self.turn_began);
        }
        let turns = &self.workload.arguments.turns;
        self.deltas_left = turns.deltas_per_answer();
        if !std::mem::replace(&mut self.has_streamed, true) {
            self.deltas_left = (f64::from(self.deltas_left) * (self.number as f64 * GOLDEN_RATIO).fract()) as u32 + 1;
            self.workload.shared.open.fetch_add(1, Ordering::SeqCst);
            thread.started += 1;
        }

        for event in self.turn.stream_start() {
            self.publish(&event, now);
        }
        self.wait_for(Step::NextDelta);

        // All deltas of a user are due at the same place within the interval, so that a new turn leaves no gap.
        let interval = turns.delta_interval.as_nanos() as u64;
        let offset = (interval as f64 * if turns.bursts { self.route.key_place } else { self.place() }) as u64;
        self.schedule(Task::Delta, now.saturating_sub(offset).next_multiple_of(interval) + offset, thread);
    }

    fn send_delta(&mut self, due: u64, thread: &mut ThreadState) {
        let now = self.now();
        let turns = &self.workload.arguments.turns;
        let is_measured = self.workload.time_in_measurement(due).is_some();
        if is_measured {
            thread.stats.deltas += 1;
            record_nanoseconds(&mut thread.stats.send_delay, now - due);
        }
        let delta = self.turn.delta(turns.delta_bytes());
        self.publish(&delta, due);
        self.deltas_left -= 1;

        let may_catch_up = is_measured && now - due < OVERDUE_GRACE.as_nanos() as u64;
        if self.deltas_left == 0 || (self.workload.shared.is_publishing_stopped() && !may_catch_up) {
            let events = self.turn.stream_end();
            return self.publish_and_confirm(events, Step::AnswerConfirmation);
        }
        self.schedule(Task::Delta, due + turns.delta_interval.as_nanos() as u64, thread);
        if !std::mem::replace(&mut self.is_confirmation_scheduled, true) {
            self.schedule(Task::Confirm, due + CONFIRM_DELAY_NS, thread);
        }
    }

    fn end_conversation(&mut self, thread: &mut ThreadState) -> Result<(), Failure> {
        self.close_viewer(thread);
        if !self.workload.shared.is_publishing_stopped() {
            return self.open_conversation(thread);
        }
        self.wait_for(Step::Finished);
        thread.finished += 1;
        Ok(())
    }

    /// Closes the viewer, and counts the events that it has not received.
    pub(super) fn close_viewer(&mut self, thread: &mut ThreadState) {
        self.close(Link::Viewer);
        self.viewer_check.finish(&mut thread.stats.tally);
    }

    fn wait_for(&mut self, step: Step) {
        self.step = step;
        self.step_began = self.now();
    }

    // Timers

    pub(super) fn run_task(&mut self, task: Task, due: u64, thread: &mut ThreadState) -> Result<(), Failure> {
        match task {
            Task::Delta => self.send_delta(due, thread),
            Task::Confirm => {
                self.is_confirmation_scheduled = false;
                if self.step == Step::NextDelta {
                    self.ping(Link::Publisher);
                }
            }
            Task::Keepalive => self.keep_alive(due, thread)?,
        }
        self.flush()
    }

    fn keep_alive(&mut self, due: u64, thread: &mut ThreadState) -> Result<(), Failure> {
        self.schedule(Task::Keepalive, due + KEEPALIVE_NS, thread);
        if self.step > Step::Subscription {
            self.ping(Link::Viewer);
        }

        // The task's own time is compared, so that a generator that is behind does not blame the server.
        let is_overdue = u128::from(due.saturating_sub(self.step_began)) > self.workload.stall_timeout.as_nanos();
        let awaited = match self.step {
            Step::NextDelta => {
                self.ping(Link::Publisher);
                return Ok(());
            }
            Step::Deliveries if is_overdue => return self.end_conversation(thread),
            Step::ViewerPage | Step::ServerPages if is_overdue => "answer GET /history",
            Step::Subscription if is_overdue => "confirm a viewer's subscription",
            step if step < Step::Deliveries && is_overdue => "confirm a turn's events",
            _ => return Ok(()),
        };
        Err(Failure::Stuck(format!("the server did not {awaited} within --patience")))
    }

    fn schedule(&self, task: Task, due: u64, thread: &mut ThreadState) {
        thread.tasks.push(Reverse((due, self.index, task)));
    }

    fn now(&self) -> u64 {
        self.workload.shared.elapsed_ns()
    }

    /// Returns the user's place among all users, as a fraction below 1.
    fn place(&self) -> f64 {
        self.number as f64 / f64::from(self.workload.arguments.answers)
    }

    // Sending

    fn publish_and_confirm(&mut self, events: impl IntoIterator<Item = Event>, step: Step) {
        for event in events {
            self.publish(&event, self.now());
        }
        self.ping(Link::Publisher);
        self.wait_for(step);
    }

    fn publish(&mut self, event: &Event, due: u64) {
        self.count_as_sent(event, Some(due));
        self.queue_text(Link::Publisher, &event.1);
    }

    fn count_as_sent(&mut self, (session, text): &Event, due: Option<u64>) {
        let checksum = checksum(text.as_bytes());
        self.viewer_check.on_sent(*session, checksum, due);
        if *session == Session::Stored {
            self.stored.push(checksum);
        }
        self.workload.shared.sent.fetch_add(1, Ordering::Relaxed);
    }

    fn ping(&mut self, link: Link) {
        self.awaited_replies += u32::from(link == Link::Publisher);
        self.queue_text(link, PING);
    }

    fn queue_text(&mut self, link: Link, text: &str) {
        if let Some(connection) = &mut self.links[link as usize] {
            push_masked_text_frame(&mut connection.out, text.as_bytes());
        }
    }

    fn flush(&mut self) -> Result<(), Failure> {
        for link in Link::ALL {
            if let Some(Err(error)) = self.links[link as usize].as_mut().map(BufferedConnection::flush) {
                return Err(self.server_of(link).connection_failure(error));
            }
        }
        Ok(())
    }

    // Connections

    fn is_for_page(&self, link: Link) -> bool {
        link == Link::Viewer || self.step == Step::ViewerPage
    }

    fn server_of(&self, link: Link) -> &'a Target {
        if self.is_for_page(link) { self.route.viewer } else { self.route.publisher }
    }

    fn authorization_of(&self, link: Link) -> String {
        let (tokens, user) = (self.workload.tokens, &self.route.user);
        if self.is_for_page(link) { tokens.page_header(user) } else { tokens.server_header(user) }
    }

    fn request_page(&mut self, thread: &ThreadState) -> Result<(), Failure> {
        let limit = if self.step == Step::ViewerPage { VIEWER_PAGE_EVENTS } else { SERVER_PAGE_EVENTS };
        let before = self.read.next.take().map_or(String::new(), |next| format!("&before={}", percent_encoded(&next)));
        let path = format!("/history?session={}&limit={limit}{before}", percent_encoded(&self.conversation));
        let headers = self.authorization_of(Link::Reader) + "Connection: close\r\n";
        let request = self.server_of(Link::Reader).build_request("GET", &path, &headers);
        self.connect(Link::Reader, (request, Decoder::Response(ResponseDecoder::default())), thread)
    }

    fn open_websocket(&mut self, link: Link, greeting: Vec<String>, thread: &ThreadState) -> Result<(), Failure> {
        let request = self.server_of(link).upgrade_request("/socket", &self.authorization_of(link));
        self.connect(link, (request, Decoder::WebSocket(WebSocketDecoder::new(WEBSOCKET_KEY, greeting, 1))), thread)
    }

    fn connect(&mut self, link: Link, handshake: (Vec<u8>, Decoder), thread: &ThreadState) -> Result<(), Failure> {
        let server = self.server_of(link);
        let token = Token(self.index * Link::ALL.len() + link as usize);
        let connection = BufferedConnection::connect(server, handshake, None, thread.poll.registry(), token);
        self.links[link as usize] = Some(connection.map_err(|error| server.connection_failure(error))?);
        Ok(())
    }

    fn close(&mut self, link: Link) {
        if let Some(mut connection) = self.links[link as usize].take() {
            push_close_frame(&mut connection.out);
            let _closed_anyway = connection.flush();
        }
    }

    // Receiving

    /// Handles a connection's readiness event, and takes the steps that its messages allow.
    pub(super) fn on_ready(
        &mut self,
        link: Link,
        is_closed: bool,
        buffer: &mut [u8],
        thread: &mut ThreadState,
    ) -> Result<(), Failure> {
        let Some(mut connection) = self.links[link as usize].take() else { return Ok(()) };
        let mut has_reply = Ok(false);
        let status = connection.on_ready(is_closed, buffer, &mut |message| {
            if let Ok(earlier) = has_reply {
                has_reply = self.on_message(link, message, thread).map(|is_reply| is_reply || earlier);
            }
        });
        if link == Link::Viewer {
            self.workload.shared.wire_bytes.fetch_add(connection.take_received_bytes(), Ordering::Relaxed);
        }

        let has_reply = has_reply?;
        if link == Link::Reader && has_reply {
            return if self.read.next.is_some() { self.request_page(thread) } else { self.finish_read(thread) };
        }
        match status.map_err(|error| self.server_of(link).connection_failure(error))? {
            ConnectionStatus::Open => self.links[link as usize] = Some(connection),
            ConnectionStatus::Ended(why) => return Err(ended_by_server(link, &why)),
            ConnectionStatus::Broken(what) => return Err(Failure::WrongProtocol(what)),
            ConnectionStatus::Failed(failure) => return Err(failure),
        }

        if self.step == Step::Subscription && has_reply {
            self.read_conversation(thread)?;
        }
        self.continue_if_answered(thread)?;
        self.flush()
    }

    /// Handles a message. Returns whether it is the reply to a request, a subscription or a ping.
    fn on_message(
        &mut self,
        link: Link,
        message: ServerMessage<'_>,
        thread: &mut ThreadState,
    ) -> Result<bool, Failure> {
        match (link, message) {
            (Link::Reader, ServerMessage::Event(body, _)) => return self.on_page(body).map(|()| true),
            (_, ServerMessage::Open) => {
                self.awaited_replies = self.awaited_replies.saturating_sub(u32::from(link == Link::Publisher));
                return Ok(true);
            }
            (Link::Viewer, ServerMessage::Event(event, _)) => self.on_viewer_event(event, thread),
            (Link::Viewer, ServerMessage::Gap) => self.viewer_check.on_gap(),
            (_, ServerMessage::Closing(reason)) => return Err(ended_by_server(link, reason)),
            (_, ServerMessage::Refused(status, answer)) => {
                return Err(self.workload.tokens.failure_from_response(link.name(), status, answer));
            }
            _ => {}
        }
        Ok(false)
    }

    fn on_page(&mut self, body: &[u8]) -> Result<(), Failure> {
        let page: HistoryPage<'_> = serde_json::from_slice(body)
            .map_err(|error| Failure::WrongProtocol(format!("GET /history returned an invalid page: {error}")))?;
        self.read.events.splice(..0, page.events.iter().map(|event| checksum(event.get().as_bytes())));
        self.read.cursor.get_or_insert(page.cursor);
        self.read.next = page.next;
        self.read.is_evicted |= page.evicted;
        Ok(())
    }

    fn on_viewer_event(&mut self, event: &[u8], thread: &mut ThreadState) {
        self.workload.shared.delivered.fetch_add(1, Ordering::Relaxed);
        self.workload.shared.event_bytes.fetch_add(event.len() as u64, Ordering::Relaxed);
        if let Some(due) = self.viewer_check.on_received(checksum(event), &mut thread.stats.tally)
            && let Some(time) = self.workload.time_in_measurement(due)
        {
            thread.stats.latency.record(time, self.now() - due);
        }
    }
}

fn ended_by_server(link: Link, reason: &str) -> Failure {
    Failure::Stuck(format!("the server ended {}: {reason}", link.name()))
}
