//! Parses the daemons' TOML files, and reports mistakes in an operator's words instead of Rust's.
//!
//! An error names the line and the key. It repeats no value of the wrong type, because a value may be a password.

use std::fmt;

use serde::de::value::{SeqDeserializer, StrDeserializer};
use serde::de::{self, DeserializeOwned, DeserializeSeed, Expected, IntoDeserializer, Unexpected, Visitor};
use toml::de::DeTable;
use toml::{Table, Value};

/// Parses the text of a configuration file.
///
/// # Errors
/// One line for people, without the file's name.
pub fn parse<T: DeserializeOwned>(text: &str) -> Result<T, String> {
    let table: Table = text.parse().map_err(|error: toml::de::Error| {
        let line = line_at(text, error.span().map_or(0, |span| span.start));
        format!("line {line} is not valid TOML: {}", error.message())
    })?;
    T::deserialize(Entry { keys: Vec::new(), value: &Value::Table(table) }).map_err(
        |Mistake { keys, kind }| {
            let mut keys = keys.unwrap_or_default();
            let what = kind.describe(&keys, keys_of::<T>());
            if let Kind::UnknownKey(key, _) = kind {
                keys.push(key);
            }
            line_of(text, &keys).map_or_else(|| what.clone(), |line| format!("line {line}: {what}"))
        },
    )
}

/// The keys of a struct that denies unknown fields.
#[must_use]
pub fn keys_of<T: DeserializeOwned>() -> &'static [&'static str] {
    let probe = Value::Table(Table::from_iter([(String::new(), Value::Boolean(true))]));
    match T::deserialize(Entry { keys: Vec::new(), value: &probe }) {
        Err(Mistake { kind: Kind::UnknownKey(_, known), .. }) => known,
        _ => &[],
    }
}

fn line_at(text: &str, offset: usize) -> usize {
    text.bytes().take(offset).filter(|byte| *byte == b'\n').count() + 1
}

/// The line of the innermost of these nested keys.
fn line_of(text: &str, keys: &[String]) -> Option<usize> {
    let root = DeTable::parse(text).ok()?;
    let (mut table, mut line) = (Some(root.get_ref()), None);
    for key in keys {
        let Some((name, value)) = table.and_then(|table| table.get_key_value(key.as_str())) else { break };
        (table, line) = (value.get_ref().as_table(), Some(line_at(text, name.span().start)));
    }
    line
}

#[derive(Debug, thiserror::Error)]
#[error("{}", kind.describe(keys.as_deref().unwrap_or_default(), &[]))]
struct Mistake {
    /// The keys that lead to the wrong value. The innermost [`Entry`] fills them in.
    keys: Option<Vec<String>>,
    kind: Kind,
}

#[derive(Debug)]
enum Kind {
    MustBe(String),
    UnknownKey(String, &'static [&'static str]),
    MissingKey(&'static str),
    Other(String),
}

impl From<Kind> for Mistake {
    fn from(kind: Kind) -> Self {
        Self { keys: None, kind }
    }
}

impl Kind {
    fn describe(&self, keys: &[String], top_level: &[&str]) -> String {
        let named = |key: &str, tables: &[String]| match tables {
            [] => format!("`{}`", key.escape_debug()),
            _ => format!("`{}` in [{}]", key.escape_debug(), tables.join(".").escape_debug()),
        };
        let own = keys.split_last().map_or("the file".to_owned(), |(key, tables)| named(key, tables));
        match self {
            Self::MustBe(what) => format!("{own} must be {what}"),
            Self::UnknownKey(key, _) if top_level.contains(&key.as_str()) => {
                format!("{} does not belong to that table; move it above the first [table]", named(key, keys))
            }
            Self::UnknownKey(key, known) => {
                format!("{} is an unknown key; the keys are {}", named(key, keys), known.join(", "))
            }
            Self::MissingKey(key) => format!("the key {} is missing", named(key, keys)),
            Self::Other(why) => format!("{own}: {why}"),
        }
    }
}

impl de::Error for Mistake {
    fn custom<T: fmt::Display>(why: T) -> Self {
        Kind::Other(why.to_string()).into()
    }

    fn invalid_type(_: Unexpected<'_>, expected: &dyn Expected) -> Self {
        Kind::MustBe(expected.to_string()).into()
    }

    fn invalid_value(found: Unexpected<'_>, expected: &dyn Expected) -> Self {
        Self::invalid_type(found, expected)
    }

    fn unknown_variant(found: &str, known: &'static [&'static str]) -> Self {
        Kind::MustBe(format!("\"{}\", not {found:?}", known.join("\" or \""))).into()
    }

    fn unknown_field(key: &str, known: &'static [&'static str]) -> Self {
        Kind::UnknownKey(key.to_owned(), known).into()
    }

    fn missing_field(key: &'static str) -> Self {
        Kind::MissingKey(key).into()
    }
}

/// A value, with the keys that lead to it.
struct Entry<'a> {
    keys: Vec<String>,
    value: &'a Value,
}

impl Entry<'_> {
    fn blame(&self, mut mistake: Mistake) -> Mistake {
        mistake.keys.get_or_insert_with(|| self.keys.clone());
        mistake
    }

    fn visit_if<'de, V: Visitor<'de>>(self, fits: bool, what: &str, visitor: V) -> Result<V::Value, Mistake> {
        if !fits {
            return Err(self.blame(Kind::MustBe(what.to_owned()).into()));
        }
        de::Deserializer::deserialize_any(self, visitor)
    }
}

impl IntoDeserializer<'_, Mistake> for Entry<'_> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

/// The entries of a table.
struct Entries<'a> {
    keys: &'a [String],
    rest: toml::map::Iter<'a, String, Value>,
    current: Option<Entry<'a>>,
}

impl<'de> de::MapAccess<'de> for Entries<'_> {
    type Error = Mistake;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>, Mistake> {
        let Some((key, value)) = self.rest.next() else { return Ok(None) };
        self.current = Some(Entry { keys: self.keys.iter().chain([key]).cloned().collect(), value });
        seed.deserialize(StrDeserializer::new(key)).map(Some)
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, Mistake> {
        let entry = self.current.take().expect("serde asks for a key before its value");
        // A type may also refuse a value after it has read it.
        seed.deserialize(Entry { keys: entry.keys.clone(), ..entry }).map_err(|mistake| entry.blame(mistake))
    }
}

macro_rules! of_type {
    ($($method:ident: $fits:ident, $what:literal;)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Mistake> {
            let fits = self.value.$fits();
            self.visit_if(fits, $what, visitor)
        }
    )*};
}

macro_rules! unsigned {
    ($($method:ident: $type:ty;)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Mistake> {
            let number = self.value.as_integer().filter(|number| *number >= 0);
            let what = match number {
                Some(_) => "a smaller number",
                None => "a whole number without quotes, and not negative",
            };
            self.visit_if(number.is_some_and(|number| <$type>::try_from(number).is_ok()), what, visitor)
        }
    )*};
}

impl<'de> de::Deserializer<'de> for Entry<'_> {
    type Error = Mistake;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Mistake> {
        let visited = match self.value {
            Value::String(text) => visitor.visit_str(text),
            Value::Integer(number) => visitor.visit_i64(*number),
            Value::Float(number) => visitor.visit_f64(*number),
            Value::Boolean(is_on) => visitor.visit_bool(*is_on),
            Value::Datetime(_) => Err(Kind::MustBe("in quotes".to_owned()).into()),
            Value::Array(items) => {
                let entries = items.iter().map(|value| Entry { keys: self.keys.clone(), value });
                visitor.visit_seq(SeqDeserializer::new(entries))
            }
            Value::Table(table) => {
                visitor.visit_map(Entries { keys: &self.keys, rest: table.iter(), current: None })
            }
        };
        visited.map_err(|mistake| self.blame(mistake))
    }

    of_type! {
        deserialize_bool: is_bool, "true or false, without quotes";
        deserialize_str: is_str, "text in quotes";
        deserialize_string: is_str, "text in quotes";
        deserialize_seq: is_array, "a list in square brackets";
        deserialize_map: is_table, "a table";
    }

    unsigned! {
        deserialize_u8: u8;
        deserialize_u16: u16;
        deserialize_u32: u32;
        deserialize_u64: u64;
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Mistake> {
        visitor.visit_some(self)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &str, visitor: V) -> Result<V::Value, Mistake> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &str,
        _: &[&str],
        visitor: V,
    ) -> Result<V::Value, Mistake> {
        self.deserialize_map(visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &str,
        names: &[&str],
        visitor: V,
    ) -> Result<V::Value, Mistake> {
        let chosen = match self.value.as_str() {
            Some(name) => visitor.visit_enum(StrDeserializer::new(name)),
            None => Err(Kind::MustBe(format!("\"{}\"", names.join("\" or \""))).into()),
        };
        chosen.map_err(|mistake| self.blame(mistake))
    }

    serde::forward_to_deserialize_any! {
        i8 i16 i32 i64 f32 f64 char bytes byte_buf unit unit_struct tuple tuple_struct identifier ignored_any
    }
}
