//! Step *record* of a pass: reads and writes the Secrets with the access document. [`crate::access::record`] decides what is
//! in them.

use std::collections::{BTreeMap, BTreeSet};

use covey_contract::access::Document;
use futures::future::{join_all, try_join_all};
use k8s_openapi::api::core::v1::Secret;
use kube::api::DeleteParams;
use kube::{Api, Client, ResourceExt};

use super::apply;
use super::build;
use super::dereference::Inputs;
use super::ownership::{Ownership, ownership_of};
use super::surplus::delete_owned;
use super::validate::Basics;
use crate::access::Projection;
use crate::access::record::{Data, Record};
use crate::context::Context;

/// The record as it was last read or written.
#[derive(Debug, Default)]
pub(crate) struct Recorded {
    /// Versions of the Secrets that it is in, by name.
    versions: BTreeMap<String, Option<String>>,
    pub(crate) record: Record,
    /// Numbers of the parts whose names objects of others have.
    foreign: BTreeSet<usize>,
    /// The document that was recorded before an older copy of the Secrets was restored. Absent once the record is written again.
    overwritten: Option<Document>,
}

impl Recorded {
    /// Returns the newest document that is known to have been recorded. An older one may have users and passwords that were revoked.
    pub(crate) fn newest(&self) -> Option<&Document> {
        self.overwritten.as_ref().or(self.record.document.as_ref())
    }
}

/// Reads the record unless it is the one that is known. Secrets of other owners are not read.
///
/// # Errors
/// If a request fails.
pub(crate) async fn read_record(
    client: &Client,
    cluster: &Basics,
    inputs: &Inputs,
    known: &mut Recorded,
) -> Result<(), kube::Error> {
    let versions = versions(cluster, inputs);
    if known.versions == versions {
        return Ok(());
    }
    let api: Api<Secret> = Api::namespaced(client.clone(), &cluster.namespace);
    let parts = inputs.access_parts.iter().map(ResourceExt::name_any).filter(|name| versions.contains_key(name));
    let parts: Vec<String> = parts.collect();
    let parts = try_join_all(parts.iter().map(|name| api.get_opt(name))).await?;
    let first = inputs.access_secret.iter().filter(|secret| versions.contains_key(&secret.name_any()));
    let all = first.chain(parts.iter().flatten()).filter_map(|secret| secret.data.as_ref()).flatten();
    let data: Data = all.map(|(key, bytes)| (key.clone(), bytes.0.clone())).collect();
    let record = Record::read(&data);
    let is_newer = |newest: &&Document| record.document.as_ref().is_some_and(|read| newest.revision > read.revision);
    known.overwritten = known.newest().filter(is_newer).cloned();
    (known.versions, known.record) = (versions, record);
    Ok(())
}

/// Returns whether the Secrets are as they were last read or written, and hold this document.
pub(crate) fn holds(cluster: &Basics, inputs: &Inputs, known: &Recorded, document: &Document) -> bool {
    known.versions == versions(cluster, inputs) && known.record.document.as_ref() == Some(document)
}

/// Returns the versions of the Secrets that belong to the cluster or were left by a former one.
fn versions(cluster: &Basics, inputs: &Inputs) -> BTreeMap<String, Option<String>> {
    let wanted = build::access_metadata(cluster);
    let all = inputs.access_secret.iter().chain(&inputs.access_parts);
    let readable = all.filter(|secret| !matches!(ownership_of(&wanted, Some(*secret)), Ownership::Taken(_)));
    readable.map(|secret| (secret.name_any(), secret.resource_version())).collect()
}

/// Writes the document to the Secrets of record, unless they have it: parts first, then the index that names them. Parts
/// that it no longer names are deleted.
///
/// # Errors
/// If a Secret cannot be written.
pub(crate) async fn write_record(
    context: &Context,
    cluster: &Basics,
    inputs: &mut Inputs,
    projection: &Projection,
    known: &mut Recorded,
) -> Result<(), apply::Error> {
    let is_owned = |number: usize| {
        let wanted = build::access_part(cluster, number, Data::new());
        matches!(ownership_of(&wanted, part(inputs, &wanted)), Ownership::Owned { .. })
    };
    let may_keep_parts = known.record.used().into_iter().all(is_owned);
    let plan = loop {
        let mut plan = known.record.plan(&projection.document, projection.bytes, may_keep_parts, &known.foreign);
        match write_parts(context, cluster, inputs, std::mem::take(&mut plan.parts)).await {
            Ok(()) => break plan,
            // Another object must not stop revocations.
            Err((number, apply::Error::Taken(_))) if known.foreign.insert(number) => {}
            Err((_, error)) => return Err(error),
        }
    };
    let first = build::access_secret(cluster, plan.first);
    if let Some(secret) = apply::apply_secret(context, &first, inputs.access_secret.as_ref()).await? {
        inputs.access_secret = Some(secret);
    }
    let used = plan.record.used().into_iter().map(|number| build::access_part_name(cluster, number));
    delete_unused(&context.client, cluster, inputs, &used.collect::<Vec<_>>()).await;
    (known.versions, known.record, known.overwritten) = (versions(cluster, inputs), plan.record, None);
    Ok(())
}

/// Writes the Secrets with parts, by number. Returns the first failure with the number of its part.
async fn write_parts(
    context: &Context,
    cluster: &Basics,
    inputs: &mut Inputs,
    parts: BTreeMap<usize, Data>,
) -> Result<(), (usize, apply::Error)> {
    let parts: Vec<(usize, Secret)> =
        parts.into_iter().map(|(number, data)| (number, build::access_part(cluster, number, data))).collect();
    let written = parts.iter().map(|(number, wanted)| {
        let live = part(inputs, wanted);
        async move { apply::apply_secret(context, wanted, live).await.map_err(|error| (*number, error)) }
    });
    let mut outcome = Ok(());
    for written in join_all(written).await {
        match written {
            Ok(Some(secret)) => {
                inputs.access_parts.retain(|known| known.metadata.name != secret.metadata.name);
                inputs.access_parts.push(Secret { metadata: secret.metadata, ..Secret::default() });
            }
            Ok(None) => {}
            Err(error) => outcome = Err(error),
        }
    }
    outcome
}

fn part<'a>(inputs: &'a Inputs, wanted: &Secret) -> Option<&'a Secret> {
    inputs.access_parts.iter().find(|secret| secret.metadata.name == wanted.metadata.name)
}

/// Deletes the Secrets with parts whose names are not in `used`. A failure is logged and retried by the next pass.
async fn delete_unused(client: &Client, cluster: &Basics, inputs: &mut Inputs, used: &[String]) {
    let api: Api<Secret> = Api::namespaced(client.clone(), &cluster.namespace);
    let wanted = build::access_metadata(cluster);
    let unused: Vec<Secret> = inputs.access_parts.extract_if(.., |secret| !used.contains(&secret.name_any())).collect();
    for secret in unused {
        if let Err(error) = delete_owned(&api, &wanted, &secret, DeleteParams::default()).await {
            tracing::warn!(secret = %secret.name_any(), %error, "failed to delete a secret with former access rules");
            inputs.access_parts.push(secret);
        }
    }
}
