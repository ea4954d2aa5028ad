//! The cluster that `covey can-i`, `covey denials` and `covey replay` ask about: its manifests, and the way to its brokers.

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context as _, bail};
use covey_crds::{MqttCluster, MqttUser};
use covey_operator::access::RuleSet;
use covey_operator::declared;
use covey_operator::inspect::Brokers;
use tokio::sync::OnceCell;

use crate::local;
use crate::manifest::{self, Key, Manifests};

/// Arguments that name a cluster.
#[derive(Debug, clap::Args)]
#[group(skip)]
pub(crate) struct Arguments {
    /// File with manifests; can be given several times. Without it the manifests are read from Kubernetes.
    #[arg(long = "file", short, value_name = "FILE")]
    files: Vec<PathBuf>,
    /// Namespace; without it, the default one of the kubeconfig.
    #[arg(long, short)]
    namespace: Option<String>,
    /// Name of the MqttCluster. Needed if there are several.
    #[arg(long)]
    cluster: Option<String>,
    /// Directory of the `covey local` that runs the files, if its brokers have to be asked.
    #[arg(long, default_value = local::DATA, requires = "files")]
    data: PathBuf,
}

/// A cluster with its users and shared rules.
pub(crate) struct Target {
    pub(crate) cluster: MqttCluster,
    pub(crate) users: Vec<MqttUser>,
    pub(crate) acls: Vec<Arc<RuleSet>>,
    key: Key,
    /// Directory of `covey local`; `None` if the cluster is in Kubernetes.
    data: Option<PathBuf>,
    brokers: OnceCell<Brokers>,
}

impl Arguments {
    /// Reads the manifests, and returns the cluster that is meant.
    pub(crate) async fn open(&self) -> anyhow::Result<Target> {
        let manifests = if self.files.is_empty() {
            let stored = declared::read(self.namespace.clone()).await;
            Manifests::stored(stored.context("failed to read the manifests from Kubernetes")?)
        } else {
            manifest::read(&self.files, &manifest::texts(&self.files)?)?
        };
        self.select(&manifests)
    }

    /// Returns the cluster that is meant among these manifests.
    pub(crate) fn select(&self, manifests: &Manifests) -> anyhow::Result<Target> {
        let (key, cluster) = chosen(manifests, self)?;
        Ok(Target {
            cluster: cluster.clone(),
            users: manifests.users_of(key),
            acls: manifests.rule_sets_of(key),
            key: key.clone(),
            data: (!self.files.is_empty()).then(|| self.data.clone()),
            brokers: OnceCell::new(),
        })
    }
}

impl Target {
    /// Returns the brokers, which are looked for at the first call.
    pub(crate) async fn brokers(&self) -> anyhow::Result<&Brokers> {
        let find = || async {
            match &self.data {
                Some(data) => local::brokers(data, &self.key),
                None => Ok(Brokers::find(&kube::Client::try_default().await?, &self.key.0, &self.key.1).await?),
            }
        };
        self.brokers.get_or_try_init(find).await
    }
}

/// Returns the cluster that is asked about.
fn chosen<'a>(manifests: &'a Manifests, arguments: &Arguments) -> anyhow::Result<(&'a Key, &'a MqttCluster)> {
    let is_meant = |((namespace, name), _): &(&Key, &MqttCluster)| {
        arguments.namespace.as_ref().is_none_or(|asked| asked == namespace)
            && arguments.cluster.as_ref().is_none_or(|asked| asked == name)
    };
    let found: Vec<_> = manifests.clusters.iter().filter(is_meant).collect();
    match found[..] {
        [cluster] => Ok(cluster),
        [] => bail!("there is no such MqttCluster; --namespace and --cluster name another one"),
        _ => {
            let names: Vec<&str> = found.iter().map(|((_, name), _)| name.as_str()).collect();
            bail!("there are several clusters; name one of them with --cluster: {}", names.join(", "))
        }
    }
}
