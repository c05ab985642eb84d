//! Tests of robots that push, and of their renewal.

use flotilla_base::Timestamp;
use flotilla_registry::{
    Glob, Refusal,
    access::{AccessKey, PrincipalArn, Robot},
};

use super::support::*;
use crate::Op;

const FAR: Timestamp = Timestamp(START.0 + 1_000_000 * MINUTE);

fn key(id: &str) -> Box<AccessKey> {
    Box::new(AccessKey { id: id.into(), principal: PrincipalArn::user("000000000000", "ci"), ..access_key() })
}

#[test]
fn a_robot_does_not_inherit_the_right_to_push_from_a_namesake() {
    let mut world = World::new();
    let pushes = vec![Glob("team/*".into())];
    let pusher = |id| Op::CreatePushingRobot { robot: Box::new(robot("ci")), key: key(id), pushes: pushes.clone() };
    world.ok(pusher("K1"));
    assert_eq!(world.tables().robot_pushes("ci").unwrap(), pushes);
    world.ok(Op::DeleteRobot { name: "ci".into() });
    world.ok(Op::CreateRobot { robot: Box::new(robot("ci")), key: key("K2") });
    assert_eq!(world.run(pusher("K3")), Err(Refusal::RobotExists("ci".into())));
    assert_eq!(world.tables().robot_pushes("ci").unwrap(), []);
}

#[test]
fn a_renewal_keeps_valid_keys_and_deletes_expired_ones() {
    let mut world = World::new();
    let renew = |id, expires_at| Op::RenewRobot { name: "ci".into(), key: key(id), expires_at };
    let exists = |world: &World, id| world.tables().access_key(id).unwrap().is_some();
    assert_eq!(world.run(renew("K0", FAR)), Err(Refusal::NoRobot("ci".into())));
    let expired = Robot { expires_at: Some(Timestamp(1)), ..robot("ci") };
    world.ok(Op::CreateRobot { robot: Box::new(expired), key: key("K1") });
    world.ok(renew("K2", FAR));
    world.ok(renew("K3", FAR));
    assert_eq!(["K1", "K2", "K3"].map(|id| exists(&world, id)), [false, true, true]);
    assert!(matches!(world.run(renew("K4", Timestamp(FAR.0 + 1))), Err(Refusal::Limit { limit: 2, .. })));
    assert_eq!(world.tables().robot("ci").unwrap().unwrap().expires_at, Some(FAR));
}
