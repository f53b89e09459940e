//! A serde adapter that discards the array elements after a struct's last known field.
//!
//! The adapter wraps every deserializer, accessor and seed on the way to a nested struct. Scalars
//! and strings bypass it. It also limits the nesting of enums, which `rmp_serde` does not count.

use std::fmt;

use serde::de::{
    DeserializeSeed, Deserializer, EnumAccess, Error, IgnoredAny, MapAccess, SeqAccess,
    VariantAccess, Visitor,
};

/// The number of enums that may still be entered.
type DepthLeft = usize;

/// Wraps a deserializer, an accessor or a seed.
pub(crate) struct SkipTrailing<T>(pub(crate) T, pub(crate) DepthLeft);

/// Wraps the visitor of a compound value. `HAS_FIELDS` is set for structs and enum variants, which
/// may grow. Tuples and fixed-size arrays must keep their exact length.
struct CompoundVisitor<V, const HAS_FIELDS: bool>(V, DepthLeft);

/// Forwards `Deserializer` methods, with the visitor passed through `$wrap`.
macro_rules! forward_deserialize {
    ($wrap:expr => $($method:ident($($argument:ident: $type:ty),*))*) => {$(
        #[inline]
        fn $method<V: Visitor<'de>>(
            self,
            $($argument: $type,)*
            visitor: V,
        ) -> Result<V::Value, Self::Error> {
            self.0.$method($($argument,)* $wrap(visitor, self.1))
        }
    )*};
}

impl<'de, D: Deserializer<'de>> Deserializer<'de> for SkipTrailing<D> {
    type Error = D::Error;

    forward_deserialize! { |visitor, _| visitor =>
        deserialize_any() deserialize_ignored_any() deserialize_identifier() deserialize_bool()
        deserialize_i8() deserialize_i16() deserialize_i32() deserialize_i64() deserialize_i128()
        deserialize_u8() deserialize_u16() deserialize_u32() deserialize_u64() deserialize_u128()
        deserialize_f32() deserialize_f64() deserialize_char() deserialize_str()
        deserialize_string() deserialize_bytes() deserialize_byte_buf() deserialize_unit()
        deserialize_unit_struct(name: &'static str)
    }

    forward_deserialize! { CompoundVisitor::<_, false> =>
        deserialize_option() deserialize_seq() deserialize_map() deserialize_tuple(len: usize)
        deserialize_newtype_struct(name: &'static str)
        deserialize_enum(name: &'static str, variants: &'static [&'static str])
    }

    forward_deserialize! { CompoundVisitor::<_, true> =>
        deserialize_struct(name: &'static str, fields: &'static [&'static str])
        deserialize_tuple_struct(name: &'static str, len: usize)
    }

    fn is_human_readable(&self) -> bool {
        self.0.is_human_readable()
    }
}

/// Forwards the `Visitor` methods for values without children.
macro_rules! forward_visit {
    ($($method:ident($($value:ident: $type:ty)?))*) => {$(
        #[inline]
        fn $method<E: Error>(self $(, $value: $type)?) -> Result<Self::Value, E> {
            self.0.$method($($value)?)
        }
    )*};
}

impl<'de, V: Visitor<'de>, const HAS_FIELDS: bool> Visitor<'de> for CompoundVisitor<V, HAS_FIELDS> {
    type Value = V::Value;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.expecting(formatter)
    }

    // serde's defaults convert the narrower types to these.
    forward_visit! {
        visit_none() visit_unit() visit_bool(value: bool) visit_i64(value: i64)
        visit_u64(value: u64) visit_f64(value: f64) visit_str(value: &str) visit_bytes(value: &[u8])
        visit_borrowed_str(value: &'de str) visit_borrowed_bytes(value: &'de [u8])
    }

    #[inline]
    fn visit_some<D: Deserializer<'de>>(self, inner: D) -> Result<V::Value, D::Error> {
        self.0.visit_some(SkipTrailing(inner, self.1))
    }

    #[inline]
    fn visit_newtype_struct<D: Deserializer<'de>>(self, inner: D) -> Result<V::Value, D::Error> {
        self.0.visit_newtype_struct(SkipTrailing(inner, self.1))
    }

    #[inline]
    fn visit_seq<A: SeqAccess<'de>>(self, mut elements: A) -> Result<V::Value, A::Error> {
        let value = self.0.visit_seq(SkipTrailing(&mut elements, self.1))?;
        if HAS_FIELDS && elements.size_hint() != Some(0) {
            IgnoredAny.visit_seq(elements)?;
        }
        Ok(value)
    }

    #[inline]
    fn visit_map<A: MapAccess<'de>>(self, entries: A) -> Result<V::Value, A::Error> {
        self.0.visit_map(SkipTrailing(entries, self.1))
    }

    #[inline]
    fn visit_enum<A: EnumAccess<'de>>(self, variant: A) -> Result<V::Value, A::Error> {
        let Some(depth_left) = self.1.checked_sub(1) else {
            return Err(Error::custom("depth limit exceeded"));
        };
        self.0.visit_enum(SkipTrailing(variant, depth_left))
    }
}

impl<'de, S: DeserializeSeed<'de>> DeserializeSeed<'de> for SkipTrailing<S> {
    type Value = S::Value;

    #[inline]
    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<S::Value, D::Error> {
        self.0.deserialize(SkipTrailing(deserializer, self.1))
    }
}

impl<'de, A: SeqAccess<'de>> SeqAccess<'de> for SkipTrailing<A> {
    type Error = A::Error;

    #[inline]
    fn next_element_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, A::Error> {
        self.0.next_element_seed(SkipTrailing(seed, self.1))
    }

    fn size_hint(&self) -> Option<usize> {
        self.0.size_hint()
    }
}

impl<'de, A: MapAccess<'de>> MapAccess<'de> for SkipTrailing<A> {
    type Error = A::Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, A::Error> {
        self.0.next_key_seed(SkipTrailing(seed, self.1))
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, A::Error> {
        self.0.next_value_seed(SkipTrailing(seed, self.1))
    }

    fn size_hint(&self) -> Option<usize> {
        self.0.size_hint()
    }
}

impl<'de, A: EnumAccess<'de>> EnumAccess<'de> for SkipTrailing<A> {
    type Error = A::Error;
    type Variant = SkipTrailing<A::Variant>;

    fn variant_seed<S: DeserializeSeed<'de>>(
        self,
        seed: S,
    ) -> Result<(S::Value, Self::Variant), A::Error> {
        let (tag, content) = self.0.variant_seed(seed)?;
        Ok((tag, SkipTrailing(content, self.1)))
    }
}

impl<'de, A: VariantAccess<'de>> VariantAccess<'de> for SkipTrailing<A> {
    type Error = A::Error;

    fn unit_variant(self) -> Result<(), A::Error> {
        self.0.unit_variant()
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, A::Error> {
        self.0.newtype_variant_seed(SkipTrailing(seed, self.1))
    }

    fn tuple_variant<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, A::Error> {
        self.0
            .tuple_variant(len, CompoundVisitor::<_, true>(visitor, self.1))
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, A::Error> {
        self.0
            .struct_variant(fields, CompoundVisitor::<_, true>(visitor, self.1))
    }
}
