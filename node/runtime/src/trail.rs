use std::{future::Future, sync::Arc};

tokio::task_local! {
    static CURRENT: Trail;
}

/// The ids of the clusters that a request has passed through, oldest first. They are forwarded with upstream requests,
/// so that two caches that point at each other detect the loop.
///
/// The trail is task-local instead of an argument, because a code path that forgot to pass it on would allow an
/// undetected loop. Work shared by several requests uses the trail of the request that started it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Trail(Option<Arc<[String]>>);

impl Trail {
    pub fn new(hops: Vec<String>) -> Self {
        Self((!hops.is_empty()).then(|| hops.into()))
    }

    /// Returns the clusters that the current request has passed through. The list is empty in background tasks, which
    /// serve no request.
    pub fn current() -> Self {
        CURRENT.try_with(Clone::clone).unwrap_or_default()
    }

    pub fn hops(&self) -> &[String] {
        self.0.as_deref().unwrap_or_default()
    }

    /// Runs `work` with this trail. Tasks that it spawns through [`crate::Tasks`] inherit the trail.
    pub fn scope<T>(self, work: impl Future<Output = T>) -> impl Future<Output = T> {
        CURRENT.scope(self, work)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Tasks;

    #[tokio::test]
    async fn spawned_tasks_inherit_the_trail() {
        let tasks = Tasks::default();
        let (tell, told) = tokio::sync::oneshot::channel();
        let trail = Trail::new(vec!["a".to_owned(), "b".to_owned()]);
        let spawner = tasks.clone();
        trail
            .clone()
            .scope(async move {
                spawner.spawn("outer", async move {
                    let _ = tell.send(Trail::current());
                });
            })
            .await;
        assert_eq!(told.await.unwrap(), trail);
        assert_eq!(Trail::current().hops(), [] as [&str; 0]);
    }
}
