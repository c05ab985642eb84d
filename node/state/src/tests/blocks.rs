//! Tests that a block keeps the manifests that it covers, and no longer than it lasts.

use flotilla_oci::Reference;
use flotilla_registry::{
    access::PrincipalArn,
    document::{Block, DocumentId},
    image::ImageId,
};

use super::{foreign_layers::raise_level, recount, remotes::APP};
use crate::{Op, tests::support::*};

#[test]
fn the_manifests_of_a_blocked_index_stay_until_its_last_block_is_lifted() {
    for (level, raises, stay) in [(30, false, false), (30, true, true), (31, false, true)] {
        let (mut world, child) = (World::add_remote(World::with_join_token_at(level), Vec::new()), image(&[1], None));
        let list = index(&[&child]);
        [&child, &list].iter().for_each(|it| world.push_app(None, it));
        let names = [APP, "other"].map(|repository| {
            let what = Block::name_of(&name(repository), Some(&Reference::Digest(list.digest)));
            let (reason, by) = (String::new(), PrincipalArn::system());
            let block = Block { what: what.clone(), repository: name(repository), reason, by };
            world.ok(Op::PutDocument { expect_revision: 0, document: Box::new(block.into()) });
            what
        });
        if raises {
            raise_level(&mut world);
        }
        let images = [&list, &child].map(|it| ImageId { digest: Some(it.digest), tag: None }).into();
        world.ok(Op::DeleteImages { repository: name(APP), images });
        let kept = |world: &World| [&list, &child].map(|it| world.tables().manifest(&it.digest).unwrap().is_some());
        for what in names {
            assert_eq!(kept(&world), [stay; 2], "level {level}");
            recount::check(&world.replica);
            let id = DocumentId::of::<Block>(what);
            let expect_revision = world.tables().document(&id).unwrap().unwrap().revision;
            world.ok(Op::DeleteDocument { id, expect_revision });
        }
        assert_eq!(kept(&world), [false; 2]);
        recount::check(&world.replica);
    }
}
