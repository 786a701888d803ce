//! Shares queues fairly between tenants. A tenant is usually an account.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use uuid::Uuid;

/// Returns whether a tenant that holds `held` units of a resource may take more while `free` units are left.
///
/// A single tenant can take four fifths. Each further busy tenant lowers the limit for all of them, so capacity
/// remains for tenants that hold little.
pub(crate) const fn is_within_fair_share(held: usize, free: usize) -> bool {
    held < free.saturating_mul(4)
}

/// A queue that serves tenants round-robin, and each tenant's items in order.
#[derive(Debug)]
pub(crate) struct FairQueue<T> {
    tenants: BTreeMap<Uuid, TenantQueue<T>>,
    /// The tenants in the order in which they are served.
    order: BTreeMap<u64, Uuid>,
    /// Each tenant's weight and position in `order`.
    by_weight: BTreeSet<(usize, u64)>,
    next_position: u64,
    weight: usize,
}

#[derive(Debug)]
struct TenantQueue<T> {
    items: VecDeque<(T, usize)>,
    weight: usize,
    position: u64,
}

impl<T> Default for FairQueue<T> {
    fn default() -> Self {
        Self {
            tenants: BTreeMap::new(),
            order: BTreeMap::new(),
            by_weight: BTreeSet::new(),
            next_position: 0,
            weight: 0,
        }
    }
}

impl<T> FairQueue<T> {
    /// Appends an item to its tenant's queue.
    pub(crate) fn push(&mut self, tenant: Uuid, item: T, weight: usize) {
        self.insert(tenant, weight, |items| items.push_back((item, weight)));
    }

    /// Puts an item before its tenant's other items.
    pub(super) fn push_front(&mut self, tenant: Uuid, item: T, weight: usize) {
        self.insert(tenant, weight, |items| items.push_front((item, weight)));
    }

    fn insert(&mut self, tenant: Uuid, weight: usize, add: impl FnOnce(&mut VecDeque<(T, usize)>)) {
        self.next_position += 1;
        let empty = TenantQueue { items: VecDeque::new(), weight: 0, position: self.next_position };
        let mut queue = self.take_tenant_queue(tenant).unwrap_or(empty);
        add(&mut queue.items);
        queue.weight += weight;
        self.insert_tenant_queue(tenant, queue);
    }

    /// Removes the next item.
    pub(crate) fn pop(&mut self) -> Option<T> {
        self.pop_ready(|_| true)
    }

    /// Removes the next item that is ready, and sends its tenant to the back of the line.
    pub(crate) fn pop_ready(&mut self, is_ready: impl Fn(&T) -> bool) -> Option<T> {
        let (tenant, index) = self.order.values().find_map(|tenant| {
            Some((*tenant, self.tenants.get(tenant)?.items.iter().position(|(item, _)| is_ready(item))?))
        })?;
        self.next_position += 1;
        self.remove(tenant, index, self.next_position)
    }

    /// Removes the next item that is ready and is its tenant's first. The search begins at the position `from`, and
    /// advances it past the tenants that are not ready.
    pub(super) fn pop_front_from(&mut self, from: &mut u64, is_ready: impl Fn(&T) -> bool) -> Option<T> {
        let (position, tenant) = self.order.range(*from..).find_map(|(position, tenant)| {
            let (first, _) = self.tenants.get(tenant)?.items.front()?;
            is_ready(first).then_some((*position, *tenant))
        })?;

        *from = position;
        self.next_position += 1;
        self.remove(tenant, 0, self.next_position)
    }

    /// Removes the first item of the heaviest tenant if the total weight exceeds `weight_max`.
    pub(crate) fn evict_if_over_limit(&mut self, weight_max: usize) -> Option<T> {
        self.evict_preferring_expendable_items(weight_max, |_| true)
    }

    /// Like [`Self::evict_if_over_limit`], but removes the tenant's first expendable item, if it has one.
    pub(crate) fn evict_preferring_expendable_items(
        &mut self,
        weight_max: usize,
        is_expendable: impl Fn(&T) -> bool,
    ) -> Option<T> {
        if self.weight <= weight_max {
            return None;
        }

        let (_, position) = *self.by_weight.last()?;
        let tenant = *self.order.get(&position)?;
        let index = self.tenants.get(&tenant)?.items.iter().position(|(item, _)| is_expendable(item));
        self.remove(tenant, index.unwrap_or(0), position)
    }

    /// Returns the total weight of all items.
    pub(crate) const fn total_weight(&self) -> usize {
        self.weight
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.tenants.is_empty()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &T> {
        self.tenants.values().flat_map(|queue| &queue.items).map(|(item, _)| item)
    }

    fn remove(&mut self, tenant: Uuid, index: usize, next_position: u64) -> Option<T> {
        let mut queue = self.take_tenant_queue(tenant)?;
        let (item, weight) = queue.items.remove(index)?;
        queue.weight -= weight;
        queue.position = next_position;
        self.insert_tenant_queue(tenant, queue);
        Some(item)
    }

    fn take_tenant_queue(&mut self, tenant: Uuid) -> Option<TenantQueue<T>> {
        let queue = self.tenants.remove(&tenant)?;
        self.order.remove(&queue.position);
        self.by_weight.remove(&(queue.weight, queue.position));
        self.weight -= queue.weight;
        Some(queue)
    }

    fn insert_tenant_queue(&mut self, tenant: Uuid, queue: TenantQueue<T>) {
        if !queue.items.is_empty() {
            self.order.insert(queue.position, tenant);
            self.by_weight.insert((queue.weight, queue.position));
            self.weight += queue.weight;
            self.tenants.insert(tenant, queue);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tenants_are_served_round_robin_and_eviction_takes_from_the_largest_queue() {
        let mut queue = FairQueue::default();
        for (tenant, item) in [(3, "c1"), (1, "a1"), (1, "a2"), (1, "a3"), (1, "a4"), (2, "b1"), (2, "b2")] {
            queue.push(Uuid::from_u128(tenant), item, 10);
        }
        assert_eq!([queue.evict_if_over_limit(60), queue.evict_if_over_limit(60)], [Some("a1"), None]);
        assert_eq!(std::iter::from_fn(|| queue.pop()).collect::<Vec<_>>(), ["c1", "a2", "b1", "a3", "b2", "a4"]);
        assert_eq!((queue.total_weight(), queue.order.len(), queue.by_weight.len()), (0, 0, 0));
    }
}
