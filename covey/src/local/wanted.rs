//! The desired state of a local cluster, from its manifest and the command line.

use covey_crds::MqttCluster;
use covey_operator::cluster::validate::{self, ValidatedCluster};

use super::cluster::Error;
use super::directory::State;
use super::ports;
use crate::manifest::Key;

/// Where clients connect, as the command line says.
#[derive(Debug, Clone, Copy, clap::Args)]
pub(super) struct Entrance {
    /// Port of the first broker; broker n listens on port + n.
    #[arg(long, default_value_t = covey_contract::names::PORT_MQTT)]
    port: u16,
    /// Also run the haproxy of this machine in front of each cluster, as spec.proxy does on Kubernetes.
    #[arg(long)]
    pub(super) proxy: bool,
}

/// Validates the manifest as the operator does, and sets the local ports.
pub(super) fn validated(
    key: &Key,
    manifest: &MqttCluster,
    entrance: Entrance,
    state: &State,
) -> Result<ValidatedCluster, Error> {
    let mut manifest = manifest.clone();
    manifest.metadata.uid = Some(state.uid.clone());
    if entrance.proxy {
        manifest.spec.proxy.get_or_insert_default();
    }
    let name = || key.1.clone();
    let mut wanted = validate::validate(&manifest, &validate::ImageDefaults::default())
        .map_err(|source| Error::Invalid { name: name(), source })?;
    if wanted.replicas < state.replicas {
        let problem = "replicas can only grow: moving data away from a broker before its removal is not supported yet";
        return Err(Error::Fixed { name: name(), problem });
    }
    if wanted.shards != state.shards {
        return Err(Error::Fixed {
            name: name(),
            problem: "shards cannot change after creation: create another cluster",
        });
    }
    ports::place(&mut wanted.listeners, entrance.port, state, wanted.replicas)?;
    if entrance.proxy {
        ports::place_proxy(&mut wanted.listeners, state, wanted.replicas)?;
    } else {
        wanted.proxy = None;
    }
    Ok(wanted)
}
