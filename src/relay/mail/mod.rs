//! The messages that the relays of all cores exchange.
//!
//! Each session has one owner core (`protocol/core_ownership.rs`), which buffers and orders its events. Events without a
//! session are ordered by the owner of their agent's name.
//!
//! Messages travel in two FIFO lanes (`engine/mailbox/`):
//! - The *ingest lane* carries [`OwnerInput`]: events, commands, registrations, page requests and ends of claims. One
//!   connection's messages reach an owner in the order in which they were read.
//! - The *fan-out lane* carries the rest of [`RelayMail`]: events, pages and acknowledgements. The switch from replay
//!   to live delivery relies on its order. The fan-out skips events that arrive before an owner's last page, because the
//!   replay includes them, and delivers all later ones.

pub(crate) mod archive;
pub(crate) mod batch_pool;
pub(crate) mod claim;
pub(crate) mod cluster;
pub(crate) mod connection_list;
pub(crate) mod history;
pub(crate) mod key_search;
pub(crate) mod list_size_limit;
pub(crate) mod memory_excerpt;
pub(crate) mod name_listing;
pub(crate) mod notice;
pub(crate) mod read_progress;
pub(crate) mod replay_page;
pub(crate) mod scan_state;
pub(crate) mod suspect_jumps;

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::base::slab::slab_key;
use crate::engine::service::{ConnId, CoreId, Group, Mail};
use crate::ops::cells::key_of_session;
use crate::ops::metrics::EvictionCause;
use crate::ops::principals::PrincipalUsage;
use crate::protocol::shares::ACTIVITY;

use crate::relay::buffer::agent_hash;
use crate::relay::cursor::ResumePoint;
use crate::relay::error::ErrorCode;
use crate::relay::event::Batch;
use crate::relay::filter::Filter;
#[cfg(feature = "cluster")]
use crate::relay::questions::peer_copy::TableCopy;
use crate::store::history::StoreRemoval;

use archive::WriteChain;
use claim::{ClaimChange, Claimant, ClusterClaimUpdate};
use connection_list::{ListPart, ListPartRequest};
use history::EraseRequest;
use notice::RelayNotice;
use replay_page::{Page, PageRequest, SessionGapState};

/// Identifies a subscription on its core.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct SubRef {
    /// The index in the core's slab.
    pub(crate) slot: u32,
    /// Distinguishes subscriptions that have used the same slot.
    pub(crate) generation: u32,
}

slab_key!(SubRef);

/// A core's outgoing messages in order, each with its destination, which may be the same core. Components append to
/// this queue and `relay/mail_dispatch/mod.rs` sends it, so that no component borrows another.
pub(crate) type RelayMailQueue = VecDeque<(CoreId, RelayMail)>;

/// A message between the relays of two cores, or between the components of one.
#[derive(Debug)]
pub(crate) enum RelayMail {
    /// Core → owner: a request.
    Owner(OwnerInput),
    /// Owner → core: events in the order of their arrival.
    Fanout(Arc<FanoutBatch>),
    /// Owner → core: a batch is buffered, and stored in the history or in NATS if the relay has either. A batch that
    /// the history could not store is acknowledged too, after a notice of that failure.
    Admitted {
        /// From [`OwnerBatch::acknowledge`].
        receipt: BatchReceipt,
        /// The number of sessions created above the limit, which the receiving core must evict.
        owed: usize,
    },
    /// Owner → core: the subscription is registered, and events after `arrival` will be fanned out.
    Registered {
        /// The subscription.
        sub: SubRef,
        /// The owner's newest arrival number at that moment.
        arrival: u64,
    },
    /// Owner → core: a page of a replay.
    Page(Box<Page>),
    /// Owner → the target's core: queue this command, then reply with [`OwnerInput::HandedOver`].
    Handover {
        /// Identifies the command in the reply.
        token: u64,
        /// The claimant's connection.
        target: ConnId,
        /// A batch of one: the command.
        command: Arc<Batch>,
    },
    /// Owner → the sender's core: the outcome of a command.
    CommandAnswer {
        /// The sender's connection.
        conn: ConnId,
        /// The command's id and why it was refused, if it was.
        refused: Option<(Box<str>, ErrorCode, &'static str)>,
        /// The number of sessions created above the limit, if the command recreated its evicted session.
        owed: usize,
    },
    /// Core → owner: evict the oldest session if it still has this tick.
    Evict {
        /// The session's recency tick.
        tick: u64,
        /// The limit that requires the eviction.
        cause: EvictionCause,
    },
    /// The answer to [`RelayMail::Evict`].
    EvictAnswered {
        /// The limit that required the eviction.
        cause: EvictionCause,
        /// Whether the session was evicted.
        done: bool,
    },
    /// Core → core: a request for the receiver's part of a connection list.
    Gather(ListPartRequest),
    /// The reply to [`RelayMail::Gather`].
    Gathered(ListPart),
    /// An infrequent message. It is boxed, so that it does not enlarge the others.
    Notice(Box<RelayNotice>),
}

impl From<RelayNotice> for RelayMail {
    fn from(notice: RelayNotice) -> Self {
        Self::Notice(Box::new(notice))
    }
}

/// A request to an owner.
#[derive(Debug)]
pub(crate) enum OwnerInput {
    /// Events to buffer and fan out.
    Events(Box<OwnerBatch>),
    /// The events sent so far must not wait for a shared commit.
    CommitNow,
    /// Events that the history thread could not store.
    Unstored(Box<OwnerBatch>),
    /// A session to erase; answered by [`RelayNotice::Erased`].
    Erase(Box<EraseRequest>),
    /// A relay of the cluster has erased this session.
    #[cfg(feature = "cluster")]
    Forget(Box<str>),
    /// A starting relay of the cluster wants this owner's questions.
    #[cfg(feature = "cluster")]
    CopyQuestions(crossbeam_channel::Sender<TableCopy>),
    /// The questions of another relay's owners, as of this place in the stream.
    #[cfg(feature = "cluster")]
    ReplaceQuestions(Arc<[TableCopy]>),
    /// A command to be routed (§7).
    Command(Box<Command>),
    /// The reply to [`RelayMail::Handover`].
    HandedOver {
        /// From [`RelayMail::Handover`].
        token: u64,
        /// Whether the command was queued for its target.
        taken: bool,
    },
    /// A subscription begins; answered by [`RelayMail::Registered`].
    Register {
        /// The subscription.
        sub: SubRef,
        /// The filter, if it is new on the sender's core.
        interest: Option<Arc<Filter>>,
        /// Set for a cursor subscription.
        cursor: Option<Box<CursorRegistration>>,
    },
    /// A core wants the owner's arrival number; answered by [`RelayNotice::Arrival`].
    ReportArrival,
    /// In a cluster, the stream has no further event for this owner up to this arrival number.
    Progress(u64),
    /// The archive has removed the events up to this arrival number.
    Expire(u64, StoreRemoval),
    /// The sender's last subscription with this filter has ended.
    Withdraw {
        /// The filter.
        interest: Arc<Filter>,
    },
    /// A consumer's core wants a page; answered by [`RelayMail::Page`].
    ReadPage(Box<PageRequest>),
    /// A reconnected client has its claims on these sessions again, all of which belong to this owner.
    RestoreClaims(Box<Claimant>, Vec<Arc<str>>),
    /// A client that was silent has its regular claims on these sessions again.
    ResumeClaims(Box<Claimant>, Vec<Arc<str>>),
    /// A claim has begun or ended on a relay of the cluster.
    ClusterClaim(Box<ClusterClaimUpdate>),
    /// Claims of a connection end.
    Unclaim {
        /// The connection, on the sender's core.
        conn: ConnId,
        /// The sessions, all of which belong to this owner.
        sessions: Vec<Box<str>>,
    },
}

/// The data that an owner needs to check a cursor subscription for gaps. Before it confirms the registration,
/// it sends a [`Page`] with one item if it has found a gap, or if the subscription has missed nothing.
#[derive(Debug)]
pub(crate) struct CursorRegistration {
    /// The subscription's filter.
    pub filter: Arc<Filter>,
    /// The resume point, if any.
    pub(crate) point: Option<Arc<ResumePoint>>,
}

/// Events of one receiving core for one owner.
#[derive(Debug, Default)]
pub(crate) struct OwnerBatch {
    /// The events.
    pub batch: Batch,
    /// The first recency tick of the POST or group of WebSocket events that this batch is part of.
    pub(crate) first_tick: u64,
    /// Each event's offset from `first_tick`. If empty, the offsets are 0, 1, 2, …
    pub(crate) ordinals: Vec<u32>,
    /// The claims that the events begin or end, sorted by event index.
    pub(crate) claims: Vec<ClaimChange>,
    /// The receipt to return in [`RelayMail::Admitted`], if an acknowledgement is wanted.
    pub(crate) acknowledge: Option<BatchReceipt>,
    /// Set if the batch is a command that its target has received.
    pub(crate) routed: Option<CommandRoute>,
    /// The arrival number before the first event, if a cluster or the history thread assigns it. Otherwise 0.
    pub arrival: u64,
    /// The indexes of the events that the history thread found to be duplicates, in ascending order.
    pub(crate) stored_before: Vec<u32>,
    /// Each event index at which the scoped publisher changes, with the new one. Empty without scoped tokens.
    pub(crate) publishers: Vec<(usize, Option<Arc<PrincipalUsage>>)>,
    /// In a cluster, the key of the principal that asked the question which begins the batch. Otherwise 0.
    pub(crate) asker: u64,
    /// With the stored history, links this batch to the other batches of its publishers.
    pub(crate) chain: Option<WriteChain>,
    /// The connections that sent the events, if the batch has a chain.
    pub(crate) senders: Vec<ConnId>,
    /// Whether the history thread has refused the batch, or has failed to write it.
    pub(crate) has_failed: bool,
    /// With the stored history, whether these WebSocket events must be committed at once.
    pub(crate) is_urgent: bool,
    /// Whether the mover of a key has published the events.
    pub(crate) is_copy: bool,
}

impl OwnerBatch {
    /// Returns whether the batch may wait for a shared commit (`relay/archive/commit_pace.rs`).
    pub(crate) fn may_wait(&self) -> bool {
        self.acknowledge == Some(BatchReceipt::Live) && !self.is_urgent
    }

    /// Returns whether an earlier batch from one of this batch's senders has failed.
    pub(crate) fn follows_failed_batch(&self) -> bool {
        self.chain.as_ref().is_some_and(|chain| chain.has_failed_for_any(&self.senders))
    }

    /// Returns the scoped principal that published the event at `index`.
    #[inline]
    pub(crate) fn publisher(&self, index: usize) -> Option<&Arc<PrincipalUsage>> {
        let begun = self.publishers.partition_point(|(first, _)| *first <= index);
        self.publishers[..begun].last()?.1.as_ref()
    }

    /// Returns the key of the principal that is charged for the question at `index`.
    ///
    /// A moved key counts as a principal. Otherwise its questions would replace those of the mover's earlier keys.
    pub(crate) fn question_principal_key(&self, index: usize) -> u64 {
        if self.is_copy {
            return agent_hash(key_of_session(self.batch.event(index).session().unwrap_or_default()));
        }
        let from_stream = if index == 0 { self.asker } else { 0 };
        self.publisher(index).map_or(from_stream, |publisher| publisher.name_hash())
    }

    /// Returns whether the history thread found the event at `index` to be a duplicate.
    #[cold]
    pub(crate) fn is_stored_duplicate(&self, index: usize) -> bool {
        self.stored_before.binary_search(&(index as u32)).is_ok()
    }
}

/// Identifies an acknowledged batch's origin on the core that received it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BatchReceipt {
    /// The POST with this job number.
    Post(u64),
    /// WebSocket events.
    Live,
}

/// The endpoints of a command that was queued for its target.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CommandRoute {
    /// The connection that sent the command.
    pub(crate) sender: (CoreId, ConnId),
    /// The connection that received the command, which does not also get it as a subscriber.
    pub target: (CoreId, ConnId),
}

/// A command on its way to its session's owner.
#[derive(Debug)]
pub(crate) struct Command {
    /// A batch of one event: the command.
    pub batch: Batch,
    /// Its recency tick.
    pub(crate) tick: u64,
    /// The sending connection, on the core that this message comes from.
    pub(crate) sender: ConnId,
}

/// Live events for consumers, in the order of their arrival at one owner.
#[derive(Debug)]
pub(crate) struct FanoutBatch {
    /// The core that owns the events.
    pub owner: CoreId,
    /// The events.
    pub batch: Batch,
    /// The arrival number of the last event.
    pub arrival: u64,
    /// The state of each event's session after the event was buffered. Empty while no gap check is pending.
    pub notes: Vec<SessionGapState>,
    /// A connection that already has these events (the target of a command).
    pub(crate) except: Option<(CoreId, ConnId)>,
}

impl OwnerInput {
    /// Returns the bytes of the events in this input.
    #[must_use]
    pub(crate) fn event_bytes(&self) -> usize {
        match self {
            Self::Events(events) | Self::Unstored(events) => events.batch.weight(),
            Self::Command(command) => command.batch.weight(),
            _ => 0,
        }
    }
}

impl RelayMail {
    /// Returns whether the message must wait in the fan-out's queue, to keep its order relative to events. Other
    /// messages do not affect delivery order and are handled at once.
    #[must_use]
    pub(crate) fn is_for_fanout(&self) -> bool {
        match self {
            Self::Fanout(_)
            | Self::Admitted { .. }
            | Self::Registered { .. }
            | Self::Page(_)
            | Self::Handover { .. }
            | Self::CommandAnswer { .. } => true,
            Self::Notice(notice) => notice.is_for_fanout(),
            Self::Owner(_) | Self::Evict { .. } | Self::EvictAnswered { .. } | Self::Gather(_) | Self::Gathered(_) => {
                false
            }
        }
    }

    /// Returns whether the message is a reply, which must be sent even after shutdown has closed the lane.
    #[must_use]
    pub(crate) const fn is_answer(&self) -> bool {
        match self {
            Self::Admitted { .. }
            | Self::Registered { .. }
            | Self::Page(_)
            | Self::CommandAnswer { .. }
            | Self::EvictAnswered { .. }
            | Self::Notice(_)
            | Self::Gathered(_) => true,
            Self::Owner(_) | Self::Fanout(_) | Self::Handover { .. } | Self::Evict { .. } | Self::Gather(_) => false,
        }
    }
}

impl Mail for RelayMail {
    fn weight(&self) -> usize {
        /// An estimate of a message's size without its payload.
        const FIXED: usize = 128;
        FIXED
            + match self {
                Self::Owner(input) => input.event_bytes(),
                Self::Fanout(fanout) => fanout.batch.weight(),
                Self::Page(page) => page.size_bytes(),
                Self::Gathered(ListPart::Entries { entries, .. }) => entries.len(),
                _ => 0,
            }
    }

    fn group(&self) -> Group {
        ACTIVITY.group
    }
}

/// The size of a queue that spans threads.
#[derive(Debug, Default)]
pub(crate) struct SharedByteCount(Arc<AtomicUsize>);

impl SharedByteCount {
    pub(crate) fn get(&self) -> usize {
        self.0.load(Ordering::Acquire)
    }

    /// Counts `bytes` until the result is dropped.
    pub(crate) fn add_until_dropped(&self, bytes: usize) -> ByteCharge {
        self.0.fetch_add(bytes, Ordering::AcqRel);
        ByteCharge(Arc::clone(&self.0), bytes)
    }
}

/// Bytes that count toward a queue's size for as long as this value lives.
#[derive(Debug)]
pub(crate) struct ByteCharge(Arc<AtomicUsize>, usize);

impl Drop for ByteCharge {
    fn drop(&mut self) {
        self.0.fetch_sub(self.1, Ordering::AcqRel);
    }
}
