//! The watches of a namespace, or of all: which pass an event asks for. [`crate::controllers`] runs the passes.
//!
//! Invariant: a watch that fails pauses alone, and what it may have missed counts as changed. Of children, pods, Secrets and
//! namespaces only the metadata is transferred: a change starts a pass, and the pass reads the object.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use covey_contract::names;
use covey_crds::{MqttAcl, MqttCluster, MqttUser};
use futures::channel::mpsc::{UnboundedReceiver, UnboundedSender, unbounded};
use futures::future::{BoxFuture, join_all};
use futures::{FutureExt as _, Stream, StreamExt as _};
use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, StatefulSet};
use k8s_openapi::api::core::v1::{ConfigMap, Namespace, Pod, Secret, Service};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use kube::api::{ApiResource, DynamicObject, PartialObjectMeta};
use kube::core::{DeserializeGuard, DynamicResourceScope};
use kube::runtime::reflector::store::Writer;
use kube::runtime::reflector::{ObjectRef, Store};
use kube::runtime::watcher::{Config, Event};
use kube::runtime::{reflector, watcher};
use kube::{Api, Client, Resource, ResourceExt as _};

use crate::cluster::listeners::certificate_secret;
use crate::context::{Context, Key};
use crate::user::{copies, guest};
use crate::user_changes::UserObject;

pub(crate) type Clusters = DeserializeGuard<MqttCluster>;
pub(crate) type Users = DeserializeGuard<MqttUser>;
pub(crate) type Copies = PartialObjectMeta<Secret>;
type Namespaces = PartialObjectMeta<Namespace>;
/// The metadata of an object of any kind.
type Metadata = PartialObjectMeta<DynamicObject>;

/// Milliseconds after which a failed watch is tried again. The pause does not grow, because revocations wait for it.
const PAUSE: Range<u64> = 1000..3000;

/// The objects of a controller, and those over which it is to run a pass.
pub(crate) struct Queue<K: Resource<DynamicType = ()> + 'static> {
    pub(crate) store: Store<K>,
    pub(crate) woken: UnboundedReceiver<ObjectRef<K>>,
}

/// The other end of a [`Queue`]. Only objects of the store are sent, and the task that sends also empties the queue.
struct Known<K: Resource<DynamicType = ()> + 'static> {
    store: Store<K>,
    wake: UnboundedSender<ObjectRef<K>>,
}

impl<K: Resource<DynamicType = ()> + Clone> Known<K> {
    fn new() -> (Self, Queue<K>, Writer<K>) {
        let ((store, writer), (wake, woken)) = (reflector::store(), unbounded());
        (Self { store: store.clone(), wake }, Queue { store, woken }, writer)
    }

    fn wake(&self, object: ObjectRef<K>) {
        if self.store.get(&object).is_some() {
            // Fails only after the shutdown.
            self.wake.unbounded_send(object).unwrap_or_default();
        }
    }

    fn wake_all(&self, is_concerned: impl Fn(&K) -> bool) {
        for object in self.store.state_filter(is_concerned) {
            self.wake(ObjectRef::from_obj(&object));
        }
    }
}

/// What the watches have seen.
pub(crate) struct Watches {
    context: Arc<Context>,
    /// The watched namespace; `None` stands for all.
    scope: Option<String>,
    clusters: Known<Clusters>,
    users: Known<Users>,
    /// Empty, like `namespaces`, unless all namespaces are watched.
    copies: Known<Copies>,
    namespaces: Store<Namespaces>,
}

/// Result of [`start`].
pub(crate) struct Started {
    pub(crate) watches: Arc<Watches>,
    /// Fills the queues, and never ends.
    pub(crate) following: BoxFuture<'static, ()>,
    pub(crate) clusters: Queue<Clusters>,
    pub(crate) users: Queue<Users>,
    pub(crate) copies: Queue<Copies>,
}

/// What must be read again if a watch has missed events.
#[derive(Clone, Copy)]
enum Feeds {
    /// What a pass reads after every change.
    Inputs,
    /// What it reads only as [`crate::user_changes`] tells it.
    Users,
}

/// Prepares the watches of a namespace, or of all.
pub(crate) fn start(context: &Arc<Context>, scope: Option<&str>) -> Started {
    let client = &context.client;
    let (known_clusters, clusters, cluster_writer) = Known::new();
    let (known_users, users, user_writer) = Known::new();
    let (known_copies, copies, copy_writer) = Known::new();
    let (namespaces, namespace_writer) = reflector::store();
    let watches = Arc::new(Watches {
        context: Arc::clone(context),
        scope: scope.map(str::to_owned),
        clusters: known_clusters,
        users: known_users,
        copies: known_copies,
        namespaces,
    });
    let mut all = watches.follow_metadata();
    let events = reflector(cluster_writer, watcher(scoped(client, scope), Config::default()));
    all.push(watches.follow(events, Feeds::Inputs, Watches::on_cluster));
    let events = reflector(user_writer, watcher(scoped(client, scope), Config::default()));
    all.push(watches.follow(events, Feeds::Users, Watches::on_user));
    let events = watcher(untyped(client, scope, &ApiResource::erase::<MqttAcl>(&())), Config::default());
    all.push(watches.follow(events, Feeds::Inputs, |watches, acl| watches.changed(cluster_of_acl(acl))));
    if scope.is_none() {
        let events = reflector(namespace_writer, watcher(Api::all(client.clone()), Config::default()));
        all.push(watches.follow(events, Feeds::Inputs, Watches::on_namespace));
        let events =
            reflector(copy_writer, watcher(Api::all(client.clone()), Config::default().labels(copies::LABEL_USER)));
        all.push(watches.follow(events, Feeds::Inputs, Watches::on_copy));
    }
    Started { watches, following: join_all(all).map(drop).boxed(), clusters, users, copies }
}

impl Watches {
    /// Watches children, pods, the Secrets of users, and the certificates of listeners, whose authority is in these Secrets.
    fn follow_metadata(self: &Arc<Self>) -> Vec<BoxFuture<'static, ()>> {
        let follow = |kind: &ApiResource, config, feeds, on: fn(&Self, &Metadata)| {
            self.follow(watcher(untyped(&self.context.client, self.scope.as_deref(), kind), config), feeds, on)
        };
        let labelled = |labels: &str| Config::default().labels(labels);
        let ours = || labelled(&format!("app.kubernetes.io/managed-by={}", names::FIELD_MANAGER));
        let child = |kind| follow(&kind, ours(), Feeds::Inputs, Self::on_child);
        let secrets = ApiResource::erase::<Secret>(&());
        vec![
            child(ApiResource::erase::<StatefulSet>(&())),
            child(ApiResource::erase::<Deployment>(&())),
            child(ApiResource::erase::<DaemonSet>(&())),
            child(ApiResource::erase::<Service>(&())),
            child(ApiResource::erase::<ConfigMap>(&())),
            child(ApiResource::erase::<PodDisruptionBudget>(&())),
            child(ApiResource::erase::<NetworkPolicy>(&())),
            child(secrets.clone()),
            follow(&secrets, labelled(names::LABEL_ACCESS_PART), Feeds::Users, Self::on_part),
            follow(&secrets, labelled(names::LABEL_USER), Feeds::Users, Self::on_password),
            follow(&secrets, Config::default().fields("type=kubernetes.io/tls"), Feeds::Inputs, Self::on_certificate),
            follow(&ApiResource::erase::<Pod>(&()), labelled(names::LABEL_CLUSTER), Feeds::Inputs, Self::on_pod),
        ]
    }

    /// Calls `on` with each object that is changed or deleted.
    fn follow<K: Send + 'static>(
        self: &Arc<Self>,
        events: impl Stream<Item = watcher::Result<Event<K>>> + Send + 'static,
        feeds: Feeds,
        on: fn(&Self, &K),
    ) -> BoxFuture<'static, ()> {
        let (watches, mut events) = (Arc::clone(self), events.boxed());
        Box::pin(async move {
            while let Some(event) = events.next().await {
                match event {
                    Ok(Event::Apply(object) | Event::Delete(object)) => on(&watches, &object),
                    Ok(Event::Init | Event::InitApply(_)) => {}
                    // A list does not say what was deleted before it.
                    Ok(Event::InitDone) => {
                        watches.missed(feeds);
                        watches.clusters.wake_all(|_| true);
                        watches.users.wake_all(|_| true);
                        watches.copies.wake_all(|_| true);
                    }
                    Err(error) => {
                        watches.failed(feeds, &error);
                        tokio::time::sleep(Duration::from_millis(rand::random_range(PAUSE))).await;
                    }
                }
            }
        })
    }

    fn failed(&self, feeds: Feeds, error: &watcher::Error) {
        let controller = match feeds {
            Feeds::Inputs => "mqttcluster",
            Feeds::Users => "mqttuser",
        };
        tracing::warn!(controller, namespace = self.scope, %error, "watch failed; it is tried again");
        self.context.metrics.watch_failed(controller);
        self.missed(feeds);
    }

    fn missed(&self, feeds: Feeds) {
        // First, so that a pass that sees the mark does not rely on the changes.
        if matches!(feeds, Feeds::Users) {
            self.context.user_changes.forget_all(self.scope.as_deref());
        }
        self.context.changes.mark_all(self.scope.as_deref());
    }

    /// Notes that an object of the cluster has changed, and asks for a pass.
    fn changed(&self, cluster: Option<ObjectRef<Clusters>>) {
        let Some(cluster) = cluster.filter(|cluster| self.clusters.store.get(cluster).is_some()) else { return };
        let key = key_of(&cluster);
        self.context.changes.mark(&key.0, &key.1);
        if self.context.changes.wake(key) {
            self.clusters.wake(cluster);
        }
    }

    fn changed_all(&self, is_concerned: impl Fn(&Clusters) -> bool) {
        for cluster in self.clusters.store.state_filter(is_concerned) {
            self.changed(Some(ObjectRef::from_obj(&cluster)));
        }
    }

    /// Returns whether the pass over a cluster takes care of the user, as far as the watches know.
    pub(crate) fn has_cluster(&self, user: &MqttUser) -> bool {
        self.admits_namespace_of(user) && guest::problem(user).is_none()
    }

    fn admits_namespace_of(&self, user: &MqttUser) -> bool {
        let Some(cluster) = self.clusters.store.get(&cluster_of(user)) else { return false };
        let Some(from) = user.guest_from() else { return true };
        let both = cluster.0.as_ref().ok().zip(self.namespaces.get(&ObjectRef::new(from)));
        both.is_some_and(|(cluster, namespace)| guest::admits(cluster, namespace.labels()))
    }

    fn on_cluster(&self, cluster: &Clusters) {
        let reference = ObjectRef::from_obj(cluster);
        let is_deleted = self.clusters.store.get(&reference).is_none();
        let observed = cluster.0.as_ref().ok().and_then(|cluster| cluster.status.as_ref()?.observed_generation);
        // A new status must not start a pass over each of thousands of users.
        if is_deleted || observed != cluster.meta().generation {
            let may_lose =
                |user: &MqttUser| (is_deleted || user.guest_from().is_some()) && cluster_of(user) == reference;
            self.users.wake_all(|user| user.0.as_ref().is_ok_and(may_lose));
        }
        self.clusters.wake(reference);
    }

    fn on_user(&self, object: &Users) {
        let reference = ObjectRef::from_obj(object);
        let name = copies::name(&object.namespace().unwrap_or_default(), &reference.name);
        self.copies.wake_all(|copy| copy.metadata.name.as_ref() == Some(&name));
        self.users.wake(reference);
        match &object.0 {
            Ok(user) => self.note(user, UserObject::User(guest::key(user).into_owned()), user.resource_version()),
            // A user that cannot be parsed does not say whose it is.
            Err(_) => self.missed(Feeds::Users),
        }
    }

    fn on_password(&self, secret: &Metadata) {
        let Some((name, namespace)) = secret.labels().get(names::LABEL_USER).zip(secret.namespace()) else { return };
        let reference = ObjectRef::new(name).within(&namespace);
        let object = self.users.store.get(&reference);
        let Some(DeserializeGuard(Ok(user))) = object.as_deref() else {
            self.note_unclaimed(&namespace, secret);
            return;
        };
        let key = guest::qualified(user.guest_from(), &secret.name_any()).into_owned();
        self.note(user, UserObject::Secret(key), secret.resource_version());
        self.users.wake(reference);
    }

    /// Notes a Secret whose user is not in the store, for each cluster that may have read it: a pass can list a user before the
    /// watch reports it. That report starts the pass. [`Self::missed`] would list all users after each deletion of one.
    fn note_unclaimed(&self, namespace: &str, secret: &Metadata) {
        for cluster in self.clusters.store.state() {
            let key = key_of(&ObjectRef::from_obj(&*cluster));
            let from = (key.0 != namespace).then_some(namespace);
            if from.is_none() || cluster.0.as_ref().is_ok_and(|cluster| cluster.spec.acl.namespace_selector.is_some()) {
                let object = UserObject::Secret(guest::qualified(from, &secret.name_any()).into_owned());
                self.context.user_changes.note(&key, object, secret.resource_version().unwrap_or_default());
            }
        }
    }

    /// Notes which object of a user has changed. A namespace that is not admitted starts no pass.
    fn note(&self, user: &MqttUser, object: UserObject, version: Option<String>) {
        let cluster = cluster_of(user);
        // In any case: the pass may have seen a label of the namespace that its watch has yet to report.
        self.context.user_changes.note(&key_of(&cluster), object, version.unwrap_or_default());
        self.changed(self.admits_namespace_of(user).then_some(cluster));
    }

    fn on_namespace(&self, namespace: &Namespaces) {
        let name = namespace.name_any();
        self.changed_all(|cluster| {
            cluster.0.as_ref().is_ok_and(|cluster| cluster.spec.acl.namespace_selector.is_some())
        });
        let is_concerned = |user: &MqttUser| user.guest_from() == Some(&name) || copies::targets(user).contains(&name);
        self.users.wake_all(|user| user.0.as_ref().is_ok_and(is_concerned));
        self.copies.wake_all(|copy| copy.metadata.namespace.as_ref() == Some(&name));
    }

    fn on_copy(&self, copy: &Copies) {
        self.copies.wake(ObjectRef::from_obj(copy));
        if let Some((namespace, user)) = copies::source(&copy.metadata) {
            self.users.wake(ObjectRef::new(user).within(namespace));
        }
    }

    fn on_child(&self, child: &Metadata) {
        // Somebody may have replaced it without its owner.
        self.changed(owner_of(child).or_else(|| labelled_cluster(child)));
    }

    fn on_part(&self, part: &Metadata) {
        let Some(cluster) = labelled_cluster(part) else { return };
        let version = part.resource_version().unwrap_or_default();
        self.context.user_changes.note(&key_of(&cluster), UserObject::Secret(part.name_any()), version);
        self.changed(Some(cluster));
    }

    fn on_certificate(&self, secret: &Metadata) {
        self.changed_all(|cluster| presents(cluster, secret));
    }

    fn on_pod(&self, pod: &Metadata) {
        self.changed(labelled_cluster(pod));
    }
}

/// Returns the API of a kind in one namespace, or in all.
pub(crate) fn scoped<K>(client: &Client, namespace: Option<&str>) -> Api<K>
where
    K: Resource<Scope = NamespaceResourceScope, DynamicType = ()>,
{
    match namespace {
        Some(namespace) => Api::namespaced(client.clone(), namespace),
        None => Api::all(client.clone()),
    }
}

/// Returns the API of a kind that is known only at run time. One Rust type for all watched kinds keeps the code small.
pub(crate) fn untyped<K>(client: &Client, namespace: Option<&str>, resource: &ApiResource) -> Api<K>
where
    K: Resource<DynamicType = ApiResource, Scope = DynamicResourceScope>,
{
    match namespace {
        Some(namespace) => Api::namespaced_with(client.clone(), namespace, resource),
        None => Api::all_with(client.clone(), resource),
    }
}

fn key_of(cluster: &ObjectRef<Clusters>) -> Key {
    (cluster.namespace.clone().unwrap_or_default(), cluster.name.clone())
}

/// Returns the cluster that the label of the object names.
fn labelled_cluster(object: &Metadata) -> Option<ObjectRef<Clusters>> {
    Some(ObjectRef::new(object.labels().get(names::LABEL_CLUSTER)?).within(&object.namespace()?))
}

/// Returns the cluster that controls the object.
fn owner_of(child: &Metadata) -> Option<ObjectRef<Clusters>> {
    let owner = child.owner_references().iter().find(|owner| owner.controller == Some(true))?;
    let is_cluster = owner.kind == MqttCluster::kind(&()) && owner.api_version == MqttCluster::api_version(&());
    is_cluster.then(|| ObjectRef::new(&owner.name).within(&child.namespace().unwrap_or_default()))
}

/// Returns whether the first listener of the cluster presents the certificate in the Secret.
fn presents(cluster: &Clusters, secret: &Metadata) -> bool {
    let cluster = cluster.0.as_ref().ok().filter(|cluster| cluster.namespace() == secret.namespace());
    let certificate = cluster.and_then(certificate_secret);
    certificate.is_some() && certificate == secret.metadata.name.as_deref()
}

fn cluster_of(user: &MqttUser) -> ObjectRef<Clusters> {
    ObjectRef::new(&user.spec.cluster_ref.name).within(user.cluster_namespace())
}

/// Returns the cluster of an `MqttAcl`, also of one that cannot be parsed.
fn cluster_of_acl(acl: &DynamicObject) -> Option<ObjectRef<Clusters>> {
    let cluster = acl.data.pointer("/spec/clusterRef/name")?.as_str()?;
    Some(ObjectRef::new(cluster).within(&acl.namespace()?))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::lease::WritePermit;
    use crate::metrics::Metrics;
    use crate::options::Options;
    use crate::test_support::cluster;
    use crate::user_changes::Changed;

    #[tokio::test]
    async fn a_changed_password_is_noted_before_the_watch_reports_its_user() {
        let service = tower::service_fn(|_: http::Request<kube::client::Body>| {
            std::future::pending::<Result<http::Response<kube::client::Body>, std::convert::Infallible>>()
        });
        let (client, metrics) = (Client::new(service, "floor"), Metrics::new("test").unwrap());
        let context = Arc::new(Context::new(client, WritePermit::permanent(), metrics, &Options::default()));
        let (clusters, _queue, mut writer) = Known::<Clusters>::new();
        writer.apply_watcher_event(&Event::Apply(DeserializeGuard(Ok(cluster("{acl: {namespaceSelector: {}}}")))));
        let (users, copies, namespaces) = (Known::new().0, Known::new().0, reflector::store().0);
        let watches = Watches { context, scope: None, clusters, users, copies, namespaces };
        let (changes, key) = (&watches.context.user_changes, ("floor".to_owned(), "mosaic".to_owned()));
        assert_eq!(changes.take(&key), None);
        for (namespace, noted) in [("floor", "own"), ("press", "press/own")] {
            let labels = json!({names::LABEL_USER: "ann"});
            let metadata = json!({"name": "own", "namespace": namespace, "resourceVersion": "7", "labels": labels});
            watches.on_password(&serde_json::from_value(json!({"metadata": metadata})).unwrap());
            assert_eq!(changes.take(&key), Some(Changed::from([(UserObject::Secret(noted.into()), "7".to_owned())])));
        }
    }

    #[test]
    fn a_certificate_concerns_the_clusters_that_present_it() {
        let of = |namespace: &str, listener: &serde_json::Value| -> Clusters {
            let metadata = json!({"name": "prod", "namespace": namespace});
            serde_json::from_value(json!({"metadata": metadata, "spec": {"listeners": [listener]}})).unwrap()
        };
        let secret = json!({"metadata": {"name": "prod-tls", "namespace": "iot"}});
        let secret: Metadata = serde_json::from_value(secret).unwrap();
        let tls = json!({"name": "mqtts", "protocol": "mqtts", "port": 8883, "tls": {"secretName": "prod-tls"}});
        assert!(presents(&of("iot", &tls), &secret));
        assert!(!presents(&of("other", &tls), &secret));
        assert!(!presents(&of("iot", &json!({"name": "mqtt", "port": 1883})), &secret));
    }
}
