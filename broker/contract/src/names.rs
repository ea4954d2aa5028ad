//! Labels, ports, paths and names that several crates use.

/// API group of all custom resources.
pub const GROUP: &str = "covey.io";
/// Field manager of the operator's server-side apply requests.
pub const FIELD_MANAGER: &str = "covey-operator";

/// Pod label with the name of the `MqttCluster`; monitoring copies it to the series label `mqtt_cluster`.
pub const LABEL_CLUSTER: &str = "covey.io/cluster";
/// Label on a Secret with the name of the `MqttUser` for which the operator may read it.
pub const LABEL_USER: &str = "covey.io/user";
/// Label on a Secret with a part of the access document.
pub const LABEL_ACCESS_PART: &str = "covey.io/access-part";
/// Annotation of an `MqttCluster` that approves a rollout under policy Manual. Its value is the revision of the template.
pub const ANNOTATION_APPROVE_ROLLOUT: &str = "covey.io/approve-rollout";
/// Annotation of an `MqttCluster` that approves the removal of many users. Its value is the revision in condition AclSynced.
pub const ANNOTATION_APPROVE_ACCESS: &str = "covey.io/approve-access";
/// Annotation of an `MqttCluster`: a value that was not there before asks for a new peer authority. The operator copies it
/// to the Secret of the authority when it begins.
pub const ANNOTATION_ROTATE_CA: &str = "covey.io/rotate-ca";
/// Annotation of a generated Secret: when the operator last replaced its password, in RFC 3339.
pub const ANNOTATION_ROTATED_AT: &str = "covey.io/rotated-at";

/// Client port of the default `mqtt` listener.
pub const PORT_MQTT: u16 = 1883;
/// Broker port for other brokers (gRPC, mutual TLS).
pub const PORT_PEER: u16 = 7883;
/// Broker port for the operator (gRPC, mutual TLS).
pub const PORT_ADMIN: u16 = 7884;
/// Broker port for plain HTTP: `/metrics`, `/livez`, `/readyz`.
pub const PORT_HTTP: u16 = 9464;
/// Operator port for plain HTTP: `/metrics`, `/healthz`, `/readyz`.
pub const PORT_OPERATOR_HTTP: u16 = 9465;

/// Configuration file in a broker pod.
pub const PATH_CONFIG: &str = "/etc/covey/config/broker.yaml";
/// Directory in a broker pod where the access Secret is mounted.
pub const PATH_ACCESS: &str = "/etc/covey/access";
/// Directory in a broker pod where the peer certificate is mounted (`tls.crt`, `tls.key`, `ca.crt`).
pub const PATH_PEER_TLS: &str = "/etc/covey/peer-tls";
/// Directory in a broker pod with a folder for each listener that has TLS (`tls.crt`, `tls.key`, `client-ca.crt`,
/// `client-ca.crl`).
pub const PATH_LISTENERS: &str = "/etc/covey/listeners";
/// Directory in a broker pod where the credentials for the database of users are mounted ([`SQL_USERNAME`],
/// [`SQL_PASSWORD`], [`TLS_CA`]).
pub const PATH_SQL: &str = "/etc/covey/sql";
/// Directory in a broker pod where the keys of tokens are mounted ([`JWT_KEY_SET`], [`JWT_PUBLIC_KEY`], [`JWT_SECRET`]).
pub const PATH_JWT: &str = "/etc/covey/jwt";
/// Directory in a broker pod where the credentials for the HTTP service of users are mounted ([`HTTP_HEADERS`], [`TLS_CA`]).
pub const PATH_HTTP: &str = "/etc/covey/http";
/// Directory in a broker pod where the data volume is mounted.
pub const PATH_DATA: &str = "/var/lib/covey";

/// Certificate chain in a TLS directory.
pub const TLS_CERT: &str = "tls.crt";
/// Private key in a TLS directory.
pub const TLS_KEY: &str = "tls.key";
/// Chain and key of each certificate in the folder of a listener, the default one first.
pub const LISTENER_CERTIFICATES: [(&str, &str); 8] = [
    (TLS_CERT, TLS_KEY),
    ("tls-1.crt", "tls-1.key"),
    ("tls-2.crt", "tls-2.key"),
    ("tls-3.crt", "tls-3.key"),
    ("tls-4.crt", "tls-4.key"),
    ("tls-5.crt", "tls-5.key"),
    ("tls-6.crt", "tls-6.key"),
    ("tls-7.crt", "tls-7.key"),
];
/// Trusted CAs in a TLS directory.
pub const TLS_CA: &str = "ca.crt";
/// Revocation lists of the CAs in a Secret.
pub const TLS_CRL: &str = "ca.crl";
/// CAs that vouch for clients, in the folder of a listener.
pub const CLIENT_CA: &str = "client-ca.crt";
/// Revocation lists of these CAs, in the folder of a listener. Absent if nothing is revoked.
pub const CLIENT_CRL: &str = "client-ca.crl";

/// User name of the broker at the database of users.
pub const SQL_USERNAME: &str = "username";
/// Its password.
pub const SQL_PASSWORD: &str = "password";

/// Headers of requests to the HTTP service of users, one in each line.
pub const HTTP_HEADERS: &str = "headers";

/// Public keys of the issuer of tokens as a JSON Web Key Set (RFC 7517).
pub const JWT_KEY_SET: &str = "jwks.json";
/// A public key of the issuer as PEM.
pub const JWT_PUBLIC_KEY: &str = "public.pem";
/// A secret that the issuer shares with the brokers.
pub const JWT_SECRET: &str = "secret";

/// First words of the error with which a broker ends whose disk was replaced by an older copy. The operator looks for them
/// at the end of its log.
pub const OUTDATED_DISK: &str = "the disk of this node is outdated";
/// Exit code of that broker. The log alone proves nothing, because clients choose texts in it.
pub const EXIT_OUTDATED_DISK: i32 = 3;
/// First words of the error of a broker whose log or state store is damaged. The id of the disk's cluster follows.
pub const DAMAGED_DISK: &str = "damaged disk of cluster";
/// Exit code of that broker.
pub const EXIT_DAMAGED_DISK: u8 = 4;

/// DNS name in the certificate of every broker, which peers verify.
pub const PEER_TLS_NAME: &str = "broker.covey.internal";

/// Returns the URI in a broker's certificate.
pub fn broker_uri(cluster_uid: &str) -> String {
    format!("covey://{cluster_uid}/broker")
}

/// Returns the URI in the operator's client certificate.
pub fn operator_uri(cluster_uid: &str) -> String {
    format!("covey://{cluster_uid}/operator")
}
