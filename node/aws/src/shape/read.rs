//! Deserializes any shape. It starts from the default, and fills in the members that are present.

use std::fmt;

use serde::{
    Deserialize, Deserializer,
    de::{DeserializeSeed, Error, IgnoredAny, MapAccess, SeqAccess, Visitor},
};
use serde_json::Value;

use super::{
    Data, Layout, Slot, Spelling,
    data::{Holder, Map},
};

pub(crate) fn read<'de, T: Data + Default, D: Deserializer<'de>>(deserializer: D) -> Result<T, D::Error> {
    let mut shape = T::default();
    match shape.slot().deserialize(deserializer) {
        Ok(()) => Ok(shape),
        Err(error) => Err(error),
    }
}

impl<'de> DeserializeSeed<'de> for Slot<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        match self {
            Self::Text(slot) => *slot = Deserialize::deserialize(deserializer)?,
            Self::Bool(slot) => *slot = Deserialize::deserialize(deserializer)?,
            Self::I64(slot) => *slot = Deserialize::deserialize(deserializer)?,
            Self::U32(slot) => *slot = Deserialize::deserialize(deserializer)?,
            Self::U64(slot) => *slot = Deserialize::deserialize(deserializer)?,
            Self::F64(slot) => *slot = Deserialize::deserialize(deserializer)?,
            Self::Optional(option) => deserializer.deserialize_option(OptionVisitor(option))?,
            Self::List(list) => deserializer.deserialize_seq(ListVisitor(list))?,
            Self::Map(map) => deserializer.deserialize_map(MapVisitor(map))?,
            Self::Leaf(leaf) => leaf.set(Value::deserialize(deserializer)?).map_err(Error::custom)?,
            Self::Shape(layout, members) => {
                let mut visitor = ShapeVisitor { name: layout.name, members: Vec::with_capacity(members.len()) };
                visitor.add(layout, members);
                match layout.has_flattened_member() {
                    true => deserializer.deserialize_map(visitor)?,
                    false => deserializer.deserialize_struct(layout.name, layout.wire_names(), visitor)?,
                }
            }
        }
        Ok(())
    }
}

struct NextItem<'a>(&'a mut dyn Holder);

impl<'de> DeserializeSeed<'de> for NextItem<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        self.0.add().slot().deserialize(deserializer)
    }
}

struct OptionVisitor<'a>(&'a mut dyn Holder);

impl<'de> Visitor<'de> for OptionVisitor<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("option")
    }

    fn visit_none<E>(self) -> Result<(), E> {
        Ok(())
    }

    fn visit_unit<E>(self) -> Result<(), E> {
        Ok(())
    }

    fn visit_some<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        NextItem(self.0).deserialize(deserializer)
    }
}

struct ListVisitor<'a>(&'a mut dyn Holder);

impl<'de> Visitor<'de> for ListVisitor<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a sequence")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        while items.next_element_seed(NextItem(self.0))?.is_some() {}
        Ok(())
    }
}

struct MapVisitor<'a>(&'a mut dyn Map);

impl<'de> Visitor<'de> for MapVisitor<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a map")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<(), A::Error> {
        while let Some(key) = entries.next_key()? {
            entries.next_value_seed(self.0.add(key).slot())?;
        }
        Ok(())
    }
}

struct ShapeVisitor<'a> {
    name: &'static str,
    /// The members by their names on the wire. A slot is taken when its member has been read.
    members: Vec<(&'static str, Option<Slot<'a>>)>,
}

impl<'a> ShapeVisitor<'a> {
    fn add(&mut self, layout: &Layout, members: Vec<&'a mut dyn Data>) {
        for ((name, spelling), member) in layout.members().zip(members) {
            match (spelling, member.slot()) {
                (Spelling::Flattened, Slot::Shape(layout, members)) => self.add(layout, members),
                (_, slot) => self.members.push((name, Some(slot))),
            }
        }
    }
}

impl<'de> Visitor<'de> for ShapeVisitor<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "struct {}", self.name)
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut entries: A) -> Result<(), A::Error> {
        while let Some(key) = entries.next_key::<String>()? {
            match self.members.iter_mut().find(|(name, _)| *name == key) {
                Some((name, slot)) => {
                    entries.next_value_seed(slot.take().ok_or_else(|| Error::duplicate_field(name))?)?;
                }
                None => _ = entries.next_value::<IgnoredAny>()?,
            }
        }
        Ok(())
    }
}
