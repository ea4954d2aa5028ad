//! `spec.authentication` of `MqttCluster`: where brokers look up users that have no `MqttUser`.

use covey_contract::access::hash_method::HashMethod;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::format::OBJECT;
use crate::value::{Time, between};

/// Where brokers look up users that have no MqttUser.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct UserSources {
    /// A database with users and their rules. The defaults fit the tables of EMQX 4. While it does not answer, new clients with users of it are refused with 0x88.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sql: Option<Sql>,
    /// JSON Web Tokens of one issuer, which clients send as their passwords. A client may do what the claim acl of its token allows, a list of rules as in EMQX 5, and what MqttAcls allow its groups. It is disconnected when the token ends.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub jwt: Option<Jwt>,
    /// An HTTP service that admits or refuses clients, and answers as it does to EMQX 5 or EMQX 4. It is asked when a client connects. While it does not answer, new clients with users of it are refused with 0x88.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub http: Option<Http>,
}

impl UserSources {
    /// Returns whether a client can be in one of these groups.
    pub fn has_members(&self, groups: &[String]) -> bool {
        let has_claim = self.jwt.as_ref().is_some_and(|jwt| jwt.groups_claim.is_some());
        groups.iter().any(|group| has_claim || self.http.as_ref().is_some_and(|http| http.groups.contains(group)))
    }
}

/// An HTTP service that admits clients.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(extend("x-kubernetes-validations" = json!([
    {"rule": "self.dialect != 'Emqx4' || has(self.groups) && size(self.groups) > 0",
     "message": "authentication.http.dialect Emqx4 needs groups: its answers have no rules"},
    {"rule": "self.dialect != 'Emqx4' || !self.superusers",
     "message": "authentication.http.superusers needs the dialect Emqx5"},
])))]
pub struct Http {
    /// Emqx5 (the default): the request is JSON, and the answer is JSON with the result and the rules. Emqx4: the request is a form, as emqx_auth_http sends it; status 200 admits the client unless the body is ignore, and 4xx refuses it. Every other answer refuses the client with 0x88.
    #[serde(default)]
    pub dialect: HttpDialect,
    /// Groups of every client that the service admits, at most 32. It gets the rules of each MqttAcl that has one of them in subjects.groups. Needed with the dialect Emqx4.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(schema_with = "crate::acl::groups")]
    pub groups: Vec<String>,
    /// URL to which brokers send a POST request with username, password, clientid and peerhost. Passwords are readable on the way to a URL with http.
    #[schemars(length(min = 1, max = 2048), extend("x-kubernetes-validations" = json!([
        {"rule": "self.matches('^https?://[^/?#]+')", "message": "authentication.http.url must be a URL as in https://users.example/mqtt"}
    ])))]
    pub url: String,
    /// Name of a Secret in this namespace with headers (one in each line, as in Authorization: Bearer abc), and ca.crt if the authority of the server's certificate is not a public one. Both may be missing. A change is used within about a minute.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 253), extend("x-kubernetes-validations" = json!([
        {"rule": format!("self.matches('{OBJECT}')"), "message": "authentication.http.secretName must be the name of a Secret"}
    ])))]
    pub secret_name: Option<String>,
    /// Whether clients with a true is_superuser in the answer may do everything. Default false: they have the rules in it.
    #[serde(default)]
    pub superusers: bool,
}

/// Version of EMQX for which an HTTP service was written.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum HttpDialect {
    #[default]
    Emqx5,
    Emqx4,
}

/// Tokens of one issuer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(extend("x-kubernetes-validations" = json!([
    {"rule": "has(self.secretName) || has(self.jwksUrl)", "message": "authentication.jwt needs secretName or jwksUrl"}
])))]
pub struct Jwt {
    /// URL at which the issuer publishes its keys as a JSON Web Key Set. Brokers read it every 5 minutes, and when a token names an unknown key. With http, an attacker on the way can issue tokens.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 2048), extend("x-kubernetes-validations" = json!([
        {"rule": "self.matches('^https?://[^/?#]+')", "message": "authentication.jwt.jwksUrl must be a URL as in https://login.example/keys"}
    ])))]
    pub jwks_url: Option<String>,
    /// Name of a Secret in this namespace with the keys of the issuer in one or several of the keys jwks.json (a JSON Web Key Set), public.pem (a public key) and secret (at least 32 bytes, for HMAC). With jwksUrl these are not read, and the Secret has ca.crt if the authority of that server is not a public one. A change is used within about a minute.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 253), extend("x-kubernetes-validations" = json!([
        {"rule": format!("self.matches('{OBJECT}')"), "message": "authentication.jwt.secretName must be the name of a Secret"}
    ])))]
    pub secret_name: Option<String>,
    /// Claim iss that every token must have.
    #[schemars(length(min = 1, max = 2048))]
    pub issuer: String,
    /// Value that every token must have in its claim aud, so that tokens for other services are refused.
    #[schemars(length(min = 1, max = 2048))]
    pub audience: String,
    /// Claim with the user name; default sub. A client may send the user name too, and it must be the same.
    #[serde(default = "username_claim")]
    #[schemars(length(min = 1, max = 128))]
    pub username_claim: String,
    /// Claim with the only client id that the client may use. Absent: it may choose one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 128))]
    pub client_id_claim: Option<String>,
    /// Claim with the groups of the client: a name, or a list of at most 256 names. The client gets the rules of every MqttAcl that has one of them in subjects.groups. Absent: tokens have no groups.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 128))]
    pub groups_claim: Option<String>,
}

/// A database with users and their rules.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(extend("x-kubernetes-validations" = json!([
    {"rule": "self.userQuery.matches('%u|[$][{]username[}]')",
     "message": "authentication.sql.userQuery must look for the user name, as in: where username = ${username}"},
    {"rule": between("self.cacheTtl", "5s", "1h"), "message": "authentication.sql.cacheTtl must be between 5s and 1h"},
])))]
pub struct Sql {
    /// MySQL (the default), also for MariaDB, or PostgreSQL.
    #[serde(default)]
    pub driver: SqlDriver,
    /// Host name or IP address of the server.
    #[schemars(length(min = 1, max = 253))]
    pub host: String,
    /// Port of the server. Default: 3306 for MySQL, 5432 for PostgreSQL.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 65535))]
    pub port: Option<u16>,
    /// Name of the database; default mqtt.
    #[serde(default = "database")]
    #[schemars(length(min = 1, max = 64))]
    pub database: String,
    /// Name of a Secret in this namespace with the keys username and password, and ca.crt if the authority of the server's certificate is not a public one. A change is used for new connections within about a minute.
    #[schemars(length(min = 1, max = 253), extend("x-kubernetes-validations" = json!([
        {"rule": format!("self.matches('{OBJECT}')"), "message": "authentication.sql.secretName must be the name of a Secret"}
    ])))]
    pub secret_name: String,
    /// Whether connections are encrypted and the server's certificate is verified. Default true.
    #[serde(default = "tls")]
    pub tls: bool,
    /// Returns the row of a user, with the columns username, password or password_hash, and salt and is_superuser if there are any. A row with another username, also one that differs in case only, is not the client's. %u or ${username}, %c or ${clientid}, and %a or ${peerhost} stand for the client; they are sent as parameters, with or without quotes around them in the query.
    #[serde(default = "user_query")]
    #[schemars(length(min = 1, max = 4096))]
    pub user_query: String,
    /// Returns the rules of a user: the columns allow, ipaddr, username, clientid, access and topic of EMQX 4 by their position, or permission, action and topic of EMQX 5 by their names. At most 256 rows.
    #[serde(default = "acl_query")]
    #[schemars(length(min = 1, max = 4096))]
    pub acl_query: String,
    /// How passwords are stored: plain, md5, sha, sha256 (the default) or sha512, with a salt as in salt,sha256 or sha256,salt; bcrypt; or pbkdf2,sha256,1000 with the digest and the iterations.
    #[serde(default = "password_hash")]
    #[schemars(length(min = 1, max = 64))]
    pub password_hash: String,
    /// Whether users with a true is_superuser may do everything. Default false: they have their rules.
    #[serde(default)]
    pub superusers: bool,
    /// How long brokers use the rows of a user before they read them again, 5s to 1h; default 1m. A changed row is enforced after this time, also for connected clients.
    #[serde(default = "cache_ttl")]
    pub cache_ttl: Time,
}

/// Kind of the database.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum SqlDriver {
    #[default]
    MySQL,
    PostgreSQL,
}

fn username_claim() -> String {
    "sub".into()
}

fn database() -> String {
    "mqtt".into()
}

fn tls() -> bool {
    true
}

fn user_query() -> String {
    "select username, password, salt, is_superuser from mqtt_user where username = '%u' limit 1".into()
}

fn acl_query() -> String {
    "select allow, ipaddr, username, clientid, access, topic from mqtt_acl where ipaddr = '%a' or username = '%u' or \
     username = '$all' or clientid = '%c'"
        .into()
}

fn password_hash() -> String {
    HashMethod::default().to_string()
}

fn cache_ttl() -> Time {
    std::time::Duration::from_mins(1).into()
}
