/// Declares API shapes: structs with camel-case members, where a missing member deserializes as its default. A member
/// marked with `+` is optional. It becomes an `Option` that is omitted when it is `None`.
macro_rules! shapes {
    ($($(#[$doc:meta])* $name:ident {
        $($(#[$about:meta])* $member:ident: $type:ty,)*
        $(+ $(#[$of_option:meta])* $option:ident: $optional:ty,)*
    })*) => { $(
        $(#[$doc])*
        #[derive(Clone, Debug, Default, PartialEq, serde::Serialize, serde::Deserialize)]
        #[serde(rename_all = "camelCase", default)]
        pub struct $name {
            $($(#[$about])* pub $member: $type,)*
            $(
                $(#[$of_option])*
                #[serde(skip_serializing_if = "Option::is_none")]
                pub $option: Option<$optional>,
            )*
        }
    )* };
}
pub(crate) use shapes;
