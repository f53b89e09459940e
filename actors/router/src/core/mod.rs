//! The routing state machine.

pub mod dispatch;
pub mod model_registry;
pub mod model_router;
pub mod decision;
