//! A fake node: its admin service over real gRPC and mutual TLS, without a broker. Its pod has a loopback address,
//! where the operator connects to it.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use covey_contract::access::{Changes, Document};
use covey_contract::proto::admin_server::{Admin, AdminServer};
use covey_contract::proto::{
    AccessChanges, AccessStatus, ApplyAccessReply, ApplyAccessRequest, InitializeReply, InitializeRequest, LeaveReply,
    LeaveRequest, ResizeReply, ResizeRequest, StatusReply, StatusRequest, TransferLeadersReply, TransferLeadersRequest,
};
use covey_contract::{names, tls};
use k8s_openapi::api::core::v1::{Pod, Secret};
use kube::Client;
use kube::api::{Api, Patch, PatchParams, PostParams};
use parking_lot::Mutex;
use serde_json::json;
use tokio::task::JoinHandle;
use tonic::transport::{Certificate, Identity, Server, ServerTlsConfig};
use tonic::{Request, Response, Status};

use super::peers::{self, Peers};

/// State of a fake node, and the requests that it received.
#[derive(Debug, Default, Clone)]
pub(crate) struct State {
    pub(crate) ordinal: u32,
    pub(crate) node_id: String,
    pub(crate) cluster_id: String,
    pub(crate) initialized: Vec<InitializeRequest>,
    pub(crate) access: AccessStatus,
    pub(crate) handed: Vec<u64>,
    /// Names of the users in the document that the node enforces.
    pub(crate) users: Vec<String>,
    pub(crate) connections: u64,
    /// Connected clients by user name.
    pub(crate) clients: BTreeMap<String, u32>,
    /// The document that the node enforces.
    pub(crate) document: Option<Document>,
    /// Number of documents that the node received as a whole.
    pub(crate) whole: u32,
    /// Number of nodes that the cluster is to have, as the operator has told this node; 0 before.
    size: u32,
    /// Identifies the certificates that the node uses.
    certificates: String,
    /// Number of status requests.
    pub(crate) asked: u32,
    /// What it knows of the other nodes. Nothing in tests that start their nodes one by one.
    pub(crate) peers: Arc<Mutex<Peers>>,
}

impl State {
    /// The state of a node with an empty disk.
    pub(crate) fn new(ordinal: u32, peers: Arc<Mutex<Peers>>) -> Self {
        Self { ordinal, node_id: peers::disk(ordinal), peers, ..Self::default() }
    }
}

impl State {
    /// Returns the document that the changes make, as a broker does.
    fn changed(&self, changes: &AccessChanges) -> Option<Document> {
        let base = self.document.as_ref()?;
        if (base.revision, &self.access.hash) != (changes.base_revision, &changes.base_hash) {
            return None;
        }
        let users = Changes::parse(&changes.changes).unwrap().apply_to(&base.users);
        Some(Document { revision: changes.revision, format: base.format, users })
    }
}

/// A fake node that runs until it is dropped.
pub(crate) struct Node {
    pub(crate) state: Arc<Mutex<State>>,
    namespace: String,
    cluster: String,
    pub(crate) ip: Ipv4Addr,
    task: JoinHandle<()>,
}

impl Node {
    /// Uses the present certificates from now on, as a broker does some time after they have changed.
    pub(crate) async fn read_certificates(&mut self, client: &Client) {
        self.task.abort();
        drop((&mut self.task).await);
        self.task = serve(client, &self.namespace, &self.cluster, self.ip, &self.state).await;
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.task.abort();
    }
}

struct Service(Arc<Mutex<State>>);

impl Service {
    /// Answers a request that was carried out, unless the operator that made it is killed meanwhile.
    async fn answer<T>(&self, reply: T) -> Result<Response<T>, Status> {
        let peers = Arc::clone(&self.0.lock().peers);
        let lifetime = peers.lock().lifetime.clone();
        let reply = std::future::ready(Ok(Response::new(reply)));
        match lifetime {
            Some(lifetime) => lifetime.spend(reply).await,
            None => reply.await,
        }
    }
}

#[tonic::async_trait]
impl Admin for Service {
    async fn status(&self, _: Request<StatusRequest>) -> Result<Response<StatusReply>, Status> {
        self.0.lock().asked += 1;
        let state = self.0.lock().clone();
        let is_member = !state.cluster_id.is_empty();
        let seen = if is_member { state.peers.lock().report(state.ordinal) } else { StatusReply::default() };
        let reply = StatusReply {
            version: "0.0.1".into(),
            node_id: state.node_id,
            ordinal: state.ordinal,
            cluster_id: state.cluster_id,
            member: is_member,
            access: Some(state.access),
            cluster_size: state.size,
            certificates: state.certificates,
            connections: state.connections,
            clients_by_user: state.clients.into_iter().collect(),
            ..seen
        };
        self.answer(reply).await
    }

    async fn initialize(&self, request: Request<InitializeRequest>) -> Result<Response<InitializeReply>, Status> {
        let request = request.into_inner();
        {
            let mut state = self.0.lock();
            if !request.members.iter().any(|member| member.node_id == state.node_id) {
                return Err(Status::failed_precondition("not listed"));
            }
            state.cluster_id.clone_from(&request.cluster_id);
            state.initialized.push(request);
        }
        self.answer(InitializeReply {}).await
    }

    async fn apply_access(&self, request: Request<ApplyAccessRequest>) -> Result<Response<ApplyAccessReply>, Status> {
        let request = request.into_inner();
        let access = {
            let mut state = self.0.lock();
            let document = if let Some(changes) = request.changes {
                state.changed(&changes)
            } else {
                state.whole += 1;
                let parsed = Document::parse(&request.document);
                Some(parsed.map_err(|error| Status::invalid_argument(error.to_string()))?)
            };
            if let Some(document) = document.filter(|document| document.revision > state.access.revision) {
                state.access = AccessStatus {
                    revision: document.revision,
                    hash: document.hash(),
                    users: u32::try_from(document.users.len()).unwrap(),
                    takes_changes: true,
                    ..AccessStatus::default()
                };
                state.handed.push(document.revision);
                state.users = document.users.iter().map(|user| user.name.clone()).collect();
                state.document = Some(document);
            }
            state.access.clone()
        };
        self.answer(ApplyAccessReply { access: Some(access) }).await
    }

    async fn transfer_leaders(
        &self,
        _: Request<TransferLeadersRequest>,
    ) -> Result<Response<TransferLeadersReply>, Status> {
        let (ordinal, peers) = {
            let state = self.0.lock();
            (state.ordinal, Arc::clone(&state.peers))
        };
        let left = peers.lock().hand_over(ordinal);
        self.answer(TransferLeadersReply { left }).await
    }

    async fn resize(&self, request: Request<ResizeRequest>) -> Result<Response<ResizeReply>, Status> {
        self.0.lock().size = request.into_inner().nodes;
        Ok(Response::new(ResizeReply {}))
    }

    async fn leave(&self, _: Request<LeaveRequest>) -> Result<Response<LeaveReply>, Status> {
        Err(Status::failed_precondition("not in these tests"))
    }
}

/// Starts node `ordinal` of cluster `prod` with the certificate that brokers mount, and creates its pod.
pub(crate) async fn start(client: &Client, ordinal: u32, cluster_id: &str) -> Node {
    start_in(client, "prod", ordinal, cluster_id).await
}

/// Returns a loopback address that nothing else uses: the fake nodes of all tests listen on the ports of real nodes.
pub(crate) fn address() -> Ipv4Addr {
    static TAKEN: AtomicU32 = AtomicU32::new(0);
    let number = TAKEN.fetch_add(1, Ordering::Relaxed) + 1;
    Ipv4Addr::from_bits(Ipv4Addr::new(127, 77, 0, 0).to_bits() + number)
}

/// Starts node `ordinal` of a cluster with the certificate that brokers mount, and creates its pod.
pub(crate) async fn start_in(client: &Client, cluster: &str, ordinal: u32, cluster_id: &str) -> Node {
    let ip = address();
    let state = State { cluster_id: cluster_id.into(), ..State::new(ordinal, Arc::default()) };
    let node = run(client, "default", cluster, ip, Arc::new(Mutex::new(state))).await;
    make_pod(client, cluster, ordinal, ip).await;
    node
}

/// Starts a node without its pod.
pub(crate) async fn run(
    client: &Client,
    namespace: &str,
    cluster: &str,
    ip: Ipv4Addr,
    state: Arc<Mutex<State>>,
) -> Node {
    let task = serve(client, namespace, cluster, ip, &state).await;
    Node { state, namespace: namespace.into(), cluster: cluster.into(), ip, task }
}

/// Serves the admin service with the certificate that brokers mount.
async fn serve(
    client: &Client,
    namespace: &str,
    cluster: &str,
    ip: Ipv4Addr,
    state: &Arc<Mutex<State>>,
) -> JoinHandle<()> {
    let secrets: Api<Secret> = Api::namespaced(client.clone(), namespace);
    let secret = secrets.get(&format!("{cluster}-peer-tls")).await.unwrap();
    let data: BTreeMap<String, Vec<u8>> = secret.data.unwrap().into_iter().map(|(key, value)| (key, value.0)).collect();
    state.lock().certificates = tls::revision(&data[names::TLS_CERT], &data[names::TLS_CA]);
    let tls = ServerTlsConfig::new()
        .identity(Identity::from_pem(&data[names::TLS_CERT], &data[names::TLS_KEY]))
        .client_ca_root(Certificate::from_pem(&data[names::TLS_CA]));
    let service = AdminServer::new(Service(Arc::clone(state)));
    let inspect = super::reviews::service(state.lock().ordinal);
    let incoming = tonic::transport::server::TcpIncoming::bind(SocketAddr::from((ip, names::PORT_ADMIN))).unwrap();
    tokio::spawn(async move {
        let server = Server::builder().tls_config(tls).unwrap().add_service(service).add_service(inspect);
        server.serve_with_incoming(incoming).await.unwrap();
    })
}

pub(crate) async fn make_pod(client: &Client, cluster: &str, ordinal: u32, ip: Ipv4Addr) {
    let pods: Api<Pod> = Api::namespaced(client.clone(), "default");
    let name = format!("{cluster}-{ordinal}");
    let pod: Pod = serde_json::from_value(json!({
        "metadata": {"name": name, "labels": {
            names::LABEL_CLUSTER: cluster, "app.kubernetes.io/component": "broker",
            "statefulset.kubernetes.io/pod-name": name
        }},
        "spec": {"containers": [{"name": "broker", "image": "none"}]}
    }))
    .unwrap();
    if pods.get_opt(&name).await.unwrap().is_none() {
        pods.create(&PostParams::default(), &pod).await.unwrap();
    }
    let status = json!({"status": {
        "phase": "Running", "podIP": ip, "podIPs": [{"ip": ip}],
        "conditions": [{"type": "Ready", "status": "True"}]
    }});
    pods.patch_status(&name, &PatchParams::default(), &Patch::Merge(status)).await.unwrap();
}
