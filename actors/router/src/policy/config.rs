//! Policy presets and configuration parsing.
//!
//! ```toml
//! [policy]
//! name = "starling" # the preset
//! # Optional. Filters add to the built-in ones; scorers and picker replace the preset's.
//! filters = [{ name = "labels", selector = "!spot" }, { name = "topology", label = "zone", prefer = true }]
//! scorers = [{ name = "latency" }, { name = "topology", weight = 5.0 }]
//! picker = { name = "softmin", temperature = 0.1 }
//! ```

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use strum::IntoStaticStr;

use super::affinity::Affinity;
use super::params::take_list;
use super::{
    AffinityScorer, BalancedPicker, BatchUtilizationScorer, ConstraintFilter, DynamoScorer,
    ExclusionFilter, Filter, KvCapacityFilter, KvUtilizationScorer, LabelFilter, LatencyScorer,
    LoadScorer, LowestCostPicker, Params, Picker, PinnedWorkerFilter, Policy, PolicyError,
    PowerOfTwoChoices, PrefixMissScorer, Random, RoundRobin, Scorer, Softmin, Table,
    TopologyFilter, TopologyScorer, Value,
};

/// A built-in policy preset.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize, IntoStaticStr,
)]
#[strum(serialize_all = "kebab-case")]
#[serde(rename_all = "kebab-case")]
pub enum PolicyName {
    /// Lowest predicted latency cost in milliseconds.
    #[default]
    Starling,
    /// NVIDIA Dynamo's published cost in blocks.
    Dynamo,
    /// The least recently selected worker.
    RoundRobin,
    /// A uniformly random worker.
    Random,
    /// Power of two choices: the less loaded of two random workers.
    P2c,
    /// The worker with the fewest in-flight sequences.
    LeastLoaded,
    /// Sticky by session while the worker is not overloaded.
    Session,
    /// Sticky by prompt prefix while the worker is not overloaded.
    PrefixHash,
}

impl PolicyName {
    /// All presets.
    pub const ALL: [Self; 8] = [
        Self::Starling,
        Self::Dynamo,
        Self::RoundRobin,
        Self::Random,
        Self::P2c,
        Self::LeastLoaded,
        Self::Session,
        Self::PrefixHash,
    ];

    /// Returns the name used in configuration.
    pub fn as_str(self) -> &'static str {
        self.into()
    }

    /// Returns the names of the preset's scorer, if any, and picker.
    const fn components(self) -> (Option<&'static str>, &'static str) {
        match self {
            Self::Starling => (Some("latency"), "balanced"),
            Self::Dynamo => (Some("dynamo"), "lowest"),
            Self::RoundRobin => (None, "round-robin"),
            Self::Random => (None, "random"),
            Self::P2c => (Some("load"), "p2c"),
            Self::LeastLoaded => (Some("load"), "lowest"),
            Self::Session => (Some("session"), "lowest"),
            Self::PrefixHash => (Some("prefix-hash"), "lowest"),
        }
    }
}

impl FromStr for PolicyName {
    type Err = PolicyError;

    fn from_str(text: &str) -> Result<Self, PolicyError> {
        let found = Self::ALL.into_iter().find(|name| name.as_str() == text);
        let known = Self::ALL.iter().map(|name| name.as_str());
        found.ok_or_else(|| PolicyError::unknown("policy.name", "policy", text, known))
    }
}

/// The configuration of one filter, scorer or picker.
#[derive(Debug, Clone, PartialEq)]
pub struct ComponentConfig {
    /// The name of a built-in or custom component.
    pub name: String,
    /// The cost multiplier of a scorer; finite and nonzero.
    pub weight: f64,
    /// Component-specific settings.
    pub settings: Table,
}

impl ComponentConfig {
    /// Returns a component with default settings and weight 1.
    pub fn named(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            weight: 1.0,
            settings: Table::new(),
        }
    }

    /// Parses a bare name or a table with a `name` key.
    fn parse(path: &str, value: Value, has_weight: bool) -> Result<Self, PolicyError> {
        let mut settings = match value {
            Value::String(name) => return Ok(Self::named(&name)),
            Value::Table(table) => table,
            _ => {
                let reason = "must be a name, or a table such as { name = \"load\" }";
                return Err(PolicyError::new(path, reason));
            }
        };

        let invalid = |key: &str, reason: &str| PolicyError::new(format!("{path}.{key}"), reason);
        let name = match settings.remove("name") {
            Some(Value::String(name)) => name,
            Some(_) => return Err(invalid("name", "must be a string")),
            None => return Err(invalid("name", "is missing")),
        };

        let weight = match settings.remove("weight").filter(|_| has_weight) {
            None => 1.0,
            Some(Value::Float(weight)) => weight,
            Some(Value::Int(weight)) => weight as f64,
            Some(_) => f64::NAN,
        };
        if !weight.is_finite() || weight == 0.0 {
            return Err(invalid("weight", "must be a finite number that is not 0"));
        }

        Ok(Self {
            name,
            weight,
            settings,
        })
    }

    /// Instantiates the component. Custom components take precedence over built-in ones.
    fn build<T: ?Sized>(
        &self,
        path: &str,
        kind: &str,
        builtins: &[BuiltinComponent<T>],
        custom: &BTreeMap<String, Arc<ComponentFactory<T>>>,
    ) -> Result<Box<T>, PolicyError> {
        let mut params = Params::new(path, self.settings.clone());
        let instance = if let Some(factory) = custom.get(&self.name) {
            factory(&mut params)?
        } else if let Some((_, factory)) = builtins.iter().find(|(name, _)| *name == self.name) {
            factory(&mut params)?
        } else {
            let builtin_names = builtins.iter().map(|(name, _)| *name);
            let known = builtin_names.chain(custom.keys().map(String::as_str));
            let key = format!("{path}.name");
            return Err(PolicyError::unknown(key, kind, &self.name, known));
        };
        params.finish()?;
        Ok(instance)
    }
}

/// The `[policy]` configuration section.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(try_from = "Table")]
pub struct PolicyConfig {
    /// The preset.
    pub name: PolicyName,
    /// Filters added to the built-in ones.
    pub filters: Vec<ComponentConfig>,
    /// Scorers instead of the preset's.
    pub scorers: Vec<ComponentConfig>,
    /// A picker instead of the preset's.
    pub picker: Option<ComponentConfig>,
    /// Components registered by the application.
    pub custom: CustomComponents,
}

impl TryFrom<Table> for PolicyConfig {
    type Error = PolicyError;

    fn try_from(table: Table) -> Result<Self, PolicyError> {
        let mut params = Params::new("policy", table);
        let name = match params.string("name")? {
            Some(name) => name.parse()?,
            None => PolicyName::default(),
        };

        let parse_list = |params: &mut Params, key: &'static str, has_weight: bool| {
            let numbered = take_list(params, key)?.into_iter().enumerate();
            numbered
                .map(|(index, value)| {
                    ComponentConfig::parse(&format!("policy.{key}[{index}]"), value, has_weight)
                })
                .collect::<Result<Vec<_>, _>>()
        };

        let filters: Vec<ComponentConfig> = parse_list(&mut params, "filters", false)?;
        let scorers: Vec<ComponentConfig> = parse_list(&mut params, "scorers", true)?;
        let picker = params
            .take("picker")
            .map(|value| ComponentConfig::parse("policy.picker", value, false))
            .transpose()?;

        params.finish()?;
        Ok(Self {
            name,
            filters,
            scorers,
            picker,
            custom: CustomComponents::default(),
        })
    }
}

type ComponentFactory<T> = dyn Fn(&mut Params) -> Result<Box<T>, PolicyError> + Send + Sync;

type BuiltinComponent<T> = (&'static str, fn(&mut Params) -> Result<Box<T>, PolicyError>);

/// Application-defined filters and scorers, by name.
#[derive(Clone, Default)]
pub struct CustomComponents {
    filters: BTreeMap<String, Arc<ComponentFactory<dyn Filter>>>,
    scorers: BTreeMap<String, Arc<ComponentFactory<dyn Scorer>>>,
}

impl fmt::Debug for CustomComponents {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set()
            .entries(self.filters.keys())
            .entries(self.scorers.keys())
            .finish()
    }
}

impl PartialEq for CustomComponents {
    /// Compares only the registered names.
    fn eq(&self, other: &Self) -> bool {
        self.filters.keys().eq(other.filters.keys()) && self.scorers.keys().eq(other.scorers.keys())
    }
}

const DEFAULT_PREFIX_BLOCKS: u32 = 16;

const FILTERS: &[BuiltinComponent<dyn Filter>] = &[
    ("labels", |params| {
        Ok(Box::new(LabelFilter::from_params(params)?))
    }),
    ("topology", |params| {
        Ok(Box::new(TopologyFilter::from_params(params)?))
    }),
];

const SCORERS: &[BuiltinComponent<dyn Scorer>] = &[
    ("latency", |params| {
        Ok(Box::new(LatencyScorer::from_params(params)?))
    }),
    ("dynamo", |params| {
        Ok(Box::new(DynamoScorer::from_params(params)?))
    }),
    ("load", |_| Ok(Box::new(LoadScorer))),
    ("batch-utilization", |_| {
        Ok(Box::new(BatchUtilizationScorer))
    }),
    ("kv", |_| Ok(Box::new(KvUtilizationScorer))),
    ("prefix", |_| Ok(Box::new(PrefixMissScorer))),
    ("topology", |params| {
        Ok(Box::new(TopologyScorer::from_params(params)?))
    }),
    ("session", |params| {
        let hard = params.boolean("hard")?;
        let affinity = Affinity::Session { hard };
        Ok(Box::new(AffinityScorer::new(affinity, params)?))
    }),
    ("prefix-hash", |params| {
        let blocks = params.integer("blocks", 1..=1024, DEFAULT_PREFIX_BLOCKS)? as usize;
        let affinity = Affinity::Prefix { blocks };
        Ok(Box::new(AffinityScorer::new(affinity, params)?))
    }),
];

const PICKERS: &[BuiltinComponent<dyn Picker>] = &[
    ("balanced", |params| {
        let defaults = BalancedPicker::default();
        Ok(Box::new(BalancedPicker {
            tolerance: params.number("tolerance", 0.0..=1.0, defaults.tolerance)?,
            tolerance_ms: params.number("tolerance-ms", 0.0..=60_000.0, defaults.tolerance_ms)?,
        }))
    }),
    ("lowest", |_| Ok(Box::new(LowestCostPicker))),
    ("softmin", |params| {
        Ok(Box::new(Softmin::from_params(params)?))
    }),
    ("p2c", |_| Ok(Box::new(PowerOfTwoChoices))),
    ("round-robin", |_| Ok(Box::new(RoundRobin))),
    ("random", |_| Ok(Box::new(Random))),
];

impl PolicyConfig {
    /// Returns the configuration of a preset.
    pub fn named(name: PolicyName) -> Self {
        Self {
            name,
            ..Self::default()
        }
    }

    /// Registers a custom scorer, overriding any built-in scorer of the same name.
    #[must_use]
    pub fn with_scorer<S: Scorer + 'static>(
        mut self,
        name: &str,
        factory: impl Fn(&mut Params) -> Result<S, PolicyError> + Send + Sync + 'static,
    ) -> Self {
        let boxed = move |params: &mut Params| Ok(Box::new(factory(params)?) as Box<dyn Scorer>);
        self.custom.scorers.insert(name.to_owned(), Arc::new(boxed));
        self
    }

    /// Registers a custom filter, overriding any built-in filter of the same name.
    #[must_use]
    pub fn with_filter<F: Filter + 'static>(
        mut self,
        name: &str,
        factory: impl Fn(&mut Params) -> Result<F, PolicyError> + Send + Sync + 'static,
    ) -> Self {
        let boxed = move |params: &mut Params| Ok(Box::new(factory(params)?) as Box<dyn Filter>);
        self.custom.filters.insert(name.to_owned(), Arc::new(boxed));
        self
    }

    /// Returns the preset's name, or `composed` if its scorers or picker are overridden.
    pub fn label(&self) -> &'static str {
        if self.scorers.is_empty() && self.picker.is_none() {
            self.name.as_str()
        } else {
            "composed"
        }
    }

    /// Instantiates the policy.
    ///
    /// # Errors
    /// Fails on an unknown component or an invalid setting.
    pub fn build(&self) -> Result<Policy, PolicyError> {
        let (scorer, picker) = self.name.components();
        let mut filters: Vec<Box<dyn Filter>> = vec![
            Box::new(ExclusionFilter),
            Box::new(PinnedWorkerFilter::default()),
            Box::new(ConstraintFilter::default()),
            Box::new(KvCapacityFilter::default()),
        ];
        for (index, component) in self.filters.iter().enumerate() {
            let path = format!("policy.filters[{index}]");
            filters.push(component.build(&path, "filter", FILTERS, &self.custom.filters)?);
        }

        let preset = scorer
            .filter(|_| self.scorers.is_empty())
            .map(ComponentConfig::named);
        let mut scorers = Vec::new();
        for (index, component) in preset.iter().chain(&self.scorers).enumerate() {
            let path = format!("policy.scorers[{index}]");
            let instance = component.build(&path, "scorer", SCORERS, &self.custom.scorers)?;
            scorers.push((component.weight, instance));
        }

        // The `balanced` picker's tolerance is in milliseconds, so it is the default only with the
        // `latency` scorer.
        let uses_latency_cost =
            self.scorers.is_empty() || self.scorers.iter().any(|scorer| scorer.name == "latency");
        let picker = ComponentConfig::named(if uses_latency_cost { picker } else { "lowest" });
        let picker = self.picker.as_ref().unwrap_or(&picker);

        Ok(Policy {
            name: self.label(),
            filters,
            scorers,
            picker: picker.build("policy.picker", "picker", PICKERS, &BTreeMap::new())?,
        })
    }
}
