//! The gRPC service for questions about access, on the admin port.

use std::sync::Arc;
use std::time::Duration;

use covey_contract::proto::inspect_server::Inspect;
use covey_contract::proto::{DenialsReply, DenialsRequest, ReviewReply, ReviewRequest};
use covey_core::access::Identity;
use covey_node::{Node, Surveyed};
use tokio::time::{Instant, timeout_at};
use tonic::{Request, Response, Status};

use crate::access::{Access, Review, ReviewError};

/// Time in which connections report their subscriptions.
const SURVEY: Duration = Duration::from_secs(2);
/// Affected clients that a reply names.
const NAMED: usize = 20;

/// Implementation of the service.
pub(crate) struct InspectService {
    pub(crate) node: Arc<Node>,
    pub(crate) access: Access,
}

impl InspectService {
    /// Adds the clients that the proposed rules affect to the reply. A client whose subscriptions stay unknown is among them.
    async fn add_affected(&self, review: &mut Review, username: &str) {
        let deadline = Instant::now() + SURVEY;
        for Surveyed { client_id, filters } in self.node.survey(username) {
            // Each client can have thousands of filters.
            tokio::task::yield_now().await;
            let filters = timeout_at(deadline, filters).await.ok().and_then(Result::ok);
            if filters.is_none_or(|filters| review.affects(Identity { username, client_id: &client_id }, &filters)) {
                review.reply.affected_clients += 1;
                if review.reply.affected_client_ids.len() < NAMED {
                    review.reply.affected_client_ids.push(client_id.into());
                }
            }
        }
    }
}

#[tonic::async_trait]
impl Inspect for InspectService {
    async fn review(&self, request: Request<ReviewRequest>) -> Result<Response<ReviewReply>, Status> {
        let request = request.into_inner();
        let mut review = self.access.review(&request).await.map_err(|error| match error {
            ReviewError::Invalid(problem) => Status::invalid_argument(problem),
            ReviewError::Unavailable => Status::unavailable(error.to_string()),
        })?;
        if review.proposed.is_some() {
            self.add_affected(&mut review, &request.username).await;
        }
        Ok(Response::new(review.reply))
    }

    async fn denials(&self, _: Request<DenialsRequest>) -> Result<Response<DenialsReply>, Status> {
        Ok(Response::new(DenialsReply { denials: self.access.denials().to_vec() }))
    }
}
