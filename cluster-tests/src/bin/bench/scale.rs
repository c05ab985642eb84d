//! `bench scale`: a registry with very many images, and what each large operation costs it and its clients.
//!
//! The registry is filled once, through HTTP, so that any binary can be measured. The chosen parts then run in the
//! order of [`PARTS`], which deletes images last. A part that fails is reported, and the next one still runs.

mod basics;
mod catalogue;
mod operations;
mod pages;
mod registry;
mod soak;
mod watch;

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    path::Path,
    time::Duration,
};

use catalogue::Catalogue;
use registry::Registry;

use crate::table::{Row, Table};

type Part = fn(&mut Registry, &mut Table);

const PARTS: [(&str, Part); 18] = [
    ("memory", basics::memory),
    ("pulls", basics::pulls),
    ("pushes", basics::pushes),
    ("disk", basics::disk),
    ("snapshot", operations::snapshot),
    ("backup", operations::backup),
    ("restore", operations::restore),
    ("scrub", operations::scrub),
    ("dr", pages::dr_status),
    ("cve", pages::cve_search),
    ("console", pages::console),
    ("restart", basics::restart),
    ("join", operations::join),
    ("drain", operations::drain),
    ("soak", soak::run),
    ("lifecycle", operations::lifecycle),
    ("collection", operations::collection),
    ("purge", operations::purge),
];
/// The part that needs a registry of its own, because an older binary must fill it.
const LEVEL: &str = "level";
/// The parts that the name `table` selects.
const TABLE: [&str; 6] = ["memory", "pulls", "pushes", "disk", "restart", "join"];
/// The parts that measure what another part leaves behind, each with that other part.
const NEEDS: [(&str, &str); 3] = [("restore", "backup"), ("drain", "join"), ("collection", "lifecycle")];

/// The sizes and durations of a run.
#[derive(Clone, Copy)]
struct Size {
    catalogue: Catalogue,
    nodes: usize,
    /// The duration of one measurement of a rate.
    turn: Duration,
    /// The longest wait for one step of an operation.
    timeout: Duration,
    soak: soak::Size,
}

pub struct Plan {
    size: Size,
    parts: Vec<&'static str>,
}

pub fn names() -> impl Iterator<Item = &'static str> {
    ["table"].into_iter().chain(PARTS.map(|(name, _)| name)).chain([LEVEL])
}

impl Plan {
    /// Returns `None` if a name, an option or a variable is invalid.
    pub fn parse(chosen: &[String], options: &[String]) -> Option<Self> {
        let (images, turn, timeout, mut soak) = match options {
            [] => (100_000, 5, 1200, soak::Size::FULL),
            [option] if option == "--full" => (1_000_000, 10, 7200, soak::Size::FULL),
            [option] if option == "--quick" => (2_000, 1, 180, soak::Size::QUICK),
            _ => return None,
        };
        let images = variable("IMAGES", images).filter(|images| *images >= 1000 && images.is_multiple_of(100))?;
        soak.minutes = variable("MINUTES", soak.minutes).filter(|minutes| *minutes > 0)?;
        let size = Size {
            catalogue: Catalogue::new(images, variable("BLOBS", images / 4)?),
            nodes: variable("NODES", 3).filter(|nodes| [1, 3].contains(nodes))?,
            turn: Duration::from_secs(turn),
            timeout: Duration::from_secs(timeout),
            soak,
        };
        let mut parts: Vec<_> = names().filter(|name| chosen.is_empty() && *name != "soak").collect();
        for name in chosen {
            parts.push(names().find(|known| known == name)?);
            parts.extend(TABLE.iter().filter(|_| name == "table"));
            parts.extend(NEEDS.iter().filter(|(part, _)| part == name).map(|(_, needed)| needed));
        }
        Some(Self { size, parts })
    }

    pub fn run(&self, program: &Path, table: &mut Table) {
        if PARTS.iter().any(|(name, _)| self.parts.contains(name)) {
            attempt("filling", table, |table| self.run_on_one_registry(program, table));
        }
        if self.parts.contains(&LEVEL) {
            match std::env::var_os("FLOTILLA_RELEASED") {
                Some(old) => attempt(LEVEL, table, |table| operations::level(old.as_ref(), program, self.size, table)),
                None => table.note("`level` was skipped: FLOTILLA_RELEASED must name an older binary.".to_owned()),
            }
        }
    }

    fn run_on_one_registry(&self, program: &Path, table: &mut Table) {
        let mut registry = Registry::start(program, self.size);
        registry.fill(1, table);
        // The targets of these two parts are relative to a tenth of the images.
        self.run_parts(&mut registry, table, |name| ["memory", "restart"].contains(&name));
        registry.fill(10, table);
        self.run_parts(&mut registry, table, |_| true);
    }

    fn run_parts(&self, registry: &mut Registry, table: &mut Table, is_due: fn(&str) -> bool) {
        for (name, part) in PARTS.into_iter().filter(|(name, _)| self.parts.contains(name) && is_due(name)) {
            attempt(&format!("preparing {name}"), table, |_| {
                registry.reset();
                if name != "drain" {
                    registry.dismiss_newcomer();
                }
            });
            attempt(name, table, |table| part(registry, table));
        }
    }
}

fn variable(name: &str, default: usize) -> Option<usize> {
    std::env::var(format!("FLOTILLA_BENCH_{name}")).map_or(Some(default), |value| value.parse().ok())
}

/// Runs `work`, and adds a failed row if it panics, which is how the harness reports errors and timeouts.
fn attempt(name: &str, table: &mut Table, work: impl FnOnce(&mut Table)) {
    if let Err(panic) = catch_unwind(AssertUnwindSafe(|| work(table))) {
        let reason = panic.downcast_ref::<String>().map(String::as_str).or_else(|| panic.downcast_ref().copied());
        let mut row = Row::new(name.to_owned(), "");
        row.fail(reason.unwrap_or("a panic"));
        table.add(row);
    }
}
