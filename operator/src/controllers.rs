//! The controllers of each watched namespace: they run the passes that [`crate::watches`] asks for, and decide what follows
//! a pass.
//!
//! [`crate::run_with`] runs them while this process holds the Lease.

use std::convert::Infallible;
use std::future::ready;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use covey_crds::MqttAcl;
use futures::FutureExt as _;
use futures::StreamExt as _;
use futures::future::{BoxFuture, join, join_all, join3};
use kube::api::{ApiResource, DynamicObject, ListParams};
use kube::runtime::controller::{Action, Config, applier};
use kube::runtime::reflector::{ObjectRef, Store};
use kube::runtime::utils::CancelableJoinHandle;
use kube::{Client, Resource, ResourceExt as _};
use tokio::runtime::Handle;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::Instrument as _;

use crate::cluster;
use crate::context::Context;
use crate::options::Options;
use crate::user::{copies, orphan};
use crate::watches::{self, Clusters, Copies, Queue, Users, Watches, scoped, untyped};

/// Time between two attempts to do what has failed.
pub(crate) const RETRY: Duration = Duration::from_secs(2);
/// Time between two attempts to read a watched namespace that is gone, or lacks the operator's Role.
const NAMESPACE_RETRY: Duration = Duration::from_secs(30);
/// Time from a change to its pass. Changes within it are taken together.
const DEBOUNCE: Duration = Duration::from_millis(100);
const CONCURRENCY: u16 = 16;
/// Time after which a pass is given up and begun again. Requests to brokers have limits of their own; one to an API server
/// that dies before it answers has none. The first pass over 10,000 users takes three minutes.
const PASS_LIMIT: Duration = Duration::from_mins(10);
const FORGET_EVERY: Duration = Duration::from_secs(30);

/// Why a reconcile failed.
#[derive(Debug, thiserror::Error)]
enum PassError {
    #[error("failed to parse the object: {0}")]
    Unreadable(String),
    #[error(transparent)]
    Cluster(#[from] cluster::reconcile::Error),
    #[error("failed to update the user: {0}")]
    User(#[from] kube::Error),
    #[error("the pass has not ended after {PASS_LIMIT:?}")]
    TimedOut,
    #[error("the pass has panicked; the message is on standard error")]
    Panicked,
}

impl PassError {
    fn category(&self) -> &'static str {
        match self {
            Self::Unreadable(_) => "unreadable",
            Self::Cluster(error) => error.category(),
            Self::User(_) => "user",
            Self::TimedOut => "timeout",
            Self::Panicked => "panic",
        }
    }
}

/// Returns the namespaces to watch, each on its own; `None` stands for all.
pub(crate) fn scopes(options: &Options) -> Vec<Option<&str>> {
    let named: Vec<_> = options.namespaces.iter().map(|namespace| Some(namespace.as_str())).collect();
    if named.is_empty() { vec![None] } else { named }
}

/// Returns which custom resources of a namespace cannot be read, and why.
pub(crate) async fn unreadable(client: &Client, namespace: Option<&str>) -> Vec<String> {
    let one = ListParams::default().limit(1);
    let (clusters, users) = (scoped::<Clusters>(client, namespace), scoped::<Users>(client, namespace));
    let acls = untyped::<DynamicObject>(client, namespace, &ApiResource::erase::<MqttAcl>(&()));
    let clusters = clusters.list(&one).await.err().map(|error| format!("mqttclusters.covey.io: {error}"));
    let users = users.list(&one).await.err().map(|error| format!("mqttusers.covey.io: {error}"));
    let acls = acls.list(&one).await.err().map(|error| format!("mqttacls.covey.io: {error}"));
    clusters.into_iter().chain(users).chain(acls).collect()
}

/// Waits until the custom resources of a namespace can be read.
async fn await_namespace(client: Client, namespace: Option<String>) {
    loop {
        let unreadable = unreadable(&client, namespace.as_deref()).await;
        if unreadable.is_empty() {
            return;
        }
        tracing::warn!(namespace, error = unreadable.join("; "), "failed to read a watched namespace; trying again");
        tokio::time::sleep(NAMESPACE_RETRY).await;
    }
}

/// Runs the controllers of all watched namespaces until `shutdown` is cancelled.
pub(crate) async fn watch(context: &Arc<Context>, options: &Options, shutdown: &CancellationToken) {
    let scopes = scopes(options);
    let share = CONCURRENCY.div_ceil(u16::try_from(scopes.len()).unwrap_or(u16::MAX));
    let (stores, running): (Vec<_>, Vec<_>) =
        scopes.into_iter().map(|namespace| controllers(context, namespace, share, shutdown)).unzip();
    let forget = async {
        loop {
            tokio::time::sleep(FORGET_EVERY).await;
            context.forget_missing(|(namespace, name)| {
                let cluster = ObjectRef::new(name).within(namespace);
                stores.iter().any(|clusters| clusters.get(&cluster).is_some())
            });
        }
    };
    tokio::select! {
        _ = join_all(running) => {}
        () = forget.map(|(): ()| ()) => {}
    }
}

/// Returns the controllers of a namespace as a future that runs until `shutdown` is cancelled, and the clusters that they
/// know. Each works on `concurrency` objects at a time.
fn controllers(
    context: &Arc<Context>,
    namespace: Option<&str>,
    concurrency: u16,
    shutdown: &CancellationToken,
) -> (Store<Clusters>, BoxFuture<'static, ()>) {
    let watches::Started { watches, following, clusters, users, copies } = watches::start(context, namespace);
    let known = clusters.store.clone();
    let readable = await_namespace(context.client.clone(), namespace.map(str::to_owned));
    let reviews = crate::review::run(scoped(&context.client, namespace), Arc::clone(context));
    let (context, shutdown) = (Arc::clone(context), shutdown.clone());
    let running = async move {
        let of_cluster = |cluster| reconcile_cluster(cluster, Arc::clone(&context)).boxed();
        let of_user = |user| reconcile_user(user, Arc::clone(&context), Arc::clone(&watches)).boxed();
        let of_copy = |copy| reconcile_copy(copy, Arc::clone(&context)).boxed();
        let working = join3(
            control(clusters, of_cluster, concurrency, &shutdown),
            control(users, of_user, concurrency, &shutdown),
            control(copies, of_copy, concurrency, &shutdown),
        );
        tokio::select! {
            _ = readable.then(|()| join(following, reviews)) => {}
            _ = working => {}
        }
    };
    (known, Box::pin(running))
}

/// Runs a pass over each object in the queue. After `shutdown` it ends with the passes that are under way.
///
/// This is `kube::runtime::Controller` without its watches, which would share one backoff.
async fn control<K>(
    Queue { store, woken }: Queue<K>,
    pass: impl Fn(Arc<K>) -> BoxFuture<'static, Result<Action, PassError>>,
    concurrency: u16,
    shutdown: &CancellationToken,
) where
    K: Resource<DynamicType = ()> + Clone + 'static,
{
    // An applier that has never read its objects would not end when it is told to.
    let Some(Ok(())) = shutdown.run_until_cancelled(store.wait_until_ready()).await else { return };
    let spawn = |object, _| CancelableJoinHandle::spawn(pass(object).in_current_span(), &Handle::current());
    let woken = woken.map(Ok::<_, Infallible>).take_until(shutdown.clone().cancelled_owned());
    let config = Config::default().concurrency(concurrency).debounce(DEBOUNCE);
    // `finish` reports failed passes, and an object that was deleted in the meantime is no failure.
    applier(spawn, |_, error, _| after(error), Arc::new(()), store, woken, config).for_each(|_| ready(())).await;
}

async fn reconcile_cluster(cluster: Arc<Clusters>, context: Arc<Context>) -> Result<Action, PassError> {
    let key = (cluster.namespace().unwrap_or_default(), cluster.name_any());
    let (namespace, name) = (&key.0, &key.1);
    let started = Instant::now();
    context.changes.rearm(&key);
    context.liveness.begin(&key);
    // The metrics of a deleted cluster are dropped with its memory.
    drop(context.memory(&key));
    context.metrics.wanted(namespace, name, cluster.meta().generation.unwrap_or_default());
    let result = match &cluster.0 {
        Ok(live) => isolated(Box::pin(cluster::reconcile::reconcile_watched(&context, namespace, name, live))).await,
        Err(error) => {
            context.fleet.leave(&key);
            Err(PassError::Unreadable(error.error.clone()))
        }
    };
    let result = finish(&context, "mqttcluster", namespace, name, started, result);
    let next = result.as_ref().map_or_else(after, Action::clone);
    context.liveness.end(&key, next != Action::await_change());
    result
}

/// Runs the pass of a cluster for at most [`PASS_LIMIT`]. A panic fails only this pass: its cause may be an object of one namespace, and
/// each restart of the operator would panic again.
async fn isolated(pass: impl Future<Output = Result<Action, cluster::reconcile::Error>>) -> Result<Action, PassError> {
    let ended = tokio::time::timeout(PASS_LIMIT, AssertUnwindSafe(pass).catch_unwind()).await;
    Ok(ended.map_err(|_| PassError::TimedOut)?.map_err(|_| PassError::Panicked)??)
}

async fn reconcile_user(user: Arc<Users>, context: Arc<Context>, watches: Arc<Watches>) -> Result<Action, PassError> {
    let started = Instant::now();
    let result = match &user.0 {
        Ok(user) if !watches.has_cluster(user) => {
            let reported = orphan::reconcile(user, &context).await;
            reported.and(copies::publish(user, &context).await).map_err(PassError::from)
        }
        Ok(user) if copies::concern(user) => copies::publish(user, &context).await.map_err(PassError::from),
        Ok(_) => return Ok(Action::await_change()),
        Err(error) => Err(PassError::Unreadable(error.error.clone())),
    };
    finish(&context, "mqttuser", &user.namespace().unwrap_or_default(), &user.name_any(), started, result)
}

async fn reconcile_copy(copy: Arc<Copies>, context: Arc<Context>) -> Result<Action, PassError> {
    let started = Instant::now();
    let result = copies::delete_unwanted(&copy.metadata, &context).await;
    let result = result.map(|()| Action::await_change()).map_err(PassError::from);
    finish(&context, "mqttuser", &copy.namespace().unwrap_or_default(), &copy.name_any(), started, result)
}

fn finish(
    context: &Context,
    controller: &str,
    namespace: &str,
    name: &str,
    started: Instant,
    result: Result<Action, PassError>,
) -> Result<Action, PassError> {
    if let Err(error) = &result {
        tracing::warn!(controller, namespace, name, %error, "reconcile failed");
    }
    let failed = result.as_ref().err().map(PassError::category);
    context.metrics.reconciled(controller, namespace, name, failed, started.elapsed());
    result
}

/// Decides what follows a failed pass: a write conflict is retried after 200 ms, an unreadable object waits for a change.
fn after(error: &PassError) -> Action {
    use cluster::reconcile::Error::{Form, Status};
    match error {
        PassError::Unreadable(_) => Action::await_change(),
        PassError::Cluster(Status(source) | Form(source)) if is_conflict(source) => {
            Action::requeue(Duration::from_millis(200))
        }
        PassError::Cluster(_) | PassError::User(_) | PassError::TimedOut | PassError::Panicked => {
            Action::requeue(RETRY)
        }
    }
}

fn is_conflict(error: &kube::Error) -> bool {
    matches!(error, kube::Error::Api(status) if status.is_conflict())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use futures::channel::mpsc::unbounded;
    use k8s_openapi::api::core::v1::ConfigMap;
    use kube::api::ObjectMeta;
    use kube::runtime::{reflector, watcher};

    use super::*;

    #[tokio::test]
    async fn a_pass_that_panics_has_failed_and_is_repeated() {
        let error = isolated(async { panic!("planted") }).await.unwrap_err();
        assert_eq!((error.category(), after(&error)), ("panic", Action::requeue(RETRY)));
    }

    /// kube 5.0 took the objects that waited in the order of their hashes.
    #[tokio::test(start_paused = true)]
    async fn slow_passes_that_are_repeated_starve_no_object() {
        let ((store, mut writer), (wake, woken), (passed, passes)) = (reflector::store(), unbounded(), unbounded());
        for number in 0..10 {
            let metadata = ObjectMeta { name: Some(number.to_string()), ..ObjectMeta::default() };
            let object = ConfigMap { metadata, ..ConfigMap::default() };
            wake.unbounded_send(ObjectRef::from_obj(&object)).unwrap();
            writer.apply_watcher_event(&watcher::Event::InitApply(object));
        }
        writer.apply_watcher_event(&watcher::Event::InitDone);
        let pass = move |object: Arc<ConfigMap>| {
            passed.unbounded_send(object.name_any()).unwrap();
            tokio::time::sleep(2 * RETRY).map(|()| Ok(Action::requeue(RETRY))).boxed()
        };
        let shutdown = CancellationToken::new();
        let served: BTreeSet<String> = tokio::select! {
            () = control(Queue { store, woken }, pass, 1, &shutdown) => panic!("the controller has ended"),
            served = passes.take(10).collect() => served,
        };
        assert_eq!(served.len(), 10, "{served:?}");
    }
}
