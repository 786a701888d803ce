//! The interface between the cores and the cluster thread (`src/cluster`): their messages and shared counters.

#![cfg_attr(not(feature = "cluster"), allow(dead_code, reason = "only the cluster thread uses one half"))]

use std::collections::HashMap;
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::sync::{Arc, Mutex};

use crate::engine::service::{ConnId, CoreId};
use crate::relay::cursor::CursorTimeline;
use crate::relay::error::ErrorCode;
use crate::relay::event::Batch;
use crate::relay::filter::grants::GrantList;
use crate::relay::lapsed_claims::ClientTag;
use crate::relay::mail::claim::ClusterClaimUpdate;
use crate::relay::mail::history::EraseRequest;
use crate::relay::mail::key_search::KeySearchRequest;
use crate::relay::mail::replay_page::{CachedSession, PageRequest};
use crate::relay::mail::suspect_jumps::SuspectJumps;
use crate::relay::mail::{BatchReceipt, ByteCharge, Command, OwnerBatch, OwnerInput, SharedByteCount};
use crate::relay::questions::QuestionTable;
use crate::store::history::StoreRemoval;

/// State that the cores share with the cluster thread.
pub(crate) struct ClusterLink {
    /// Sends a core's request to the thread. It never blocks.
    pub(crate) send: Box<dyn Fn(CoreId, ClusterRequest) + Send + Sync>,
    /// The bytes of published events that have not come back from the stream yet.
    pub(crate) queued: SharedByteCount,
    pub(crate) queued_bytes_max: usize,
    /// The largest event that fits in a NATS message.
    pub(crate) event_bytes_max: AtomicUsize,
    /// POSTs, by core and number, with an event that exceeds a limit lowered after they were parsed. The core refuses
    /// them on [`ClusterMail::Unavailable`].
    pub(crate) oversized_posts: Mutex<Vec<(CoreId, u64, ByteCharge)>>,
    /// False while requests that need the stream must be refused.
    pub(crate) is_available: AtomicBool,
    /// Whether the relay is connected and up to date.
    pub(crate) is_ready: AtomicBool,
    /// The first recency tick after the events that the relay read while starting. `u64::MAX` until it has read them.
    pub(crate) first_live_tick: AtomicU64,
    /// An arrival number after which every event is known to be new and in order.
    pub(crate) disordered: AtomicU64,
    pub(crate) suspect_jumps: SuspectJumps,
}

impl fmt::Debug for ClusterLink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClusterLink").field("queued", &self.queued).finish_non_exhaustive()
    }
}

/// A client's request for the cluster's roster.
pub(crate) struct RosterQuery {
    pub(crate) conn: ConnId,
    /// The JSON text of the request's `id`.
    pub(crate) id: Box<str>,
    pub(crate) bytes_max: usize,
    /// The grants that limit which sessions are listed.
    pub(crate) grants: Option<GrantList>,
}

/// Identifies one sending of a command: the sender's relay, and that relay's number for it.
pub(crate) type CommandId = (u64, u64);

/// The outcome of a command on its claimant's relay.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum CommandDeliveryResult {
    Delivered,
    Unsupported,
    Disconnected,
    Expired,
}

/// A request for a page of history that the owner's memory lacks.
#[derive(Debug)]
pub(crate) struct StreamPageRequest {
    /// The consumer's core.
    pub(crate) consumer_core: CoreId,
    pub(crate) request: PageRequest,
    pub(crate) cached: Option<CachedSession>,
}

/// The data that other relays need about a connection that claims a session.
#[derive(Debug, Clone, Default)]
pub(crate) struct ClaimDetails {
    /// A JSON object with the connection's members of a roster entry, or empty.
    pub(crate) members: Arc<str>,
    /// Set if the claim can be restored after a reconnect.
    pub(crate) client: Option<ClientTag>,
}

/// A message from a core to the cluster thread.
pub(crate) enum ClusterRequest {
    /// Store events. `details` describes each connection that begins a claim in the batch.
    Publish {
        owner: CoreId,
        batch: Box<OwnerBatch>,
        details: HashMap<ConnId, ClaimDetails>,
        charge: ByteCharge,
    },
    Unclaim {
        conn: ConnId,
        sessions: Vec<Box<str>>,
    },
    /// A client that has reconnected, or is no longer silent, has these claims again.
    Reclaim {
        conn: ConnId,
        details: ClaimDetails,
        sessions: Vec<Arc<str>>,
        /// Whether they yield to any other claim.
        restored: bool,
    },
    /// This client has connected, so its connections on other relays must be probed.
    Connected(ClientTag),
    /// This connection has closed without claims, so other relays must not take it for a reconnect.
    Disconnected(ClientTag),
    Command(Box<Command>),
    HandedOver(CommandId, CommandDeliveryResult),
    Roster(RosterQuery),
    /// Send this fence to every core, after all records that the stream holds now.
    Sync(ReadFence),
    Read(Box<StreamPageRequest>),
    /// Add to a page of questions whether each can be answered.
    Routes(Box<StreamPageRequest>),
    Erase(Box<EraseRequest>),
    SearchKeys(Box<KeySearchRequest>),
    /// The cores have ended.
    Leave,
}

/// Holds a subscription or a `/history` request back until every core has caught up with the stream.
#[derive(Debug)]
pub(crate) struct ReadFence {
    /// The client's core.
    pub core: CoreId,
    /// The client's connection.
    pub conn: ConnId,
    /// Distinguishes requests on one connection.
    pub number: u64,
    /// Whether the request must be refused, because the cluster was unavailable or a draining core may have skipped
    /// events.
    pub(crate) is_broken: AtomicBool,
}

/// Work that a core does in stream order.
#[derive(Debug)]
pub(crate) enum FeedItem {
    /// Events of sessions that this core owns.
    Events(Box<OwnerBatch>),
    /// A batch that the given core published for this owner is stored.
    Stored(CoreId, BatchReceipt),
    /// The last core to reach the fence sends [`ClusterMail::Synced`].
    Fence(Arc<ReadFence>),
    /// The following events belong to this timeline.
    Timeline(Arc<CursorTimeline>),
    /// The stream has no further event for this core up to this arrival number.
    Progress(u64),
    /// The stream has discarded the events up to this arrival number.
    Expire(u64, StoreRemoval),
    /// The questions that were open before the first event that this core gets. They replace its own.
    Questions(Box<QuestionTable>),
    /// The stream lacks records up to this arrival number, which may have held questions.
    QuestionsLost(u64),
    /// A claim on a session of this core has begun or ended.
    Claim(Box<ClusterClaimUpdate>),
    /// Any other input for the owner.
    Owner(OwnerInput),
    /// The stream has a gap: forget all buffered history.
    Clear,
}

/// A message to a core.
#[derive(Debug)]
pub(crate) enum ClusterMail {
    /// The next items from the stream.
    Feed(Vec<FeedItem>, ByteCharge),
    /// Every core has passed the fence.
    Synced(ReadFence),
    /// Deliver a command to its claimant, and report the result.
    Handover(CommandId, ConnId, Batch),
    /// A roster request is finished. Send the client this frame.
    Roster(ConnId, Vec<u8>),
    /// A command is finished. If it was refused, this has its id and its error.
    CommandAnswer(ConnId, Option<(Box<str>, ErrorCode, &'static str)>),
    /// To the owner: continue this request from memory, for a client on the given core.
    Returned(CoreId, Box<PageRequest>),
    /// The cluster has become unavailable, or cannot store one of this core's POSTs.
    Unavailable,
    /// End every stream and WebSocket, then drop the charge.
    DismissAll(ByteCharge),
}
