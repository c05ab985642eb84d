//! Runs one plan against a real cluster and the model.
//!
//! An operation is repeated until it is acknowledged, so the model is never unsure of its result. While a fault
//! spares most nodes, the operation must succeed through those. If the fault affects all nodes, the operation gets one
//! attempt, and a failure ends the fault early.

use std::{
    fmt,
    panic::{AssertUnwindSafe, catch_unwind},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use cluster_tests::Rng;
use flotilla_base::Timestamp;

use super::{
    access,
    catalogue::{Catalogue, REPOSITORIES},
    client::Node,
    compare, console, events,
    faults::Trouble,
    joining, logs, operations, other_ways,
    plan::{Operation, Plan, Step},
    reference::Model,
    site::{Site, Tools, eventually},
};

/// How long a request to a node with a fault may take.
const SHORT_PATIENCE: Duration = Duration::from_secs(3);

pub struct Outcome {
    /// The steps that ran, up to the one that failed.
    pub done: Plan,
    pub failure: Option<String>,
}

impl fmt::Display for Outcome {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Plan { seed, layout, steps } = &self.done;
        let Some(failure) = &self.failure else {
            return write!(to, "seed {seed} ({layout:?}) passed {} steps", steps.len());
        };
        writeln!(to, "seed {seed} ({layout:?}) failed: {failure}")?;
        steps.iter().enumerate().try_for_each(|(at, step)| writeln!(to, "{at:4} {step:?}"))?;
        writeln!(to, "repositories: {:?}", REPOSITORIES.each_ref().map(|repository| repository.name))?;
        let kinds: Vec<_> = Catalogue::new(*seed).items.into_iter().map(|item| item.kind).enumerate().collect();
        write!(to, "items: {kinds:?}")
    }
}

pub fn run(tools: &Tools, plan: &Plan) -> Outcome {
    let mut done = Plan { steps: Vec::new(), ..plan.clone() };
    let ran = catch_unwind(AssertUnwindSafe(|| {
        let catalogue = Catalogue::new(plan.seed);
        let (model, mut site) = (Model::new(&catalogue, plan.layout, plan.has_bucket()), Site::start(tools, plan));
        operations::prepare(&mut site, &model);
        let seed = plan.seed;
        let mut run =
            Run { trouble: None, site, model, rng: Rng::new(seed), seed, downloads: 0, done: &mut done.steps };
        plan.steps.iter().for_each(|step| run.step(step));
        // At the end, everything must survive a collection and an eviction, and then the loss of all nodes.
        run.step(&Step::Mend);
        for operation in [Operation::Collect, Operation::Evict, Operation::Backup { keep: 1 }, Operation::Restore] {
            run.step(&Step::Do(operation));
        }
    }));
    let failure = ran.err().map(|panic| match panic.downcast::<String>() {
        Ok(message) => *message,
        Err(panic) => panic.downcast_ref::<&str>().unwrap_or(&"see above").to_string(),
    });
    Outcome { done, failure }
}

struct Run<'a> {
    /// Declared before `site`, because a traced node cannot be reaped while its tracer holds it.
    trouble: Option<Trouble>,
    site: Site<'a>,
    model: Model<'a>,
    /// Chooses the node for each request.
    rng: Rng,
    seed: u64,
    /// The most downloads that the pull log has shown.
    downloads: u64,
    done: &'a mut Vec<Step>,
}

impl Run<'_> {
    fn step(&mut self, step: &Step) {
        if !self.model.allows(step) {
            return;
        }
        self.log(step);
        self.done.push(step.clone());
        match step {
            Step::Do(operation) if self.perform(operation) => {}
            Step::Do(_) => return drop(self.done.pop()),
            Step::Break(fault) => {
                self.site.settle();
                self.trouble = Some(Trouble::begin(&mut self.site, *fault));
                self.provoke();
            }
            Step::Mend => self.end_trouble(),
        }
        self.model.apply(step);
        match step {
            // These steps are frequent, so the slow comparison of images and disks is left to the next one.
            Step::Do(Operation::OwnPolicy { .. } | Operation::PrefixPolicy { .. } | Operation::Deny { .. }) => {
                self.compare_policies();
            }
            Step::Mend | Step::Do(Operation::Restore | Operation::Drain { .. }) => self.compare(true),
            _ => self.compare(false),
        }
    }

    /// Prints the step with the time, so that it can be found in the nodes' logs.
    #[expect(clippy::print_stdout, reason = "the test harness shows it if the test fails")]
    fn log(&self, step: &Step) {
        let now = Timestamp(SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis() as u64);
        println!("{} seed {} step {}: {step:?}", now.to_rfc3339(), self.seed, self.done.len());
    }

    /// Returns false if the operation was left out, because the model cannot predict it.
    fn perform(&mut self, operation: &Operation) -> bool {
        if self.healthy_nodes().is_empty() {
            let node = Node { patience: SHORT_PATIENCE, ..self.site.node(0) };
            if operations::is_predictable(&node, operation) == Ok(false) {
                return false;
            }
            if operations::attempt(&mut self.site, &node, &self.model, operation).is_ok() {
                return true;
            }
            self.end_trouble();
        } else if !eventually(|| operations::is_predictable(&self.healthy_node(), operation)) {
            return false;
        }
        operations::arm_hiccup(&self.site, operation);
        eventually(|| {
            let node = self.healthy_node();
            operations::attempt(&mut self.site, &node, &self.model, operation)
        });
        true
    }

    /// Makes the nodes with a fault read and write. They may fail, but must give no wrong answer.
    fn provoke(&mut self) {
        for &node in &self.trouble.as_ref().unwrap().nodes {
            let node = Node { patience: SHORT_PATIENCE, ..self.site.node(node) };
            let failures =
                self.model.state.held().filter_map(|(at, item)| compare::pull(&node, &self.model, at, item).err());
            // A request that times out is slow, so the first such ends the pulls.
            failures.take_while(|failure| !failure.contains("os error 11")).for_each(drop);
            let _ = operations::write_scratch(&node, self.rng.draw() >> 8);
        }
    }

    fn end_trouble(&mut self) {
        if let Some(trouble) = self.trouble.take() {
            trouble.end(&mut self.site);
        }
    }

    /// Compares the answers of one healthy node or of all, and the disks unless there is a fault.
    fn compare(&mut self, is_thorough: bool) {
        // Pulls make copies, so the disks come first.
        if self.trouble.is_none() {
            eventually(|| compare::disks(&self.site, &self.model));
            eventually(|| events::compare(&self.site, &self.model));
        }
        let nodes = match self.healthy_nodes() {
            nodes if is_thorough || nodes.is_empty() => nodes.into_iter().map(|node| self.site.node(node)).collect(),
            _ => vec![self.healthy_node()],
        };
        nodes.iter().for_each(|node| eventually(|| compare::answers(&self.site, node, &self.model)));
        nodes.iter().filter(|_| is_thorough).for_each(|node| eventually(|| console::compare_link(&self.site, node)));
        if let Some(node) = nodes.last() {
            let held = Vec::from_iter(self.model.state.held());
            let drawn = self.rng.below(held.len().max(1) as u64) as usize;
            for (_, &(repository, item)) in held.iter().enumerate().filter(|(at, _)| is_thorough || *at == drawn) {
                eventually(|| other_ways::compare(node, &self.model, repository, item));
            }
        }
        if is_thorough && self.trouble.is_none() {
            let (via, token) = (self.rng.below(nodes.len() as u64), self.rng.below(1_000));
            joining::compare(&self.site, via as usize, token as usize);
        }
        nodes.first().iter().for_each(|node| eventually(|| logs::compare_downloads(node, &mut self.downloads)));
    }

    fn compare_policies(&self) {
        if let Some(&node) = self.healthy_nodes().last() {
            let node = self.site.node(node);
            eventually(|| compare::policies(&node, &self.model));
            eventually(|| access::compare(&self.site, &node, &self.model));
        }
    }

    fn healthy_nodes(&self) -> Vec<usize> {
        self.trouble.as_ref().map_or_else(|| self.site.all_nodes(), |trouble| trouble.healthy_nodes(&self.site))
    }

    fn healthy_node(&mut self) -> Node {
        let nodes = self.healthy_nodes();
        self.site.node(nodes[self.rng.below(nodes.len() as u64) as usize])
    }
}
