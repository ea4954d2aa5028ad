//! Reconciles an `MqttCluster`: brings the observed state to the desired state.
//!
//! The steps of a pass are drawn in docs/design/operator.md#one-pass; [`reconcile`] carries them out.

pub(crate) mod access;
pub mod acls;
pub(crate) mod alerting;
pub mod apply;
pub mod build;
pub(crate) mod candidates;
pub mod certificates;
pub(crate) mod claims;
pub(crate) mod configs;
pub mod cost;
pub mod dereference;
pub mod evictions;
pub mod formation;
pub mod growth;
pub mod listeners;
pub(crate) mod lost_volume;
pub(crate) mod narrow;

#[cfg(test)]
mod node_samples;
pub mod nodes;
pub mod ownership;
pub mod postponement;
pub mod problem;
pub mod reconcile;
pub(crate) mod record;
pub mod rollout;
pub mod scale;
pub mod size;
pub mod status;
pub(crate) mod surplus;
pub(crate) mod trial;
pub mod user_objects;
pub mod validate;
