//! `MqttUser`s: their credentials, their status, and the reconcile of users that no cluster takes. Every other user
//! is reconciled by the pass over its cluster ([`crate::cluster::reconcile`]).

pub(crate) mod copies;
pub mod credentials;
pub(crate) mod guest;
pub(crate) mod issuer;
pub mod orphan;
pub mod status;

use covey_crds::MqttUser;
use covey_crds::condition::READY;
use kube::Resource as _;
use kube::runtime::events::EventType;

use crate::conditions::find;
use crate::context::Context;

/// Publishes an Event with the user's Ready condition.
pub(crate) async fn tell(context: &Context, user: &MqttUser) {
    let Some(ready) = user.status.as_ref().and_then(|status| find(&status.conditions, READY)) else { return };
    let type_ = if ready.status == "True" { EventType::Normal } else { EventType::Warning };
    context.event(&user.object_ref(&()), type_, &ready.reason, "Reconcile", &ready.message).await;
}
