use flotilla_oci::{Digest, Name};

/// The reason why a gate does not let an image pass.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Objection {
    pub kind: ObjectionKind,
    /// The text for the caller.
    pub reason: String,
    /// The scope of the gate. A condition does not know its gate, and leaves this empty.
    pub gate: String,
    pub is_about_signatures: bool,
    /// The image, or one of the images of an index.
    pub image: Digest,
    /// Whether only the request for that image is refused, because a client may want another image of the index.
    pub spares_index: bool,
    /// The repository in which a new scan of that image may change the decision.
    pub needs_scan_in: Option<Name>,
}

/// The kinds of objections, from the weakest to the strongest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ObjectionKind {
    /// The check has not ended yet.
    Pending,
    /// The check has failed for a reason that may pass.
    Postponed,
    /// The image cannot be checked.
    Unchecked,
    /// The image has no trusted signature.
    Unsigned,
    Vulnerable,
}

impl Objection {
    /// Returns whether the client should try again.
    pub fn is_temporary(&self) -> bool {
        self.kind <= ObjectionKind::Postponed
    }

    pub fn replace_weaker(self, strongest: &mut Option<Self>) {
        // An objection that spares the index must not hide one that refuses it.
        let strength = |objection: &Self| (!objection.spares_index, objection.kind);
        if strongest.as_ref().is_none_or(|other| strength(other) < strength(&self)) {
            *strongest = Some(self);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_objection_that_spares_an_index_does_not_hide_one_that_refuses_it() {
        let objection = |kind, spares_index: bool| Objection {
            kind,
            reason: String::new(),
            gate: String::new(),
            is_about_signatures: !spares_index,
            image: Digest::Sha256([0; 32]),
            spares_index,
            needs_scan_in: None,
        };
        let (sparing, refusing) = (objection(ObjectionKind::Unchecked, true), objection(ObjectionKind::Pending, false));
        for (first, second) in [(&sparing, &refusing), (&refusing, &sparing)] {
            let mut strongest = Some(first.clone());
            second.clone().replace_weaker(&mut strongest);
            assert_eq!(strongest.as_ref(), Some(&refusing));
        }
    }
}
