//! Serializes any shape.

use serde::{
    Serialize, Serializer,
    ser::{Error, SerializeMap},
};

use super::{Data, Layout, Spelling, View};

pub(crate) fn write<S: Serializer>(data: &dyn Data, serializer: S) -> Result<S::Ok, S::Error> {
    data.view().serialize(serializer)
}

impl Serialize for View<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Text(value) => value.serialize(serializer),
            Self::Bool(value) => value.serialize(serializer),
            Self::I64(value) => value.serialize(serializer),
            Self::U32(value) => value.serialize(serializer),
            Self::U64(value) => value.serialize(serializer),
            Self::F64(value) => value.serialize(serializer),
            Self::Optional(value) => value.map(Data::view).serialize(serializer),
            Self::List(list) => serializer.collect_seq((0..).map_while(|index| list.item(index)).map(Data::view)),
            Self::Map(entries) => serializer.collect_map(entries.iter().map(|(key, value)| (key, value.view()))),
            Self::Leaf(leaf) => leaf.get().map_err(Error::custom)?.serialize(serializer),
            Self::Shape(layout, members) => {
                let mut map = serializer.serialize_map(None)?;
                write_members(layout, members, &mut map)?;
                map.end()
            }
        }
    }
}

fn write_members<M: SerializeMap>(layout: &Layout, members: &[&dyn Data], map: &mut M) -> Result<(), M::Error> {
    for ((name, spelling), member) in layout.members().zip(members) {
        match (spelling, member.view()) {
            (Spelling::Flattened, View::Shape(layout, members)) => write_members(layout, &members, map)?,
            (Spelling::OmittedIfEmpty, view) if is_empty(&view) => {}
            (_, view) => map.serialize_entry(name, &view)?,
        }
    }
    Ok(())
}

fn is_empty(view: &View<'_>) -> bool {
    match view {
        View::Optional(None) | View::Bool(false) => true,
        View::List(list) => list.item(0).is_none(),
        View::Map(entries) => entries.is_empty(),
        _ => false,
    }
}
