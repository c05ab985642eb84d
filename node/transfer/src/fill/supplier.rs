/// The kind of source that a fill is currently requesting or receiving its bytes from.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Supplier {
    #[default]
    Upstream,
    /// Another node of this region, which has the blob or is fetching it.
    Node,
    /// A node of another region.
    Region,
    Bucket,
}
