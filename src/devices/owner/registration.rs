//! Validates, throttles and completes registrations (`docs/reference/protocol-devices.md` §2).
//!
//! Of several throttled registrations of one device, the newest is accepted and the others close with 4001.

use crate::base::time::Deadline;
use crate::store::accounts::ids::DeviceId;
use crate::store::accounts::query::{AccountQueryError, AccountQueryResult};
use crate::store::accounts::rows::{Caller, DeviceKind, Presence};
use crate::store::accounts::secret::SecretHash;
use crate::store::accounts::version_policy::ProtocolVersion;
use crate::store::push::PushContent;

use super::super::context::OwnerContext;
use super::super::error::{DeviceClose, RegistrationError};
use super::super::mail::{Address, Registration, SocketCommand};
use super::super::message::Registered;
use super::account::{Account, DeviceRoute, KnownDevice, ResumeSession};
use super::{leases, presence};

/// Checks a registration against the database's result. Returns false if its credential is no longer valid.
///
/// # Errors
/// The first check that fails, in the documented order.
pub(crate) fn validate(registration: &Registration, result: AccountQueryResult) -> Result<bool, RegistrationError> {
    let unreachable = Err(AccountQueryError::Unreachable);
    let (minimum_version, found) = match result {
        AccountQueryResult::Registration(facts) => (facts.minimum_version, facts.found),
        _ => (Ok(ProtocolVersion::DEFAULT_MINIMUM), unreachable.clone()),
    };

    let minimum_version = minimum_version.map_err(RegistrationError::Policy)?;
    let version = registration.version.as_deref().ok_or(RegistrationError::UpdateRequired)?;
    if ProtocolVersion::parse(version).ok_or(RegistrationError::Version)? < minimum_version {
        return Err(RegistrationError::UpdateRequired);
    }
    if registration.device.0.is_nil() {
        return Err(RegistrationError::DeviceId);
    }

    // The upgrade was accepted without identifying the caller, so ownership cannot be checked, even if the database has
    // recovered.
    let found = if registration.caller == Caller::UNKNOWN { found.and(unreachable) } else { found };
    let (is_valid, device) = found.map_err(RegistrationError::Database)?;
    let device = device.ok_or(RegistrationError::NotFound)?;

    if device.user != registration.caller.user {
        Err(RegistrationError::Ownership)
    } else if device.forgotten {
        Err(RegistrationError::Forgotten)
    } else if device.kind != registration.kind {
        Err(RegistrationError::DeviceType)
    } else if !device.relay_enabled {
        Err(RegistrationError::Disabled)
    } else {
        Ok(is_valid)
    }
}

/// Checks the resume token and registers a validated device. If the device registered too recently, returns when to
/// call [`admit_waiting`].
pub(crate) fn admit(
    context: &mut OwnerContext<'_>,
    account: &mut Account,
    registration: Box<Registration>,
) -> Option<Deadline> {
    let now = context.now();
    let device = registration.device;
    let known = account.devices.entry(device).or_insert_with(|| KnownDevice {
        kind: registration.kind,
        generation: 0,
        registered_at: now,
        presence: Presence::Offline,
        back_by: Deadline(0),
        route: None,
        resume: None,
        waiting: None,
    });

    if !is_resumable(known, &registration, context) {
        context.send_command(registration.at, SocketCommand::Refused(RegistrationError::Resume));
        return None;
    }

    if let Some(older) = known.waiting.take() {
        context.send_command(older.at, SocketCommand::Close(DeviceClose::Replaced));
    }
    let next_at = known.registered_at.after(context.limits().register_interval);
    if known.generation > 0 && !next_at.is_due(now) {
        known.waiting = Some(registration);
        return Some(next_at);
    }

    register(context, account, &registration);
    None
}

/// Returns whether the resume token is absent or valid.
fn is_resumable(known: &KnownDevice, registration: &Registration, context: &OwnerContext<'_>) -> bool {
    let Some(token) = &registration.resume_token else { return true };
    let token = SecretHash::from_secret(token.as_bytes());
    let session = known.resume.as_ref().filter(|session| !session.until.is_due(context.now()));
    session.is_some_and(|session| session.token.equals(&token))
}

fn register(context: &mut OwnerContext<'_>, account: &mut Account, registration: &Registration) {
    let device = registration.device;
    let at = registration.at;
    if let Some(old) = account.route(device).map(|route| route.at) {
        context.send_command(old, SocketCommand::Close(DeviceClose::Replaced));
        presence::clean_up_connection(context, account, device);
    }

    let Some(known) = account.devices.get_mut(&device) else { return };
    known.generation += 1;
    known.registered_at = context.now();
    let generation = known.generation;
    let welcome = resume_or_start_session(context, known, registration);
    let credential = registration.caller.credential;
    known.route = Some(DeviceRoute { at, credential, target: registration.target, shows: None, closing: None });
    account.cores.add(at.core);

    let mut texts = vec![welcome];
    if registration.kind == DeviceKind::Desktop {
        texts.extend(leases::encode_all_lease_states(context, account, device));
    }
    context.send_command(at, SocketCommand::Registered(texts));

    presence::set_presence(context, account, device, Presence::Connected, Some(at));
    if registration.kind == DeviceKind::Desktop {
        let content = PushContent::DesktopOnline { relay_instance_id: context.shared().instance, generation };
        context.request_push(account.user, device, content);
    }
}

/// Resumes the session or starts a new one. Returns the reply frame.
fn resume_or_start_session(
    context: &OwnerContext<'_>,
    known: &mut KnownDevice,
    registration: &Registration,
) -> Vec<u8> {
    let until = context.now().after(context.limits().resume_time);
    let (session, token) = match &mut known.resume {
        Some(session) if registration.resume_token.is_some() => {
            session.credential = registration.caller.credential;
            session.until = until;
            (session.id, None)
        }
        _ => {
            let id = context.shared().secrets.uuid();
            let token = context.shared().secrets.token();
            let hash = SecretHash::from_secret(token.as_bytes());
            known.resume = Some(ResumeSession { id, token: hash, credential: registration.caller.credential, until });
            (id, Some(token))
        }
    };

    let result = Registered {
        session,
        resume_token: token.as_deref(),
        expires_at_ms: context.epoch_ms() + until.0.saturating_sub(context.now().0),
        instance: context.shared().instance,
        generation: known.generation,
    };
    result.encode()
}

/// Completes a device's throttled registration, if any.
pub(crate) fn admit_waiting(context: &mut OwnerContext<'_>, account: &mut Account, device: DeviceId) {
    let waiting = account.devices.get_mut(&device).and_then(|known| known.waiting.take());
    if let Some(registration) = waiting {
        register(context, account, &registration);
    }
}

/// Cancels the throttled registration of a closing connection.
pub(crate) fn withdraw(account: &mut Account, device: DeviceId, from: Address) {
    if let Some(known) = account.devices.get_mut(&device)
        && known.waiting.as_ref().is_some_and(|waiting| waiting.at == from)
    {
        known.waiting = None;
    }
}
