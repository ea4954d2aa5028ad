//! The certificates of listeners, the credentials for the database and the HTTP service of users, and the keys of tokens: from
//! the Secrets in the manifests to the files that brokers read.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use covey_contract::config::Config;
use covey_contract::names;
use covey_operator::cluster::validate::ValidatedCluster;
use k8s_openapi::api::core::v1::Secret;

use super::directory::{self, Error};

/// Returns the folder with a folder for each listener.
pub(super) fn folder(cluster: &Path) -> PathBuf {
    cluster.join("listeners")
}

/// Returns the folder with the credentials for the database of users.
pub(super) fn sql_folder(cluster: &Path) -> PathBuf {
    cluster.join("sql")
}

/// Has a broker read the keys of tokens and the credentials for the HTTP service of users from where [`write`] puts them.
pub(super) fn locate(config: &mut Config, cluster: &Path) {
    if let Some(jwt) = &mut config.authentication.jwt {
        jwt.keys = jwt_folder(cluster);
    }
    if let Some(http) = &mut config.authentication.http {
        http.credentials = http_folder(cluster);
    }
}

fn http_folder(cluster: &Path) -> PathBuf {
    cluster.join("http")
}

fn jwt_folder(cluster: &Path) -> PathBuf {
    cluster.join("jwt")
}

/// Writes what has changed. The files of a Secret that is not in the manifests stay; the broker says what is missing.
pub(super) fn write(
    cluster: &Path,
    wanted: &ValidatedCluster,
    secrets: &BTreeMap<String, Secret>,
) -> Result<(), Error> {
    for listener in &wanted.listener_secrets {
        let folder = folder(cluster).join(&listener.listener);
        for (secret, keys) in listener.files() {
            copy(secrets.get(secret), &keys, &folder)?;
        }
    }
    if let Some(sql) = &wanted.sql {
        let keys = [names::SQL_USERNAME, names::SQL_PASSWORD, names::TLS_CA].map(|key| (key, key));
        copy(secrets.get(&sql.secret), &keys, &sql_folder(cluster))?;
    }
    if let Some(secret) = wanted.jwt.as_ref().and_then(|jwt| jwt.secret.as_ref()) {
        let keys = [names::JWT_KEY_SET, names::JWT_PUBLIC_KEY, names::JWT_SECRET, names::TLS_CA].map(|key| (key, key));
        copy(secrets.get(secret), &keys, &jwt_folder(cluster))?;
    }
    if let Some(secret) = wanted.http.as_ref().and_then(|http| http.secret.as_ref()) {
        let keys = [names::HTTP_HEADERS, names::TLS_CA].map(|key| (key, key));
        copy(secrets.get(secret), &keys, &http_folder(cluster))?;
    }
    Ok(())
}

/// Writes keys of a Secret to files, each with its name there. Removes the file of a key that the Secret lacks, as a kubelet does.
fn copy(secret: Option<&Secret>, keys: &[(&str, &str)], folder: &Path) -> Result<(), Error> {
    directory::make(folder)?;
    let Some(data) = secret.and_then(|secret| secret.data.as_ref()) else { return Ok(()) };
    for (key, file) in keys {
        let path = folder.join(file);
        match (data.get(*key), directory::read(&path)?) {
            (Some(bytes), present) if present.as_ref() != Some(&bytes.0) => directory::write(&path, &bytes.0)?,
            (None, Some(_)) => std::fs::remove_file(&path).map_err(directory::io_error("remove", &path))?,
            _ => {}
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use k8s_openapi::ByteString;

    use super::*;

    #[test]
    fn a_key_that_is_removed_from_its_secret_is_removed_from_the_folder() {
        let (folder, keys) = (tempfile::tempdir().unwrap(), [("old", "old"), ("new", "new")]);
        let with = |key: &str| Secret { data: Some([(key.into(), ByteString(vec![1]))].into()), ..Secret::default() };
        for secret in [Some(with("old")), Some(with("new")), None] {
            copy(secret.as_ref(), &keys, folder.path()).unwrap();
        }
        assert_eq!(keys.map(|(_, file)| folder.path().join(file).exists()), [false, true]);
    }
}
