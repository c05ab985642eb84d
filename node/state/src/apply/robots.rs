//! Robots (principals that may only pull), and the access keys of all principals.

use flotilla_base::store::StoreError;
use flotilla_registry::{
    Refusal,
    access::{AccessKey, PrincipalArn, Robot},
    document::{DocumentId, Filed, User},
};

use super::{Applier, Halt};
use crate::{
    Outcome,
    format::{ACCESS_KEYS, KEY_USES, ROBOTS},
};

const ROBOTS_MAX: usize = 1000;

/// Maximum keys per robot or user, as in AWS: the one in use and its replacement.
const ROBOT_KEYS_MAX: usize = 2;

/// Maximum keys of the root principal. Higher, because the operator's own machines use them too.
const ROOT_KEYS_MAX: usize = 10;

/// Access keys read per page when searching for the keys of one principal.
const KEYS_MAX: usize = 1000;

impl Applier<'_, '_> {
    pub(super) fn create_robot(&mut self, robot: Robot, key: AccessKey) -> Result<Outcome, Halt> {
        if self.tables().robot(&robot.name)?.is_some() {
            return Err(Refusal::RobotExists(robot.name).into());
        }
        let user = DocumentId::of::<User>(&robot.name);
        if self.tables().document(&user)?.is_some() {
            return Err(Refusal::DocumentExists(user).into());
        }
        if self.tables().robots(None, ROBOTS_MAX)?.len() >= ROBOTS_MAX {
            return Err(Refusal::Limit { what: "robots".into(), limit: ROBOTS_MAX as u64 }.into());
        }
        let robot = Robot { created_at: self.meta.time, ..robot };
        self.put_access_key(&AccessKey { created_at: self.meta.time, ..key })?;
        self.put(ROBOTS, robot.name.clone().into_bytes(), &robot)?;
        Ok(Outcome::Robot(Box::new(robot)))
    }

    /// Creates or updates an access key. A new key has generation 1, and an update must carry the next generation, so
    /// that a stale update cannot bring back a deleted or changed key.
    pub(super) fn change_access_key(&mut self, key: AccessKey) -> Result<Outcome, Halt> {
        let root = PrincipalArn::root(&self.tables().settings()?.account_id);
        let held = self.tables().access_key(&key.id)?;
        let created_at = match &held {
            None if key.generation > 1 => return Err(Refusal::NoAccessKey(key.id).into()),
            None => {
                self.make_room(&key.principal, &root)?;
                self.meta.time
            }
            Some(held) if held.generation.checked_add(1) != Some(key.generation) || key.principal != held.principal => {
                return Err(Refusal::Moved.into());
            }
            Some(held) => held.created_at,
        };
        if !key.enabled && key.principal == root && !self.has_another(&root, &key.id)? {
            return Err(Refusal::LastRootKey(key.id).into());
        }
        self.put_access_key(&AccessKey { created_at, ..key })
    }

    /// Checks that `principal` may get another key: it must be root or an existing user or robot, and be below its key
    /// limit.
    fn make_room(&self, principal: &PrincipalArn, root: &PrincipalArn) -> Result<(), Halt> {
        let limit = match principal.user_name() {
            Some(name) if self.tables().robot(name)?.is_none() && !self.is_user(principal)? => {
                return Err(Refusal::NoRobot(name.to_owned()).into());
            }
            Some(_) => ROBOT_KEYS_MAX,
            None if principal == root => ROOT_KEYS_MAX,
            None => return Err(Refusal::NoRobot(principal.to_string()).into()),
        };
        if self.keys_of(principal)?.len() >= limit {
            return Err(Refusal::Limit { what: "access keys of one principal".into(), limit: limit as u64 }.into());
        }
        Ok(())
    }

    fn is_user(&self, principal: &PrincipalArn) -> Result<bool, Halt> {
        let name = principal.0.rsplit('/').next().unwrap_or_default();
        let record = self.tables().document(&DocumentId::of::<User>(name))?;
        let user = record.as_ref().and_then(|record| User::of(&record.document));
        let account_id = self.tables().settings()?.account_id;
        Ok(user.is_some_and(|user| user.arn(&account_id) == principal.0))
    }

    /// Returns whether `principal` has an enabled key other than `id`.
    fn has_another(&self, principal: &PrincipalArn, id: &str) -> Result<bool, Halt> {
        Ok(self.keys_of(principal)?.iter().any(|other| other.id != id && other.enabled))
    }

    pub(super) fn delete_robot(&mut self, name: String) -> Result<Outcome, Halt> {
        let Some(robot) = self.tables().robot(&name)? else { return Err(Refusal::NoRobot(name).into()) };
        let account_id = self.tables().settings()?.account_id;
        for key in self.keys_of(&PrincipalArn::user(&account_id, &name))? {
            self.forget_key(key.id)?;
        }
        self.remove(ROBOTS, name.into_bytes())?;
        Ok(Outcome::Robot(Box::new(robot)))
    }

    /// Deletes an access key. Refused for root's last enabled key, because root could then not sign in to create
    /// another.
    pub(super) fn delete_access_key(&mut self, id: String) -> Result<Outcome, Halt> {
        let Some(key) = self.tables().access_key(&id)? else { return Err(Refusal::NoAccessKey(id).into()) };
        let root = PrincipalArn::root(&self.tables().settings()?.account_id);
        if key.principal == root && !self.has_another(&root, &id)? {
            return Err(Refusal::LastRootKey(id).into());
        }
        self.forget_key(id)?;
        Ok(Outcome::Done)
    }

    fn forget_key(&mut self, id: String) -> Result<(), StoreError> {
        self.remove(KEY_USES, id.clone().into_bytes())?;
        self.remove(ACCESS_KEYS, id.into_bytes())
    }

    pub(super) fn keys_of(&self, principal: &PrincipalArn) -> Result<Vec<AccessKey>, Halt> {
        let mut keys = Vec::new();
        let mut after: Option<String> = None;
        loop {
            let page = self.tables().access_keys(after.as_deref(), KEYS_MAX)?;
            let Some(last) = page.last() else { return Ok(keys) };
            after = Some(last.id.clone());
            keys.extend(page.into_iter().filter(|key| key.principal == *principal));
        }
    }
}
