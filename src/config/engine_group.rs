//! Parses and checks the settings of an engine that spans machines.

use super::layers::parse_setting;
use super::parsers::{GROUP_NAME, GROUP_RANK, GROUP_SIZE, Optional};
use super::{ConfigError, Key, MergedSettings, require};

/// The values of `--engine-group`, `--engine-group-size` and `--engine-group-rank`.
#[derive(Debug)]
pub(crate) struct GroupSettings {
    pub(crate) name: String,
    pub(crate) size: u16,
    pub(crate) rank: Option<u16>,
}

impl GroupSettings {
    /// Parses only these settings, which are needed before an engine command completes the others.
    pub(crate) fn parse(merged: &MergedSettings) -> Result<Option<Self>, ConfigError> {
        let name = parse_setting(merged, Key::engine_group, &Optional(GROUP_NAME))?;
        let size = parse_setting(merged, Key::engine_group_size, &Optional(GROUP_SIZE))?;
        let rank = parse_setting(merged, Key::engine_group_rank, &Optional(GROUP_RANK))?;

        match (name, size, rank) {
            (None, None, None) => Ok(None),
            (Some(name), Some(size), rank) => {
                require(
                    rank.is_none_or(|rank| rank < size),
                    "--engine-group-rank must be less than --engine-group-size",
                )?;
                Ok(Some(Self { name, size, rank }))
            }
            _ => Err(ConfigError::Constraint(
                "an engine group requires both --engine-group NAME and --engine-group-size N",
            )),
        }
    }
}
