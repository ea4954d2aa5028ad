//! Requests and answers whose bytes differ from openraft's own encoding, so that nodes of earlier versions understand them.

use bytes::Bytes;
use covey_types::GroupId;
use openraft::raft::{AppendError, AppendResult, ConflictHint, StreamAppendResult, VoteRequest};
use serde::{Deserialize, Serialize};

use super::super::raft::{DecodeError, LogId, Types, Vote, decode, encode};

/// An answer on a stream `Append`. The hint of a conflict follows it, where earlier versions do not look.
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

/// Encodes an answer on a stream `Append`.
pub(in super::super) fn encode_stream_reply(mut result: AppendResult<Types>) -> Result<Bytes, DecodeError> {
    let hint = match &mut result {
        Err(AppendError::Conflict { hint, .. }) => hint.take(),
        Ok(_) | Err(AppendError::HigherVote(_)) => None,
    };
    let reply: StreamReply = result.map_err(Into::into);
    match hint {
        Some(hint) => encode(&(reply, hint.log_ids)),
        None => encode(&reply),
    }
}

/// Decodes such an answer. Without a hint the leader finds the end of the common log by a binary search, which reads old entries.
pub(in super::super) fn decode_stream_reply(bytes: &[u8]) -> Result<AppendResult<Types>, DecodeError> {
    let (reply, rest): (StreamReply, _) = postcard::take_from_bytes(bytes)?;
    let mut result = reply.map_err(Into::into);
    if let Err(AppendError::Conflict { hint, .. }) = &mut result
        && !rest.is_empty()
    {
        *hint = Some(ConflictHint::new(decode(rest)?));
    }
    Ok(result)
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

    use super::super::super::raft::LeaderId;
    use super::*;

    #[test]
    fn both_versions_understand_a_conflict() {
        let id = |index| LogId::new(LeaderId { term: 4, node_id: NodeId::new(1) }, index);
        let conflict =
            |hint: Option<Vec<LogId>>| Err(AppendError::Conflict { log_id: id(9), hint: hint.map(ConflictHint::new) });
        let earlier: StreamReply = conflict(None).map_err(Into::into);
        assert_eq!(decode_stream_reply(&encode(&earlier).unwrap()).unwrap(), conflict(None));

        // An empty hint is that of an empty log.
        for log_ids in [vec![id(5), id(8)], vec![]] {
            let present = encode_stream_reply(conflict(Some(log_ids.clone()))).unwrap();
            assert_eq!(present, encode(&(&earlier, &log_ids)).unwrap());
            assert_eq!(decode::<StreamReply>(&present).unwrap(), earlier);
            assert_eq!(decode_stream_reply(&present).unwrap(), conflict(Some(log_ids)));
        }
    }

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
