//! Asks all brokers of a cluster about access, for `MqttAccessReview`s and for the command line.
//!
//! Invariant: nothing is changed, and a broker that does not answer is named in the result.

use std::time::Duration;

use covey_contract::names;
use covey_contract::proto::{Denial, ReviewReply, ReviewRequest};
use covey_crds::MqttCluster;
use futures::future::{BoxFuture, join_all};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Secret;
use kube::{Api, Client, ResourceExt as _};

use crate::admin::{self, Credentials};
use crate::cluster::certificates::text;
use crate::cluster::{build, dereference};
use crate::lease::WritePermit;
use crate::peer_ca::{self, Authority};

const CONNECT_TIMEOUT: Duration = Duration::from_millis(1500);

/// Why the brokers could not be asked.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("failed to find the brokers: {0}")]
    Read(#[from] kube::Error),
    #[error(transparent)]
    Certificate(#[from] peer_ca::Error),
    #[error(transparent)]
    Admin(#[from] admin::Error),
    #[error("no broker has an answer\n{0}")]
    Unanswered(String),
}

/// The brokers of one cluster, with their names.
#[derive(Debug)]
pub struct Brokers(Vec<(String, admin::Client)>);

/// What the brokers have answered.
#[derive(Debug)]
pub struct Answers<T> {
    /// Name and answer of at least one broker.
    pub given: Vec<(String, T)>,
    /// A line for each of the others.
    pub missing: String,
}

impl Brokers {
    /// Prepares connections to brokers, each given by name, host and admin port.
    ///
    /// # Errors
    /// If an address or the credentials cannot be parsed.
    pub fn new(brokers: impl Iterator<Item = (String, String, u16)>, credentials: &Credentials) -> Result<Self, Error> {
        let clients = brokers.map(|(name, host, port)| {
            Ok((name, admin::Client::new(&host, port, credentials, WritePermit::permanent(), CONNECT_TIMEOUT)?))
        });
        clients.collect::<Result<_, _>>().map(Self)
    }

    /// Finds the brokers of a cluster in Kubernetes, and issues a certificate for them with the cluster's authority.
    ///
    /// # Errors
    /// If the cluster, its pods or the Secrets of its certificates cannot be read.
    pub fn find<'a>(client: &'a Client, namespace: &'a str, name: &'a str) -> BoxFuture<'a, Result<Self, Error>> {
        Box::pin(async move {
            let cluster = Api::<MqttCluster>::namespaced(client.clone(), namespace).get_metadata(name).await?;
            let cluster_uid = cluster.uid().unwrap_or_default();
            let (secrets, children) = (Api::<Secret>::namespaced(client.clone(), namespace), build::names(name));
            let stored = secrets.get(&children.peer_ca).await?;
            let ca = text(&secrets.get(&children.peer_tls).await?, names::TLS_CA);
            let pods = dereference::pods(client, namespace, name).await?;
            let authority = Authority::from_pem(&text(&stored, names::TLS_CERT), &text(&stored, names::TLS_KEY))?;
            let leaf = authority.issue_operator(&cluster_uid, Timestamp::now())?;
            let brokers =
                pods.into_iter().filter_map(|pod| Some((pod.name_any(), pod.status?.pod_ip?, names::PORT_ADMIN)));
            Self::new(brokers, &Credentials { cluster_uid, ca, leaf })
        })
    }

    /// Asks what a client may do. If brokers differ, the answer is that of one that denies it. Affected clients are added up.
    ///
    /// # Errors
    /// If no broker has an answer.
    pub fn review<'a>(&'a self, request: &'a ReviewRequest) -> BoxFuture<'a, Result<ReviewReply, Error>> {
        Box::pin(async move { self.ask(|client| client.review(request.clone())).await.map(combined) })
    }

    /// Returns the latest denials of each broker.
    ///
    /// # Errors
    /// If no broker answers.
    pub fn denials(&self) -> BoxFuture<'_, Result<Answers<Vec<Denial>>, Error>> {
        Box::pin(self.ask(admin::Client::denials))
    }

    async fn ask<T, F>(&self, question: impl Fn(admin::Client) -> F) -> Result<Answers<T>, Error>
    where
        F: Future<Output = Result<T, admin::Error>>,
    {
        let asked: Vec<F> = self.0.iter().map(|(_, client)| question(client.clone())).collect();
        let (mut given, mut missing) = (Vec::new(), Vec::new());
        for (answer, (name, _)) in join_all(asked).await.into_iter().zip(&self.0) {
            match answer {
                Ok(answer) => given.push((name.clone(), answer)),
                Err(error) => missing.push(format!("no answer from {name}: {error}\n")),
            }
        }
        let missing = missing.concat();
        if given.is_empty() { Err(Error::Unanswered(missing)) } else { Ok(Answers { given, missing }) }
    }
}

fn combined(Answers { given, missing }: Answers<ReviewReply>) -> ReviewReply {
    let mut all = ReviewReply { allowed: true, ..ReviewReply::default() };
    for (_, reply) in given {
        if all.allowed {
            (all.allowed, all.explanation) = (reply.allowed, reply.explanation);
        }
        all.affected_clients = all.affected_clients.saturating_add(reply.affected_clients);
        all.affected_client_ids.extend(reply.affected_client_ids);
    }
    all.explanation.push_str(&missing);
    all
}
