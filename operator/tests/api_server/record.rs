//! A record of every state of the pods of a namespace, from the events of their watch, with what must never happen.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt as _;

/// Grace period in seconds of the evictions by drains, which tells them from those of the operator.
pub(crate) const DRAIN: u32 = 7;

/// Number of nodes of every cluster.
pub(crate) const NODES: u32 = 3;

/// The clusters of a namespace. Recording begins when all nodes of a cluster serve and are in sync for the first time.
#[derive(Debug, Default)]
pub(crate) struct Record {
    clusters: BTreeMap<String, Cluster>,
    /// Image of the current template.
    pub(crate) image: String,
    /// Largest number of pods of a cluster that were missing, stopping or not ready at the same time.
    pub(crate) most_out: usize,
    /// Largest number of clusters that had such a pod or pods of two templates at the same time.
    pub(crate) most_rolling: usize,
    /// Pods that the operator evicted.
    pub(crate) evicted: u32,
    /// Pods that a drain evicted.
    pub(crate) drained: u32,
    pub(crate) faults: Vec<String>,
}

#[derive(Debug, Default)]
struct Cluster {
    pods: BTreeMap<u32, Seen>,
    is_recorded: bool,
}

/// A pod as the last event showed it.
#[derive(Debug, Clone)]
struct Seen {
    uid: String,
    image: String,
    is_ready: bool,
    is_leaving: bool,
}

impl Cluster {
    /// Returns the nodes whose pod is missing, stopping or not ready.
    fn out(&self) -> BTreeSet<u32> {
        let is_out = |pod: Option<&Seen>| pod.is_none_or(|pod| !pod.is_ready || pod.is_leaving);
        (0..NODES).filter(|ordinal| is_out(self.pods.get(ordinal))).collect()
    }

    fn is_rolling(&self) -> bool {
        let images: BTreeSet<&str> = self.pods.values().map(|pod| pod.image.as_str()).collect();
        self.is_recorded && (!self.out().is_empty() || images.len() > 1)
    }
}

/// Returns the cluster and the ordinal of a pod.
pub(crate) fn place(pod: &Pod) -> (String, u32) {
    let name = pod.name_any();
    let (cluster, ordinal) = name.rsplit_once('-').unwrap();
    (cluster.to_owned(), ordinal.parse().unwrap())
}

pub(crate) fn image(pod: &Pod) -> String {
    pod.spec.as_ref().unwrap().containers[0].image.clone().unwrap_or_default()
}

fn seen(pod: &Pod) -> Seen {
    let conditions = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let is_ready = conditions.into_iter().any(|one| one.type_ == "Ready" && one.status == "True");
    let is_leaving = pod.metadata.deletion_timestamp.is_some();
    Seen { uid: pod.uid().unwrap(), image: image(pod), is_ready, is_leaving }
}

impl Record {
    pub(crate) fn new(clusters: &[&str]) -> Self {
        let clusters = clusters.iter().map(|name| ((*name).to_owned(), Cluster::default())).collect();
        Self { clusters, ..Self::default() }
    }

    /// Records an event. `missing` are the nodes that do not serve or lack entries.
    pub(crate) fn note(&mut self, pod: &Pod, is_gone: bool, missing: &[u32]) {
        let (name, ordinal) = place(pod);
        let now = seen(pod);
        let cluster = self.clusters.get_mut(&name).unwrap();
        cluster.is_recorded |= cluster.out().is_empty() && missing.is_empty();
        let before = cluster.pods.get(&ordinal).filter(|before| before.uid == now.uid && !before.is_leaving).cloned();
        if let Some(before) = before.filter(|_| cluster.is_recorded && (is_gone || now.is_leaving)) {
            let mut others = cluster.out();
            others.extend(missing);
            others.remove(&ordinal);
            if before.is_ready && !others.is_empty() {
                let fault = format!("{name}-{ordinal} was evicted while {others:?} did not serve or lacked entries");
                self.faults.push(fault);
            }
            // The grace period tells the operator's evictions from those of a drain. The API server sets it to 0 for a pod that
            // is not bound to a machine, so such a deletion counts for neither.
            let grace = pod.metadata.deletion_grace_period_seconds.unwrap_or(0);
            if grace == i64::from(DRAIN) {
                self.drained += 1;
            } else if grace > 0 {
                self.evicted += 1;
                if before.image == self.image {
                    self.faults.push(format!("the operator evicted {name}-{ordinal}, which runs the current template"));
                }
            }
        }
        if is_gone {
            cluster.pods.remove(&ordinal);
        } else {
            cluster.pods.insert(ordinal, now);
        }
        if cluster.is_recorded {
            self.most_out = self.most_out.max(cluster.out().len());
        }
        let rolling = self.clusters.values().filter(|cluster| cluster.is_rolling()).count();
        self.most_rolling = self.most_rolling.max(rolling);
    }

    /// Returns whether every pod is ready and runs the current template.
    pub(crate) fn is_rolled(&self) -> bool {
        let is_current = |cluster: &Cluster| cluster.pods.values().all(|pod| pod.image == self.image);
        self.clusters.values().all(|cluster| cluster.out().is_empty() && is_current(cluster))
    }

    /// Returns the UIDs of the pods of a cluster, by ordinal.
    pub(crate) fn uids(&self, cluster: &str) -> BTreeMap<u32, String> {
        self.clusters[cluster].pods.iter().map(|(ordinal, pod)| (*ordinal, pod.uid.clone())).collect()
    }
}
