//! Detects fills that ran without a lease by capturing the warning that nodes log about them. The simulator therefore
//! excuses only the cases that an operator would also see.

use std::{
    cell::RefCell,
    collections::BTreeSet,
    fmt,
    rc::Rc,
    sync::atomic::{AtomicU64, Ordering},
};

use flotilla_oci::Digest;
use tracing::{
    Event, Metadata, Subscriber,
    field::{Field, Visit},
    span,
};

thread_local! {
    static KEYS: Rc<RefCell<BTreeSet<String>>> = Rc::default();
}

/// The keys that some node on this thread worked on without a lease.
#[derive(Clone)]
pub struct UnleasedKeys(Rc<RefCell<BTreeSet<String>>>);

impl UnleasedKeys {
    /// Clears this thread's set and returns a handle to it.
    pub fn current() -> Self {
        let keys = KEYS.with(Rc::clone);
        keys.borrow_mut().clear();
        Self(keys)
    }

    pub fn contains(&self, digest: &Digest) -> bool {
        self.0.borrow().contains(&format!("fill/{digest}"))
    }
}

/// A tracing subscriber that records the keys named in lease warnings. Install it on the thread that runs the
/// simulation.
#[derive(Default)]
pub struct LeaseWarningSubscriber(AtomicU64);

impl Subscriber for LeaseWarningSubscriber {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event() && *metadata.level() <= tracing::Level::WARN
    }

    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(self.0.fetch_add(1, Ordering::Relaxed) + 1)
    }

    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}

    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}

    fn event(&self, event: &Event<'_>) {
        let mut fields = EventFields::default();
        event.record(&mut fields);
        if fields.message.contains("no majority granted the lease") {
            KEYS.with(|keys| keys.borrow_mut().insert(fields.key));
        }
    }

    fn enter(&self, _: &span::Id) {}

    fn exit(&self, _: &span::Id) {}
}

#[derive(Default)]
struct EventFields {
    message: String,
    key: String,
}

impl Visit for EventFields {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        match field.name() {
            "message" => self.message = format!("{value:?}"),
            "key" => self.key = format!("{value:?}"),
            _ => {}
        }
    }
}
