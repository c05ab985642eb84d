//! Makes random changes to two clusters and docker-registry, between outages, kills, and a restore or a promotion.
//!
//! Each side has tags of its own, which begin with its letter in [`PREFIXES`]. Both clusters also push [`SHARED`].

#![expect(clippy::print_stdout, reason = "a failed run shows its seed and its steps")]

mod checks;

use std::{
    collections::{BTreeMap, BTreeSet},
    env,
};

use cluster_tests::{Image, rng::Rng, wait_for};
use serde_json::json;

use super::sites::{APP, FIXED, Sites, delete};
use crate::{
    registries::sending::fixture::{FIRST, Site, is_empty, rule},
    support::{common::WAIT_TIMEOUT, push},
};

const MAIN: usize = 0;
const STANDBY: usize = 1;
const PLAIN: usize = 2;
const PREFIXES: [&str; 3] = ["m", "s", "p"];
const SHARED: &str = "latest";
const STEPS_PER_ROUND: usize = 20;

#[test]
fn the_sides_converge_around_a_restore() {
    run(0, 2);
}

#[test]
fn the_sides_converge_around_a_promotion() {
    run(1, 2);
}

#[test]
#[ignore = "runs for as long as SEEDS says; see docs/development.md"]
fn many_seeds_converge() {
    let seeds = env::var("SEEDS").unwrap_or_else(|_| "2..6".to_owned());
    let (first, end) = seeds.split_once("..").expect("SEEDS=FIRST..END");
    (first.parse().unwrap()..end.parse().unwrap()).for_each(|seed| run(seed, 6));
}

struct World {
    sites: Sites,
    rng: Rng,
    /// Every image of [`APP`] that was made, with the side that made it.
    made: Vec<(usize, Image)>,
    /// The last acknowledged push of each tag, with its side, until that side removes the tag.
    pushed: BTreeMap<(&'static str, String), (usize, Image)>,
    /// The images that a side has tagged, listed or run although another one made them. They may outlive a deletion.
    borrowed: BTreeSet<String>,
    /// The tags that the main cluster has moved, each with the digest that it had.
    moved: BTreeSet<(String, String)>,
    running: Vec<Image>,
    archived: Vec<(usize, String)>,
    needs_backfill: bool,
}

/// Runs a seed. An odd one has a recovery node, which is promoted halfway. An even one is restored from a backup.
fn run(seed: u64, rounds: usize) {
    println!("seed {seed}");
    let promotes = seed % 2 == 1;
    let Some(sites) = Sites::start_with(1 + usize::from(promotes), |it| it.regions(&["us-east-1", "dr"])) else {
        return;
    };
    sites.standby.set_rules(&[rule(FIRST, true)]);
    sites.main.aws().sign_pushes(&sites.main.aws().create_signing_profile("release"), &["fixed/*"]);
    let (made, pushed, borrowed, moved, running, archived) = Default::default();
    let mut world =
        World { sites, rng: Rng::new(seed), made, pushed, borrowed, moved, running, archived, needs_backfill: false };
    [MAIN, STANDBY, PLAIN].into_iter().for_each(|side| world.push_new(side));
    world.replace_release();
    for round in 1..=rounds {
        (0..STEPS_PER_ROUND).for_each(|_| world.step());
        world.converge();
        if round == rounds / 2 {
            if promotes {
                world.promote();
            } else {
                world.restore();
            }
            println!("the way back");
            world.sites.standby.backfill("main");
            ["standby", "plain"].iter().for_each(|remote| world.sites.main.backfill(remote));
            world.converge();
        }
    }
}

impl World {
    fn site(&self, side: usize) -> &Site {
        [&self.sites.main, &self.sites.standby][side]
    }

    fn step(&mut self) {
        let (side, any) = (usize::from(self.rng.chance(0.3)), self.rng.below(3) as usize);
        match self.rng.below(25) {
            0..5 => self.push_new(any),
            5 | 6 => {
                let image = Image::oci(self.rng.draw(), &[100]);
                self.push(side, APP, SHARED.to_owned(), image);
            }
            7..10 => self.tag_again(side),
            10 => self.list_at_plain(),
            11 => self.sign(side),
            12 => self.replace_release(),
            13 | 14 => self.delete(side),
            15 => self.remove_tag(side),
            16 => {
                println!("{side} runs its lifecycle rule");
                self.site(side).expire(APP, PREFIXES[side]);
                self.forget_removed(side);
            }
            17 => self.archive(side),
            18 | 19 => self.migrate(),
            20 => self.lose_or_run(any),
            21 => {
                println!("the link to {any} fails");
                self.sites.links[any].close();
            }
            22 => self.sites.connect(),
            23 => {
                println!("the link to {PLAIN} fails, and a backfill is started and stopped");
                self.sites.links[PLAIN].close();
                self.sites.main.stop_new_backfill("plain");
            }
            _ => {
                println!("{side} is killed");
                let site = if side == MAIN { &mut self.sites.main } else { &mut self.sites.standby };
                site.cluster.kill(site.node);
                site.cluster.node_mut(site.node).start_again();
            }
        }
    }

    /// Picks an image that a cluster serves, and that `maker` or else any side has made.
    fn pick(&mut self, side: usize, maker: Option<usize>) -> Option<(usize, Image)> {
        let stored = self.site(side).images(APP);
        let is_served = |image: &Image| stored.get(image.digest()).is_some_and(|it| it["imageStatus"] == "ACTIVE");
        let fitting =
            Vec::from_iter(self.made.iter().filter(|(by, image)| maker.is_none_or(|it| it == *by) && is_served(image)));
        // One number is drawn in any case, so that timing changes a seed's later steps as little as possible.
        let place = self.rng.draw() as usize % fitting.len().clamp(1, 8);
        fitting.into_iter().rev().nth(place).cloned()
    }

    fn own_tag(&mut self, side: usize) -> String {
        format!("{}{}", PREFIXES[side], self.rng.below([5, 3, 2][side]))
    }

    fn push(&mut self, side: usize, repository: &'static str, tag: String, image: Image) {
        println!(
            "{side} pushes {repository}:{tag} {:.15} {:?}",
            image.digest(),
            Vec::from_iter(image.children.iter().map(|it| &it.digest()[..15]))
        );
        if side == PLAIN {
            self.sites.plain.push(repository, &tag, &image);
        } else if push::manifest(&self.site(side).client(), repository, &tag, &image).status != 201 {
            self.site(side).push(repository, &tag, &image);
        }
        if let Some((MAIN, former)) = self.pushed.insert((repository, tag.clone()), (side, image)) {
            self.moved.insert((tag, former.digest().to_owned()));
        }
    }

    fn push_new(&mut self, side: usize) {
        let (mut image, tag) = (Image::oci(self.rng.draw(), &[100]), self.own_tag(side));
        if self.rng.chance(0.3) {
            self.made.push((side, image.clone()));
            image = Image::index(vec![image]);
        }
        self.made.push((side, image.clone()));
        self.push(side, APP, tag, image);
    }

    /// Gives an image a further tag. Only the main cluster takes those of other sides.
    fn tag_again(&mut self, side: usize) {
        let tag = self.own_tag(side);
        let Some((maker, image)) = self.pick(side, (side != MAIN).then_some(side)) else { return };
        if maker != side {
            self.borrow(&image);
        }
        self.push(side, APP, tag, image);
    }

    fn borrow(&mut self, image: &Image) {
        self.borrowed.extend(image.children.iter().chain([image]).map(|it| it.digest().to_owned()));
    }

    fn list_at_plain(&mut self) {
        let tag = self.own_tag(PLAIN);
        let Some((_, child)) = self.pick(MAIN, Some(MAIN)) else { return };
        self.borrow(&child);
        let index = Image::index(vec![child, Image::oci_for("arm64", self.rng.draw(), &[100])]);
        self.push(PLAIN, APP, tag, index);
    }

    fn sign(&mut self, side: usize) {
        let Some((_, subject)) = self.pick(side, Some(side)) else { return };
        let signature = Image::referrer(self.rng.draw(), &subject);
        println!("{side} signs {:.15} with {:.15}", subject.digest(), signature.digest());
        self.site(side).push(APP, signature.digest(), &signature);
        self.made.push((side, signature));
    }

    fn replace_release(&mut self) {
        delete(&self.sites.main.client(), FIXED, "m");
        let image = Image::oci(self.rng.draw(), &[100]);
        self.push(MAIN, FIXED, "m".to_owned(), image.clone());
        self.sites.main.aws().wait_until_signed(FIXED, image.digest());
    }

    /// Returns whether a deletion by digest would, as the manual says, take what another side has tagged or runs.
    fn is_contested(&self, side: usize, image: &Image) -> bool {
        side == STANDBY && self.borrowed.contains(image.digest()) || self.is_running(image)
    }

    fn is_running(&self, image: &Image) -> bool {
        self.running.iter().any(|it| it.digest() == image.digest())
    }

    fn delete(&mut self, side: usize) {
        let Some((_, image)) = self.pick(side, Some(side)).filter(|(_, it)| !self.is_contested(side, it)) else {
            return;
        };
        println!("{side} deletes {:.15}", image.digest());
        delete(&self.site(side).client(), APP, image.digest());
        self.forget_removed(side);
    }

    fn remove_tag(&mut self, side: usize) {
        let tag = self.own_tag(side);
        if self.pushed.get(&(APP, tag.clone())).is_some_and(|(_, image)| !self.is_running(image)) {
            println!("{side} deletes {tag}");
            delete(&self.site(side).client(), APP, &tag);
            self.forget_removed(side);
        }
    }

    fn forget_removed(&mut self, side: usize) {
        let tags = checks::tags(&self.site(side).images(APP));
        self.pushed.retain(|(name, tag), (by, _)| *name != APP || *by != side || tags.contains_key(tag));
    }

    fn archive(&mut self, side: usize) {
        let Some((_, image)) = self.pick(side, Some(side)) else { return };
        println!("{side} archives {:.15}", image.digest());
        if self.site(side).try_store_as(APP, image.digest(), "ARCHIVE") {
            self.archived.push((side, image.digest().to_owned()));
        }
    }

    fn migrate(&self) {
        println!("a migration runs");
        self.sites.links[PLAIN].open(&self.sites.plain.host());
        self.sites.main.run("migrate plain.example.com --include app --include-tag p*");
    }

    /// Lets a remote lose an image of the main cluster. For `MAIN`, a pod at the standby runs one instead.
    fn lose_or_run(&mut self, side: usize) {
        let picked = self.pick(MAIN, Some(MAIN)).filter(|(_, image)| !self.borrowed.contains(image.digest()));
        let Some((_, image)) = picked else { return };
        if side != MAIN {
            println!("{side} loses {:.15}", image.digest());
            // docker-registry removes the manifest before its tags, so even a deletion that fails may have lost the
            // image.
            delete(&self.sites.clients()[side], APP, image.digest());
            self.needs_backfill |= side == PLAIN;
        } else if self.sites.standby.digest_of(APP, image.digest()).is_some() {
            println!("a pod runs {:.15}", image.digest());
            let name = format!("localhost/{APP}@{}", image.digest());
            self.sites.standby.report_pod(&name, &name);
            self.borrow(&image);
            self.running.push(image);
        }
    }

    /// Makes changes that reach the remotes, and that the main cluster is about to forget.
    fn make_doomed_changes(&mut self, push: impl Fn(&mut Self)) {
        self.delete(MAIN);
        (0..3).for_each(|_| push(self));
        ["standby", "plain"].iter().for_each(|remote| drop(self.sites.main.wait_for_lag_of(remote, is_empty)));
    }

    fn restore(&mut self) {
        // A restore forgets the deletions that wait.
        let held = Vec::from_iter(self.made.iter().map(|(_, it)| it.clone()).filter(|it| self.is_held_at_plain(it)));
        held.iter().for_each(|image| self.borrow(image));
        let restore = self.sites.back_up();
        self.make_doomed_changes(|world| world.push_new(MAIN));
        println!("the main cluster is restored, and its operator starts a backfill too early");
        restore(&mut self.sites);
        self.sites.main.backfill("standby");
    }

    fn promote(&mut self) {
        wait_for("the recovery node's copies", WAIT_TIMEOUT, || {
            self.sites.main.aws().flotilla("DescribeReplication", &json!({}))["regions"][0]["waitingImages"] == 0
        });
        self.sites.main.cluster.kill(1);
        // A single node acknowledges no new blob.
        self.make_doomed_changes(|world| world.tag_again(MAIN));
        println!("the recovery node is promoted");
        let main = &mut self.sites.main;
        main.cluster.kill(0);
        main.cluster.node_mut(1).start_again();
        main.node = 1;
        let promote = format!("dr promote --yes --nodes n2 --data {}", main.cluster.node(1).folder().display());
        wait_for("the promotion", WAIT_TIMEOUT, || main.command(&promote).output().unwrap().status.success());
        wait_for("the promoted node", WAIT_TIMEOUT, || {
            main.aws().try_flotilla("DescribeRemoteComparison", &json!({"name": "plain"})).is_ok()
        });
        self.sites.connect();
        wait_for("the repair of the void deletion", WAIT_TIMEOUT, || self.check_copies(MAIN).is_ok());
    }
}
