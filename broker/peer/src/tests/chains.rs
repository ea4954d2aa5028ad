//! Chains of certificates that would take long to verify.

use super::*;

#[tokio::test]
async fn a_chain_that_repeats_a_subject_often_is_refused_by_both_sides() {
    let ca = Authority::new();
    for (authorities, is_admitted) in [(3, true), (4, false)] {
        let dir = ca.folder(&[&names::broker_uri(UID)]);
        let mut chain = std::fs::read_to_string(dir.path().join(names::TLS_CERT)).unwrap();
        chain.extend((0..authorities).map(|_| Authority::new().pem));
        std::fs::write(dir.path().join(names::TLS_CERT), chain).unwrap();
        let (long, short) = (Tls::load(dir.path(), UID).unwrap(), ca.broker(UID));
        for (caller, called) in [(&long, &short), (&short, &long)] {
            let server = start_broker(called).await;
            let outcome = pool(caller, &server).channel(None, FIRST, Purpose::Data).await;
            assert_eq!(outcome.is_ok(), is_admitted, "{authorities}: {outcome:?}");
        }
    }
}
