//! The runtime of every application actor, whether it is spawned or keyed.
//!
//! An actor is a [`mailbox`] and one task, which runs one [`activation`] after another: an
//! instance of the user's [`Actor`](definition::Actor), from its constructor until it stops. The
//! [`run_loop`] gives the activation one request or reminder at a time, which is a *turn*.
//!
//! - **Owns** the actor's value, its timers and its view of the saved state.
//! - **Messages** are [envelopes](envelope): a call, a streaming call or a one-way message. A
//!   durable actor responds only once its state is saved, and an error rolls the state back. A call
//!   that the running turn itself waits for is refused as a cycle.
//! - **Bounds:** 1,024 queued requests, 1,024 timers, and the handler timeout for each turn.
//! - **A restart loses** the running request, the value, its timers and its messages to itself. It
//!   follows a panic, a timeout or a failed save. The mailbox outlives the activation, so queued
//!   requests go to the next one, as do the saved state and the reminders.
//!
//! The two kinds differ in where the actor lives, and in what starts its activations:
//!
//! | | [Spawned](spawned) | [Keyed](crate::keyed) |
//! |---|---|---|
//! | Address | A node and a name | A kind and a key |
//! | Lives | Pinned to that node | On the key's owner, which can change |
//! | Starts | When spawned, and then by its restart policy | With a request or a due reminder |
//! | Idle and handler timeouts | None | Set by its host |
//! | Saved state | None | Optional |

pub(crate) mod activation;
mod checkpoint;
pub(crate) mod definition;
pub(crate) mod envelope;
pub(crate) mod mailbox;
pub(crate) mod persistence;
pub(crate) mod read_only;
pub(crate) mod reminders;
pub(crate) mod run_loop;
pub(crate) mod spawned;
pub(crate) mod spec;
pub(crate) mod turn_status;
