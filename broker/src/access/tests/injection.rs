//! Names that try to be "ann", or more than one level of a topic.

use covey_contract::access::CertificateName;

use super::*;

/// Returns names that must not reach what belongs to "ann".
pub(in crate::access) fn hostile_names() -> Vec<String> {
    let levels = ["+", "#", "/", "ann/", "ann/x", "ann/#", "../ann", "$share", "$share/g/ann", "ann\0", "ann\0x"];
    let look_alikes = ["ANN", "ann ", "\u{430}nn", "\u{ff41}nn", "an\u{200b}n", "\u{ff0b}", "\u{ff03}", "ann\u{2215}x"];
    let syntax = [
        "*",
        "$all",
        "${username}",
        "${clientid}",
        "{username}",
        "%u",
        "ann' or '1'='1",
        "x,CN=ann",
        "cn:ann",
        r#"","username":"ann"#,
    ];
    let names = levels.into_iter().chain(look_alikes).chain(syntax).map(str::to_owned);
    names.chain([format!("ann{}", " ".repeat(65_532))]).collect()
}

#[tokio::test]
async fn no_other_common_name_proves_a_user() {
    let disk = Disk::new();
    let (access, verifier) =
        (disk.open(), Verifier::of_certificate(CertificateName::common("ann").as_str().as_bytes()));
    apply(&access, &document(1, vec![user("ann", verifier, "a")])).await;
    for name in hostile_names().into_iter().chain(["ann".to_owned()]) {
        for username in [None, Some("ann")] {
            let entered = access.authenticate(username, None, "c1", PEER, &[CertificateName::common(&name)]).await;
            assert_eq!(entered.is_ok(), name == "ann", "{name:.20}");
        }
    }
}
