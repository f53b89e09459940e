//! Compares wire formats with the fixtures of every release that can share a cluster with this one.
//! Formats that outlive a process have [frozen samples](stored_sample) instead.
//!
//! A test lists samples in a [`Fixtures`] group. `wire/VERSION/GROUP.txt` holds what that
//! release wrote for each sample, as `NAME HEX` lines. With `UPDATE_GOLDEN=1`, the test rewrites
//! the file of the current version and still checks the others.
//!
//! Messages are given as JSON, so adding a `#[serde(default)]` field changes no sample. Give the
//! fields of a sample distinct values, so that reordering them changes the encoding. Never edit a
//! released sample: cover a new field or variant with a new one.
#![forbid(unsafe_code)]

mod stored;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use rmpv::Value;
use serde::Serialize;
use serde::de::DeserializeOwned;
pub use serde_json::{Value as Json, json};
pub use stored::stored_sample;

const RELEASES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/wire");

/// Encoded samples by name.
type Samples = BTreeMap<String, Vec<u8>>;

/// One group of samples. Its methods panic on an incompatible change.
#[derive(Debug)]
pub struct Fixtures {
    /// The samples in each release's file.
    releases: Vec<(PathBuf, Samples)>,
    current: Samples,
    is_updating: bool,
}

impl Fixtures {
    /// Checks the samples that `list_samples` adds against the files named `group`.
    pub fn check(group: &str, list_samples: impl FnOnce(&mut Self)) {
        let file_name = format!("{group}.txt");
        let current_dir = Path::new(RELEASES).join(env!("CARGO_PKG_VERSION"));
        let current_file = current_dir.join(&file_name);
        let is_updating = std::env::var_os("UPDATE_GOLDEN").is_some();

        let releases = fs::read_dir(RELEASES)
            .expect("failed to list the releases")
            .map(|dir| dir.expect("failed to list the releases").path())
            .map(|dir| dir.join(&file_name))
            .filter(|file| file.exists() && !(is_updating && *file == current_file))
            .map(|file| (file.clone(), read_samples(&file)))
            .collect();

        let mut fixtures = Self {
            releases,
            current: Samples::new(),
            is_updating,
        };
        list_samples(&mut fixtures);

        for (file, samples) in &fixtures.releases {
            for name in samples.keys() {
                let is_listed = fixtures.current.contains_key(name);
                assert!(is_listed, "{name} of {} was removed", file.display());
            }
        }

        if is_updating {
            fs::create_dir_all(current_dir).expect("failed to create the release directory");
            let line = |(name, bytes): (&String, _)| format!("{name} {}\n", hex::encode(bytes));
            let text: String = fixtures.current.iter().map(line).collect();
            fs::write(current_file, text).expect("failed to write the fixtures");
        }
    }

    /// Adds a message that is encoded with fields by position, and returns its value.
    pub fn positional<T>(&mut self, name: &str, sample: Json) -> T
    where
        T: Serialize + DeserializeOwned,
    {
        self.message(name, sample, rmp_serde::to_vec::<T>)
    }

    /// Adds a message that is encoded with field names, and returns its value.
    pub fn named<T>(&mut self, name: &str, sample: Json) -> T
    where
        T: Serialize + DeserializeOwned,
    {
        self.message(name, sample, rmp_serde::to_vec_named::<T>)
    }

    /// Adds bytes that must never change, such as a fixed layout or a hash.
    pub fn exact(&mut self, name: &str, bytes: impl AsRef<[u8]>) {
        for (file, released) in self.record(name, bytes.as_ref()) {
            let current = hex::encode(&bytes);
            assert_eq!(current, hex::encode(released), "{name} differs from {file}");
        }
    }

    /// Adds bytes that may change, and passes what each release wrote to `read`.
    pub fn readable(&mut self, name: &str, bytes: impl AsRef<[u8]>, mut read: impl FnMut(&[u8])) {
        read(bytes.as_ref());
        for (_, released) in self.record(name, bytes.as_ref()) {
            read(&released);
        }
    }

    /// Checks that this build reads each release's message, and that each release finds its own
    /// fields unchanged in this build's message.
    fn message<T: DeserializeOwned>(
        &mut self,
        name: &str,
        sample: Json,
        encode: fn(&T) -> Result<Vec<u8>, rmp_serde::encode::Error>,
    ) -> T {
        let value = serde_json::from_value(sample)
            .unwrap_or_else(|error| panic!("{name}: {error}; new fields need #[serde(default)]"));
        let bytes = encode(&value).expect("failed to encode the sample");
        let current = parse(&bytes);

        for (file, released) in self.record(name, &bytes) {
            let decoded = starling_codec::decode(&released).unwrap_or_else(|error| {
                panic!("cannot read {name} of {file}: {error}; new fields need #[serde(default)]")
            });
            let reencoded = parse(&encode(&decoded).expect("failed to encode the fixture"));
            assert!(
                reencoded == current,
                "{name} of {file} is misread:\n expected {current}\n      got {reencoded}"
            );

            let released = parse(&released);
            assert!(
                only_adds_fields(&released, &current),
                "the release of {file} would misread {name}:\n expects {released}\n    gets {current}"
            );
        }

        value
    }

    /// Stores this build's sample, and returns the file name and bytes of each release that has it.
    fn record(&mut self, name: &str, bytes: &[u8]) -> Vec<(String, Vec<u8>)> {
        let previous = self.current.insert(name.to_owned(), bytes.to_vec());
        assert!(previous.is_none(), "two samples are named {name}");
        let releases = self.releases.iter();
        let found: Vec<_> = releases
            .filter_map(|(file, samples)| {
                Some((file.display().to_string(), samples.get(name)?.clone()))
            })
            .collect();
        assert!(
            self.is_updating || !found.is_empty(),
            "{name} has no fixture; run `make golden-fixtures`"
        );
        found
    }
}

fn read_samples(file: &Path) -> Samples {
    let text = fs::read_to_string(file).expect("failed to read the fixtures");
    let parse_line = |line: &str| {
        let (name, digits) = line.split_once(' ').expect("expected NAME HEX");
        (name.to_owned(), hex::decode(digits).expect("invalid hex"))
    };
    text.lines().map(parse_line).collect()
}

fn parse(mut bytes: &[u8]) -> Value {
    rmpv::decode::read_value(&mut bytes).expect("invalid MessagePack")
}

/// Whether `new` equals `old` apart from trailing array elements and additional map keys.
fn only_adds_fields(old: &Value, new: &Value) -> bool {
    match (old, new) {
        (Value::Array(old), Value::Array(new)) => {
            let mut pairs = old.iter().zip(new);
            old.len() <= new.len() && pairs.all(|(old, new)| only_adds_fields(old, new))
        }
        (Value::Map(old), Value::Map(new)) => old.iter().all(|(key, old)| {
            let mut entries = new.iter();
            entries.any(|(new_key, new)| new_key == key && only_adds_fields(old, new))
        }),
        _ => old == new,
    }
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    use super::*;

    /// Checks `T` against a release whose message had the fields `first` and `second`.
    fn check<T: Serialize + DeserializeOwned>() {
        let released = [("message".to_owned(), rmp_serde::to_vec(&(1, 2)).unwrap())];
        let mut fixtures = Fixtures {
            releases: vec![("old".into(), released.into())],
            current: Samples::new(),
            is_updating: false,
        };
        fixtures.positional::<T>("message", json!({"first": 1, "second": 2}));
    }

    #[test]
    fn trailing_field_with_a_default_is_accepted() {
        #[derive(Serialize, Deserialize)]
        struct Message {
            first: u8,
            second: u8,
            #[serde(default)]
            third: u8,
        }
        check::<Message>();
    }

    #[test]
    #[should_panic(expected = "cannot read message")]
    fn optional_field_without_a_default_is_rejected() {
        #[derive(Serialize, Deserialize)]
        struct Message {
            first: u8,
            second: u8,
            third: Option<u8>,
        }
        check::<Message>();
    }

    #[test]
    #[should_panic(expected = "is misread")]
    fn reordered_fields_are_rejected() {
        #[derive(Serialize, Deserialize)]
        struct Message {
            second: u8,
            first: u8,
        }
        check::<Message>();
    }

    #[test]
    #[should_panic(expected = "would misread")]
    fn removed_field_is_rejected() {
        #[derive(Serialize, Deserialize)]
        struct Message {
            first: u8,
        }
        check::<Message>();
    }
}
