//! Tracks unsaved changes of device state, to retry failed saves (`docs/reference/protocol-devices.md` §5).
//!
//! Only the newest change per device and field is kept. An account keeps at most `devices_max` changes, however long
//! the database is down, and has one retry timer.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::store::accounts::ids::DeviceId;
use crate::store::accounts::rows::DeviceStateChange;

use super::super::mail::Address;

/// Identifies a change that is being saved.
#[derive(Debug, Clone)]
pub(crate) struct ChangeTicket {
    /// The device that changed.
    pub device: DeviceId,
    /// The field that changed.
    field: u8,
    /// A serial number within the account.
    number: u64,
    /// The change makes the device invisible.
    pub(crate) hides: bool,
    /// The sender, and the frame to broadcast after saving.
    pub(crate) announcement: Option<(Address, Arc<Vec<u8>>)>,
}

#[derive(Debug)]
struct UnsavedChange {
    number: u64,
    change: DeviceStateChange,
    /// Saving failed, and no retry is in flight.
    needs_retry: bool,
    /// The change was broadcast before it was saved.
    is_broadcast: bool,
}

/// An account's unsaved changes.
#[derive(Debug, Default)]
pub(crate) struct UnsavedChanges {
    /// By device and field.
    kept: BTreeMap<(DeviceId, u8), UnsavedChange>,
    next: u64,
    /// The retry timer is set.
    will_retry: bool,
    /// The last save failed, so new changes are broadcast before they are saved.
    is_failing: bool,
}

const fn changed_field_index(change: &DeviceStateChange) -> u8 {
    match change {
        DeviceStateChange::Visible(_) => 0,
        DeviceStateChange::ProjectDirectory(_) => 1,
        DeviceStateChange::Presence(..) => 2,
    }
}

impl UnsavedChanges {
    /// Records a change that is about to be saved. Above `kept_max` changes, a failed save is not retried.
    pub(crate) fn begin_save(
        &mut self,
        device: DeviceId,
        change: DeviceStateChange,
        announcement: Option<(Address, Arc<Vec<u8>>)>,
        kept_max: usize,
    ) -> ChangeTicket {
        self.next += 1;
        let number = self.next;
        let field = changed_field_index(&change);
        let hides = change == DeviceStateChange::Visible(false);
        if self.kept.len() < kept_max || self.kept.contains_key(&(device, field)) {
            self.kept.insert(
                (device, field),
                UnsavedChange { number, change, needs_retry: false, is_broadcast: self.is_failing },
            );
        }
        ChangeTicket { device, field, number, hides, announcement }
    }

    /// Returns whether the last save failed.
    #[must_use]
    pub(crate) const fn is_failing(&self) -> bool {
        self.is_failing
    }

    /// Removes a change that was saved, or whose device does not exist.
    pub(crate) fn finish_save(&mut self, ticket: &ChangeTicket) {
        self.is_failing = false;
        let key = (ticket.device, ticket.field);
        if self.kept.get(&key).is_some_and(|kept| kept.number == ticket.number) {
            self.kept.remove(&key);
        }
    }

    /// Returns whether a newer value was already broadcast, which happens when saves fail.
    #[must_use]
    pub(crate) fn is_outdated(&self, ticket: &ChangeTicket) -> bool {
        let kept = self.kept.get(&(ticket.device, ticket.field));
        kept.is_some_and(|kept| kept.is_broadcast && kept.number > ticket.number)
    }

    /// Records a failed save. Returns whether the caller must set the retry timer.
    pub(crate) fn record_failed_save(&mut self, ticket: &ChangeTicket) -> bool {
        self.is_failing = true;
        let kept = self.kept.get_mut(&(ticket.device, ticket.field));
        let Some(kept) = kept.filter(|kept| kept.number == ticket.number) else { return false };
        kept.needs_retry = true;
        kept.is_broadcast = true;
        !std::mem::replace(&mut self.will_retry, true)
    }

    /// Returns up to `most` failed changes, and marks them as in flight.
    pub(crate) fn retry(&mut self, most: usize) -> Vec<(ChangeTicket, DeviceStateChange)> {
        let again = |(&(device, field), kept): (&(DeviceId, u8), &mut UnsavedChange)| {
            let ticket = ChangeTicket { device, field, number: kept.number, hides: false, announcement: None };
            std::mem::take(&mut kept.needs_retry).then(|| (ticket, kept.change.clone()))
        };
        let tried = self.kept.iter_mut().filter_map(again).take(most).collect();
        self.will_retry = self.kept.values().any(|kept| kept.needs_retry);
        tried
    }

    /// Returns whether failed changes await a retry.
    #[must_use]
    pub(crate) const fn will_retry(&self) -> bool {
        self.will_retry
    }

    /// Returns whether all changes are saved.
    #[cfg(test)]
    pub(crate) fn is_empty(&self) -> bool {
        self.kept.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;

    #[test]
    fn the_newest_value_is_retried_until_it_is_saved() {
        let mut changes = UnsavedChanges::default();
        let device = DeviceId(Uuid::nil());
        let begin = |changes: &mut UnsavedChanges, visible| {
            changes.begin_save(device, DeviceStateChange::Visible(visible), None, 1)
        };
        let first = begin(&mut changes, true);
        let second = begin(&mut changes, false);
        assert!(!changes.record_failed_save(&first), "a newer change is still in flight");
        assert!(changes.record_failed_save(&second) && changes.is_outdated(&first) && !changes.is_outdated(&second));
        let (again, change) = changes.retry(9).pop().unwrap();
        assert_eq!(change, DeviceStateChange::Visible(false));
        assert!(changes.retry(9).is_empty() && !changes.is_empty());
        changes.finish_save(&first);
        assert!(!changes.is_empty());
        changes.finish_save(&again);
        assert!(changes.is_empty());
    }
}
