//! What is served: models, their weights, adapters and aliases, and the state that operators want.

pub mod adapters;
pub mod aliases;
pub mod desired_state;
pub mod model;
pub mod version_selection;
pub mod weights;
