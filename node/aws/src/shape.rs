//! Declares shapes. Each shape only lists its members, and the code in `read` and `write` converts all of them. Deriving
//! serde's traits instead would compile that code for hundreds of shapes in every crate that uses them.
//!
//! Shapes suit self-describing formats such as JSON. Never store or send one as bincode.

mod data;
mod layout;
mod read;
#[cfg(test)]
mod tests;
mod write;

pub use self::data::Data;
pub(crate) use self::{
    data::{Slot, View},
    layout::{Layout, Spelling},
    read::read,
    write::write,
};

/// Declares API shapes: structs with camel-case members, where a missing member deserializes as its default. A member
/// marked with `+` is optional. It becomes an `Option` that is omitted when it is `None`. Members keep the order in
/// which they are declared. Begin with `case = "PascalCase";` for a service whose members are capitalized.
///
/// After its comment, a member without `+` may have one of the serde attributes that `spelling!` knows.
macro_rules! shapes {
    (case = $case:tt; $($(#[$doc:meta])* $name:ident {
        $($(#[doc = $about:literal])* $(#[serde $how:tt])? $member:ident: $type:ty,)*
        $(
            + $(#[doc = $of_option:literal])* $option:ident: $optional:ty,
            $($(#[doc = $of_later:literal])* $(#[serde $later_how:tt])? $later:ident: $later_type:ty,)*
        )*
    })*) => { $(
        $(#[$doc])*
        #[derive(Clone, Debug, Default, PartialEq)]
        pub struct $name {
            $($(#[doc = $about])* pub $member: $type,)*
            $(
                $(#[doc = $of_option])* pub $option: Option<$optional>,
                $($(#[doc = $of_later])* pub $later: $later_type,)*
            )*
        }

        $crate::shape::members!($name, $case:
            $($member $(= $how)?,)*
            $($option = (skip_serializing_if = "Option::is_none"), $($later $(= $later_how)?,)*)*
        );
    )* };
    ($($shapes:tt)*) => { shapes! { case = "camelCase"; $($shapes)* } };
}
pub(crate) use shapes;

/// Makes a struct a shape. Call this directly for a struct that needs its own `Debug`.
macro_rules! members {
    ($name:ident, $case:tt: $($member:ident $(= $how:tt)?),* $(,)?) => { const _: () = {
        use $crate::shape::{Data, Layout, Slot, View, read, spelling, write};

        static LAYOUT: Layout = Layout::new(
            stringify!($name),
            spelling!(is_capitalized $case),
            &[$((stringify!($member), spelling!($($how)?))),*],
        );

        impl Data for $name {
            fn view(&self) -> View<'_> {
                let Self { $($member),* } = self;
                View::shape(&LAYOUT, &[$($member),*])
            }

            fn slot(&mut self) -> Slot<'_> {
                let Self { $($member),* } = self;
                Slot::shape(&LAYOUT, [$($member),*])
            }
        }

        impl serde::Serialize for $name {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                write(self, serializer)
            }
        }

        impl<'de> serde::Deserialize<'de> for $name {
            fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                read(deserializer)
            }
        }
    }; };
}
pub(crate) use members;

/// Translates the serde attributes that shapes support. Any other one does not compile.
#[rustfmt::skip]
macro_rules! spelling {
    (is_capitalized "camelCase") => { false };
    (is_capitalized "PascalCase") => { true };
    () => { $crate::shape::Spelling::Plain };
    ((flatten)) => { $crate::shape::Spelling::Flattened };
    ((rename = $name:expr)) => { $crate::shape::Spelling::Renamed($name) };
    ((skip_serializing_if = "Option::is_none")) => { $crate::shape::Spelling::OmittedIfEmpty };
    ((skip_serializing_if = "Vec::is_empty")) => { $crate::shape::Spelling::OmittedIfEmpty };
    ((skip_serializing_if = "BTreeMap::is_empty")) => { $crate::shape::Spelling::OmittedIfEmpty };
    ((skip_serializing_if = "std::ops::Not::not")) => { $crate::shape::Spelling::OmittedIfEmpty };
}
pub(crate) use spelling;

/// Lets types with their own serde code, such as enums, be members of shapes.
macro_rules! leaves {
    ($($type:ty),*) => { $(
        impl $crate::shape::Data for $type {
            fn view(&self) -> $crate::shape::View<'_> {
                $crate::shape::View::Leaf(self)
            }

            fn slot(&mut self) -> $crate::shape::Slot<'_> {
                $crate::shape::Slot::Leaf(self)
            }
        }
    )* };
}
pub(crate) use leaves;
