//! Event queue ordered by virtual time, with FIFO order on ties.

use std::cmp::Ordering;
use std::collections::BinaryHeap;

use super::Micros;

#[derive(Debug)]
pub(super) struct EventQueue<E> {
    heap: BinaryHeap<Entry<E>>,
    last_seq: u64,
}

#[derive(Debug)]
struct Entry<E> {
    at: Micros,
    order: u64,
    event: E,
}

impl<E> Entry<E> {
    fn key(&self) -> (Micros, u64) {
        (self.at, self.order)
    }
}

// Reversed, because `BinaryHeap` is a max-heap.
impl<E> Ord for Entry<E> {
    fn cmp(&self, other: &Self) -> Ordering {
        other.key().cmp(&self.key())
    }
}

impl<E> PartialOrd for Entry<E> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl<E> PartialEq for Entry<E> {
    fn eq(&self, other: &Self) -> bool {
        self.key() == other.key()
    }
}

impl<E> Eq for Entry<E> {}

impl<E> EventQueue<E> {
    pub(super) fn with_capacity(events: usize) -> Self {
        Self {
            heap: BinaryHeap::with_capacity(events),
            last_seq: 0,
        }
    }

    pub(super) fn push(&mut self, at: Micros, event: E) {
        self.last_seq += 1;
        self.heap.push(Entry {
            at,
            order: self.last_seq,
            event,
        });
    }

    /// Pops the earliest event due at or before `until`.
    pub(super) fn pop_due(&mut self, until: Micros) -> Option<(Micros, E)> {
        if self.heap.peek()?.at > until {
            return None;
        }
        self.heap.pop().map(|entry| (entry.at, entry.event))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pops_by_time_then_insertion_order() {
        let mut queue = EventQueue::with_capacity(4);
        for (at, event) in [(5, 'c'), (1, 'a'), (5, 'd'), (2, 'b')] {
            queue.push(at, event);
        }
        let order: Vec<char> = std::iter::from_fn(|| queue.pop_due(5))
            .map(|(_, event)| event)
            .collect();
        assert_eq!(order, ['a', 'b', 'c', 'd']);
        queue.push(9, 'e');
        assert_eq!(queue.pop_due(8), None);
    }
}
