//! Gives access to a shape's members without naming their types.

use std::collections::BTreeMap;

use serde::{Serialize, de::DeserializeOwned};
use serde_json::Value;

use super::{Layout, Spelling, leaves};

/// A shape, or the value of one of its members.
#[diagnostic::on_unimplemented(note = "declare the type with `shapes!`, or name it in `leaves!`")]
pub trait Data {
    fn view(&self) -> View<'_>;
    fn slot(&mut self) -> Slot<'_>;
}

/// A value that can be looked at.
pub enum View<'a> {
    Text(&'a String),
    Bool(&'a bool),
    I64(&'a i64),
    U32(&'a u32),
    U64(&'a u64),
    F64(&'a f64),
    Optional(Option<&'a dyn Data>),
    List(&'a dyn List),
    Map(Vec<(&'a String, &'a dyn Data)>),
    Shape(&'static Layout, Vec<&'a dyn Data>),
    Leaf(&'a dyn Leaf),
}

/// A value that can be replaced.
pub enum Slot<'a> {
    Text(&'a mut String),
    Bool(&'a mut bool),
    I64(&'a mut i64),
    U32(&'a mut u32),
    U64(&'a mut u64),
    F64(&'a mut f64),
    Optional(&'a mut dyn Holder),
    List(&'a mut dyn Holder),
    Map(&'a mut dyn Map),
    Shape(&'static Layout, Vec<&'a mut dyn Data>),
    Leaf(&'a mut dyn Leaf),
}

impl<'a> View<'a> {
    #[inline(never)]
    pub(crate) fn shape(layout: &'static Layout, members: &[&'a dyn Data]) -> Self {
        Self::Shape(layout, members.into())
    }

    /// Returns a shape's members with their names on the wire. Other values have none.
    pub(crate) fn into_members(self) -> Vec<(&'static str, &'a dyn Data)> {
        let Self::Shape(layout, members) = self else { return Vec::new() };
        let mut named = Vec::new();
        for ((name, spelling), member) in layout.members().zip(members) {
            match spelling {
                Spelling::Flattened => named.extend(member.view().into_members()),
                _ => named.push((name, member)),
            }
        }
        named
    }
}

impl<'a> Slot<'a> {
    #[inline(never)]
    pub(crate) fn shape<const N: usize>(layout: &'static Layout, members: [&'a mut dyn Data; N]) -> Self {
        Self::Shape(layout, members.into())
    }
}

pub trait List {
    fn item(&self, index: usize) -> Option<&dyn Data>;
}

/// An option or a list.
pub trait Holder {
    /// Adds an item with the default value, and returns it.
    fn add(&mut self) -> &mut dyn Data;
}

pub trait Map {
    /// Gives `key` the default value, and returns that value.
    fn add(&mut self, key: String) -> &mut dyn Data;
}

/// A value with its own serde code.
pub trait Leaf {
    fn get(&self) -> serde_json::Result<Value>;
    fn set(&mut self, value: Value) -> serde_json::Result<()>;
}

impl<T: Serialize + DeserializeOwned> Leaf for T {
    fn get(&self) -> serde_json::Result<Value> {
        serde_json::to_value(self)
    }

    fn set(&mut self, value: Value) -> serde_json::Result<()> {
        *self = T::deserialize(value)?;
        Ok(())
    }
}

macro_rules! scalars {
    ($($variant:ident($type:ty)),*) => { $(
        impl Data for $type {
            fn view(&self) -> View<'_> {
                View::$variant(self)
            }

            fn slot(&mut self) -> Slot<'_> {
                Slot::$variant(self)
            }
        }
    )* };
}

scalars!(Text(String), Bool(bool), I64(i64), U32(u32), U64(u64), F64(f64));
leaves!(Value, u8, u16, [u64; 10]);

impl<T: Data + Default> Data for BTreeMap<String, T> {
    fn view(&self) -> View<'_> {
        View::Map(self.iter().map(|(key, value)| (key, value as &dyn Data)).collect())
    }

    fn slot(&mut self) -> Slot<'_> {
        Slot::Map(self)
    }
}

impl<T: Data + Default> Map for BTreeMap<String, T> {
    fn add(&mut self, key: String) -> &mut dyn Data {
        self.entry(key).insert_entry(T::default()).into_mut()
    }
}

impl<T: Data + Default> Data for Option<T> {
    fn view(&self) -> View<'_> {
        match self {
            Some(value) => View::Optional(Some(value)),
            None => View::Optional(None),
        }
    }

    fn slot(&mut self) -> Slot<'_> {
        Slot::Optional(self)
    }
}

impl<T: Data + Default> Holder for Option<T> {
    fn add(&mut self) -> &mut dyn Data {
        self.insert(T::default())
    }
}

impl<T: Data + Default> Data for Vec<T> {
    fn view(&self) -> View<'_> {
        View::List(self)
    }

    fn slot(&mut self) -> Slot<'_> {
        Slot::List(self)
    }
}

impl<T: Data> List for Vec<T> {
    fn item(&self, index: usize) -> Option<&dyn Data> {
        Some(self.as_slice().get(index)?)
    }
}

impl<T: Data + Default> Holder for Vec<T> {
    fn add(&mut self) -> &mut dyn Data {
        self.push_mut(T::default())
    }
}
