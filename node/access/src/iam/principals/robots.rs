//! Creates, lists, renews and deletes robots.

use flotilla_base::Timestamp;
use flotilla_registry::{
    Glob,
    access::{PrincipalArn, Robot},
};
use flotilla_state::{Op, Outcome};

use super::{NewKey, Principals};
use crate::{Permit, ServiceError};

/// A robot as shown in listings.
#[derive(Clone, Debug)]
pub struct RobotView {
    pub robot: Robot,
    /// The repositories that the robot may push to.
    pub pushes: Vec<Glob>,
    pub principal: PrincipalArn,
    pub is_expired: bool,
}

impl Principals {
    /// Creates a robot and its first access key. Without `pushes`, the robot may only pull.
    ///
    /// # Errors
    /// - `Refused(RobotExists)` if a robot has this name, or `Refused(DocumentExists)` if a user has it.
    /// - `Refused(Limit)` if there are too many robots.
    /// - `Invalid` if `expires_at` is in the past.
    pub async fn create_robot(
        &self,
        permit: Permit<'_>,
        name: &str,
        repositories: Vec<Glob>,
        pushes: Vec<Glob>,
        expires_at: Option<Timestamp>,
    ) -> Result<(RobotView, NewKey), ServiceError> {
        expires_at.map(|at| self.check_expiry(at)).transpose()?;
        let robot = Box::new(Robot { name: name.to_owned(), repositories, expires_at, created_at: self.clock.now() });
        let (key, new) = self.make_key(PrincipalArn::user(&self.account_id(), name));
        let op = match pushes.is_empty() {
            true => Op::CreateRobot { robot, key: Box::new(key) },
            false => Op::CreatePushingRobot { robot, key: Box::new(key), pushes: pushes.clone() },
        };
        let Outcome::Robot(robot) = self.proposer.propose_without_key(permit, op).await? else {
            return Err(ServiceError::Unexpected("CreateRobot"));
        };
        Ok((RobotView { robot: *robot, pushes, principal: new.principal.clone(), is_expired: false }, new))
    }

    /// Gives a robot another key and a new expiry time.
    ///
    /// # Errors
    /// - `Refused(NoRobot)` if there is no robot with this name.
    /// - `Refused(Limit)` if the robot already has two keys.
    /// - `Invalid` if `expires_at` is in the past.
    pub async fn renew_robot(
        &self,
        permit: Permit<'_>,
        name: &str,
        expires_at: Timestamp,
    ) -> Result<NewKey, ServiceError> {
        self.check_expiry(expires_at)?;
        let (key, new) = self.make_key(PrincipalArn::user(&self.account_id(), name));
        let op = Op::RenewRobot { name: name.to_owned(), key: Box::new(key), expires_at };
        self.proposer.propose_without_key(permit, op).await?;
        Ok(new)
    }

    /// Lists at most `limit` robots in name order, starting after `after`.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub async fn list_robots(
        &self,
        _: Permit<'_>,
        after: Option<&str>,
        limit: usize,
    ) -> Result<Vec<RobotView>, ServiceError> {
        let view = self.view.load();
        let (tables, now) = (view.tables(), self.clock.now());
        let to_view = |robot: Robot| {
            Ok(RobotView {
                pushes: tables.robot_pushes(&robot.name)?,
                principal: PrincipalArn::user(&view.settings.account_id, &robot.name),
                is_expired: robot.expires_at.is_some_and(|expires_at| expires_at <= now),
                robot,
            })
        };
        tables.robots(after, limit)?.into_iter().map(to_view).collect()
    }

    /// Deletes a robot. Its keys and all their tokens become invalid immediately.
    ///
    /// # Errors
    /// `Refused(NoRobot)` if there is no robot with this name.
    pub async fn delete_robot(&self, permit: Permit<'_>, name: &str) -> Result<(), ServiceError> {
        self.proposer.propose(permit, Op::DeleteRobot { name: name.to_owned() }).await?;
        Ok(())
    }

    fn check_expiry(&self, expires_at: Timestamp) -> Result<(), ServiceError> {
        match expires_at > self.clock.now() {
            true => Ok(()),
            false => Err(ServiceError::Invalid { member: "expiresAt", why: "must be in the future".into() }),
        }
    }
}
