//! A PUBLISH whose payload is sent from a shared buffer equals one that is encoded whole.

use bytes::BytesMut;
use covey_codec::packet::Publish;
use covey_codec::{EncodeError, Packet, PacketId, ProtocolVersion, QoS, encode, encode_head};
use proptest::prelude::*;

use crate::strategy;

proptest! {
    #[test]
    fn head_and_payload_together_are_the_packet(
        message in strategy::publish(strategy::From::Server),
        version in strategy::version(),
    ) {
        let (mut whole, mut parts) = (BytesMut::new(), BytesMut::new());
        encode_head((&message).into(), version, &mut parts).unwrap();
        parts.extend_from_slice(&message.payload);
        encode(&Packet::Publish(message), version, &mut whole).unwrap();
        prop_assert_eq!(parts, whole);
    }
}

#[test]
fn packet_id_and_qos_have_to_agree() {
    let without = Publish { qos: QoS::AtLeastOnce, ..Publish::default() };
    let with = Publish { packet_id: PacketId::new(1), ..Publish::default() };
    for publish in [without, with] {
        let mut out = BytesMut::new();
        assert_eq!(encode_head((&publish).into(), ProtocolVersion::V5, &mut out), Err(EncodeError::PacketId));
        assert!(out.is_empty());
    }
}
