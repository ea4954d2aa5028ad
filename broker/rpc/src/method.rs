//! The methods of the service `Peer`, and their names on the wire.

/// A method of `peer.proto`. Frames name it by its number, which must never change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Method {
    Hello = 1,
    Join = 2,
    Raft = 3,
    Append = 4,
    Snapshot = 5,
    Propose = 6,
    ReadIndex = 7,
    Shard = 8,
    Renew = 9,
    Transient = 10,
    AwaitRoute = 11,
}

impl Method {
    pub(crate) const ALL: [Self; 11] = [
        Self::Hello,
        Self::Join,
        Self::Raft,
        Self::Append,
        Self::Snapshot,
        Self::Propose,
        Self::ReadIndex,
        Self::Shard,
        Self::Renew,
        Self::Transient,
        Self::AwaitRoute,
    ];

    /// Returns `None` for a method of a later version.
    pub(crate) fn with_number(number: u32) -> Option<Self> {
        Self::ALL.into_iter().find(|method| *method as u32 == number)
    }

    /// Returns the path of the gRPC request.
    pub(crate) fn path(self) -> String {
        format!("/covey.v1.Peer/{self:?}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn methods_have_the_names_and_the_order_of_the_proto_file() {
        let proto = include_str!("../../contract/proto/covey/v1/peer.proto");
        let declared = proto.lines().filter_map(|line| line.trim().strip_prefix("rpc ")?.split('(').next());
        let declared: Vec<_> = declared.map(|name| format!("/covey.v1.Peer/{name}")).collect();
        assert_eq!((1..).map_while(Method::with_number).map(Method::path).collect::<Vec<_>>(), declared);
    }
}
