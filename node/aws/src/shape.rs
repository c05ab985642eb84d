/// Declares API shapes: structs with camel-case members, where a missing member deserializes as its default. A member
/// marked with `+` is optional. It becomes an `Option` that is omitted when it is `None`. Members keep the order in
/// which they are declared. Begin with `case = "PascalCase";` for a service whose members are capitalized.
macro_rules! shapes {
    (case = $case:literal; $($(#[$doc:meta])* $name:ident {
        $($(#[$about:meta])* $member:ident: $type:ty,)*
        $(
            + $(#[$of_option:meta])* $option:ident: $optional:ty,
            $($(#[$of_later:meta])* $later:ident: $later_type:ty,)*
        )*
    })*) => { $(
        $(#[$doc])*
        #[derive(Clone, Debug, Default, PartialEq, serde::Serialize, serde::Deserialize)]
        #[serde(rename_all = $case, default)]
        pub struct $name {
            $($(#[$about])* pub $member: $type,)*
            $(
                $(#[$of_option])*
                #[serde(skip_serializing_if = "Option::is_none")]
                pub $option: Option<$optional>,
                $($(#[$of_later])* pub $later: $later_type,)*
            )*
        }
    )* };
    ($($shapes:tt)*) => { shapes! { case = "camelCase"; $($shapes)* } };
}
pub(crate) use shapes;
