//! Requests and answers whose bytes differ from openraft's own encoding, so that nodes of earlier versions understand them.

use covey_types::GroupId;
use openraft::raft::{AppendError, AppendResult, StreamAppendResult, VoteRequest};
use serde::{Deserialize, Serialize};

use super::super::raft::{DecodeError, LogId, Types, Vote, decode};

/// An answer on a stream `Append`. It lacks the hint of a conflict, so the leader searches for the end of the common log.
pub(in super::super) type StreamReply = StreamAppendResult<Types>;

/// A coalesced heartbeat: the idle groups that the sender leads, each with its last entry.
pub(in super::super) type Coalesced = Vec<(GroupId, LogId)>;

/// The answer to it: the groups that the receiver confirms.
pub(in super::super) type Confirmed = Vec<GroupId>;

/// The answer to a heartbeat that an earlier version has sent as a single call.
#[derive(Debug, Serialize, Deserialize)]
pub(in super::super) enum HeartbeatReply {
    Success,
    /// Never sent. It keeps the numbers of the next variants.
    PartialSuccess,
    Conflict,
    HigherVote(Vote),
}

impl From<AppendResult<Types>> for HeartbeatReply {
    fn from(result: AppendResult<Types>) -> Self {
        match result {
            Ok(_) => Self::Success,
            Err(AppendError::Conflict { .. }) => Self::Conflict,
            Err(AppendError::HigherVote(vote)) => Self::HigherVote(vote),
        }
    }
}

/// Decodes the request of a candidate. `own` is the vote of this node.
///
/// After a leadership transfer the request names the leader that has asked for it, and only the lease of that leader is ignored. An
/// earlier version sends a flag in place of the name, and reads the name as that flag. Its transfer counts as one of the leader
/// that this node follows, if the candidate's term is the next one.
pub(in super::super) fn decode_vote_request(bytes: &[u8], own: Vote) -> Result<VoteRequest<Types>, DecodeError> {
    let ((vote, last_log_id, is_transfer), rest): ((Vote, Option<LogId>, bool), _) = postcard::take_from_bytes(bytes)?;
    let leadership_transfer_from = match (is_transfer, rest) {
        (false, _) => None,
        (true, []) => Some(own).filter(|own| own.committed && own.leader_id.term + 1 == vote.leader_id.term),
        (true, leader) => Some(decode(leader)?),
    };
    Ok(VoteRequest { vote, last_log_id, leadership_transfer_from })
}

#[cfg(test)]
mod tests {
    use covey_types::NodeId;

    use super::super::super::raft::encode;
    use super::*;

    #[test]
    fn both_versions_understand_the_candidate_of_a_transfer() {
        let [leader, candidate] = [1, 2].map(NodeId::new);
        let (vote, asking, later) =
            (Vote::new(5, candidate), Vote::new_committed(4, leader), Vote::new_committed(5, leader));
        let leader_of = |bytes: &[u8], own| decode_vote_request(bytes, own).unwrap().leadership_transfer_from;

        let earlier = |is_transfer| encode(&(vote, None::<LogId>, is_transfer)).unwrap();
        assert_eq!([asking, later].map(|own| leader_of(&earlier(true), own)), [Some(asking), None]);
        assert_eq!(leader_of(&earlier(false), asking), None);

        let request = VoteRequest::<Types> { vote, last_log_id: None, leadership_transfer_from: Some(asking) };
        let present = encode(&request).unwrap();
        assert_eq!(leader_of(&present, later), Some(asking));
        assert!(present.starts_with(&earlier(true)), "an earlier version ignores the bytes behind its fields");
    }
}
