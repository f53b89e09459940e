//! Reference counting for driver resources that a process may hold only once.
//!
//! Resources are created and destroyed under one lock. With a map of `Weak` pointers, a thread
//! could create a resource again while another is still destroying it, which the driver rejects.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use parking_lot::Mutex;

/// Process-wide table of shared resources.
pub(crate) struct Registry<K, V>(Mutex<BTreeMap<K, Counted<V>>>);

struct Counted<V> {
    resource: V,
    references: usize,
}

impl<K: Ord + Copy, V> Registry<K, V> {
    pub(crate) const fn new() -> Self {
        Self(Mutex::new(BTreeMap::new()))
    }

    /// Returns a reference to the resource for `key`, creating the resource if there is none.
    pub(crate) fn acquire<E>(
        &'static self,
        key: K,
        create: impl FnOnce() -> Result<V, E>,
    ) -> Result<ResourceRef<K, V>, E> {
        match self.0.lock().entry(key) {
            Entry::Occupied(entry) => entry.into_mut().references += 1,
            Entry::Vacant(entry) => {
                entry.insert(Counted {
                    resource: create()?,
                    references: 1,
                });
            }
        }
        Ok(ResourceRef {
            registry: self,
            key,
        })
    }
}

/// Keeps a resource alive. Dropping the last reference destroys the resource.
pub(crate) struct ResourceRef<K: Ord + Copy + 'static, V: 'static> {
    registry: &'static Registry<K, V>,
    key: K,
}

impl<K: Ord + Copy, V> ResourceRef<K, V> {
    pub(crate) fn with<T>(&self, read: impl FnOnce(&V) -> T) -> T {
        read(&self.registry.0.lock()[&self.key].resource)
    }
}

impl<K: Ord + Copy, V> Drop for ResourceRef<K, V> {
    fn drop(&mut self) {
        if let Entry::Occupied(mut entry) = self.registry.0.lock().entry(self.key) {
            entry.get_mut().references -= 1;
            if entry.get().references == 0 {
                entry.remove();
            }
        }
    }
}
