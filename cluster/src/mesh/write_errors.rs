//! Publishes which of a node's stores cannot write.

use std::fmt::Display;

use super::Mesh;

impl Mesh {
    /// Records the outcome of a write to `store`. From a failure until the next success, the node's
    /// record carries the error. Only those two transitions are logged and published.
    pub fn report_write<T, E: Display>(&self, store: &str, result: &Result<T, E>) {
        if self.local_record().write_errors.contains_key(store) == result.is_err() {
            return;
        }

        // The record has a size limit, and an object store's error may quote a whole response.
        let error = result.as_ref().err();
        let error = error.map(|error| format!("{:.400}", error.to_string()));
        match &error {
            Some(error) => tracing::error!(store, %error, "a store cannot write"),
            None => tracing::info!(store, "a store can write again"),
        }

        let published = self.publish(|record| {
            match error {
                Some(error) => record.write_errors.insert(store.to_owned(), error),
                None => record.write_errors.remove(store),
            };
        });
        if let Err(error) = published {
            tracing::error!(store, %error, "failed to publish the state of a store");
        }
    }
}
