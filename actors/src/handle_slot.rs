//! Holds the running actor's handle for endpoints that outlive actor restarts.
//!
//! The actor's state owns a [`SlotGuard`], so the slot empties however the actor exits. New streams
//! then fail with `Unavailable` instead of waiting.

use std::sync::Arc;

use arc_swap::ArcSwapOption;

#[derive(Debug)]
pub(crate) struct HandleSlot<T> {
    handle: ArcSwapOption<T>,
}

impl<T> Default for HandleSlot<T> {
    fn default() -> Self {
        Self {
            handle: ArcSwapOption::empty(),
        }
    }
}

impl<T> HandleSlot<T> {
    /// Returns the current handle, or `None` if the actor is not running.
    pub(crate) fn get(&self) -> Option<Arc<T>> {
        self.handle.load_full()
    }

    /// Publishes `handle` until the guard is dropped or another handle is installed.
    pub(crate) fn install(self: &Arc<Self>, handle: Arc<T>) -> SlotGuard<T> {
        self.handle.store(Some(handle.clone()));
        SlotGuard {
            slot: self.clone(),
            handle,
        }
    }
}

/// Clears the slot on drop, unless a newer handle has been installed.
#[derive(Debug)]
pub(crate) struct SlotGuard<T> {
    slot: Arc<HandleSlot<T>>,
    handle: Arc<T>,
}

impl<T> Drop for SlotGuard<T> {
    fn drop(&mut self) {
        let installed = Some(self.handle.clone());
        self.slot.handle.compare_and_swap(&installed, None);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stale_guard_does_not_clear_newer_handle() {
        let slot = Arc::new(HandleSlot::default());
        let first = slot.install(Arc::new(1));
        let second = slot.install(Arc::new(2));
        drop(first);
        assert_eq!(slot.get().as_deref(), Some(&2));
        drop(second);
        assert_eq!(slot.get(), None);
    }
}
