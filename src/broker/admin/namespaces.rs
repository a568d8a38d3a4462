//! The admin API's tenants, namespaces, policies and permissions.

use std::collections::{BTreeMap, BTreeSet};

use hyper::StatusCode;
use parking_lot::Mutex;
use serde::Deserialize as _;
use serde_json::{Map, Value, json};

use super::{AdminError, Call, Outcome};
use crate::catalog::Kind;
use crate::name::check_length;
use crate::refusal::Refusal;
use crate::store::lock;
use crate::topic::Action;
use tidegate_provision::observe::{Policies, Tenant};

/// Policies that have their own URL path, and the matching field in a namespace's policies.
const POLICIES: [(&str, &str); 5] = [
    ("deduplication", "deduplicationEnabled"),
    ("retention", "retention_policies"),
    ("autoTopicCreation", "autoTopicCreationOverride"),
    ("inactiveTopicPolicies", "inactive_topic_policies"),
    ("replication", "replication_clusters"),
];

/// Held while a tenant or namespace is read and written again.
static EDITING: Mutex<()> = Mutex::new(());

pub(super) fn tenants(call: &Call<'_>, path: &[&str]) -> Outcome {
    let catalog = &call.broker.store.catalog;
    let _editing = lock(&EDITING);
    let name = match (call.method, path) {
        ("GET", []) => return Ok(json!(catalog.owners(Kind::Tenant, ""))),
        (_, [name]) => check_name(name)?,
        _ => return call.unknown(),
    };
    let key = Kind::Tenant.of(name);
    match (call.method, catalog.get::<Value>(&key)) {
        ("PUT", Some(_)) => return Err(AdminError::exists("Tenant")),
        ("PUT", None) | ("POST", Some(_)) => {
            let tenant = call.json::<Option<Tenant>>()?.unwrap_or_default();
            check_clusters(call, &tenant.allowed_clusters)?;
            let row = json!({ "adminRoles": tenant.admin_roles, "allowedClusters": [call.broker.cluster] });
            catalog.create(vec![key.set(&row)])?;
            call.broker.apply_permissions(&format!("{name}/"));
        }
        (_, None) => return Err(AdminError::missing("Tenant")),
        ("GET", Some(tenant)) => return Ok(tenant),
        ("DELETE", _) if catalog.owners(Kind::Namespace, &format!("{name}/")).is_empty() => {
            catalog.change(vec![key.remove()])
        }
        ("DELETE", _) => return Err(AdminError::new(StatusCode::CONFLICT, "The tenant still has active namespaces")),
        _ => return call.unknown(),
    }
    Ok(Value::Null)
}

pub(super) fn namespaces(call: &Call<'_>, path: &[&str]) -> Outcome {
    let catalog = &call.broker.store.catalog;
    let _editing = lock(&EDITING);
    let [tenant, rest @ ..] = path else { return call.unknown() };
    if !catalog.contains(&Kind::Tenant.of(tenant)) {
        return Err(AdminError::missing("Tenant"));
    }
    let (name, rest) = match (call.method, rest) {
        ("GET", []) => return Ok(json!(catalog.owners(Kind::Namespace, &format!("{tenant}/")))),
        (_, [namespace, rest @ ..]) => (format!("{tenant}/{}", check_name(namespace)?), rest),
        _ => return call.unknown(),
    };
    let key = Kind::Namespace.of(&name);
    let prefix = format!("{name}/");
    let Some(mut policies) = catalog.get::<Map<String, Value>>(&key) else {
        return match (call.method, rest) {
            ("PUT", []) => save(call, &name, call.json::<Option<_>>()?.unwrap_or_default()),
            _ => Err(AdminError::missing("Namespace")),
        };
    };
    let field = POLICIES.iter().find(|(path, _)| rest == [*path]).map(|(_, field)| *field);
    match (call.method, rest, field) {
        ("GET", [], _) => Ok(Value::Object(policies)),
        ("PUT", [], _) => Err(AdminError::exists("Namespace")),
        ("DELETE", [], _) if call.broker.topics(&prefix).is_empty() => {
            catalog.change(catalog.removals(&[Kind::Namespace, Kind::Grant], &name));
            Ok(Value::Null)
        }
        ("DELETE", [], _) => Err(AdminError::new(StatusCode::CONFLICT, "Cannot delete non empty namespace")),
        (_, ["permissions", role @ ..], _) => permissions(call, &[&name], role),
        ("GET", _, Some(field)) => Ok(policies.remove(field).unwrap_or_default()),
        ("POST" | "DELETE", _, Some(field)) => {
            policies.insert(field.to_owned(), if call.method == "POST" { call.json()? } else { Value::Null });
            save(call, &name, policies)
        }
        _ => call.unknown(),
    }
}

fn save(call: &Call<'_>, name: &str, mut policies: Map<String, Value>) -> Outcome {
    policies.retain(|_, value| !value.is_null());
    let mut policies = Value::Object(policies);
    let known = Policies::deserialize(&policies).map_err(|e| AdminError::new(StatusCode::BAD_REQUEST, e))?;
    check_clusters(call, &known.replication_clusters)?;
    if known.auto_topics.is_some_and(|auto| auto.allowed && auto.kind.as_deref() == Some("partitioned")) {
        return Err(AdminError::unsupported("the automatic creation of partitioned topics"));
    }
    if let Some(retention) = known.retention_policies
        && (retention.minutes.min(retention.megabytes) < -1 || (retention.minutes == 0) != (retention.megabytes == 0))
    {
        return Err(Refusal::not_allowed("retention time and size must both be 0, or both be positive or -1").into());
    }
    policies["replication_clusters"] = json!([call.broker.cluster]);
    call.broker.store.catalog.create(vec![Kind::Namespace.of(name).set(&policies)])?;
    call.broker.apply_policies(&format!("{name}/"));
    Ok(Value::Null)
}

/// Lists, grants or revokes permissions on the last of `paths`. A listing also includes the other paths.
pub(super) fn permissions(call: &Call<'_>, paths: &[&str], role: &[&str]) -> Outcome {
    let catalog = &call.broker.store.catalog;
    let (path, role) = match (call.method, paths.last(), role) {
        ("GET", _, []) => {
            let mut all: BTreeMap<String, BTreeSet<Action>> = BTreeMap::new();
            for (role, actions) in paths.iter().flat_map(|path| catalog.items::<Vec<Action>>(Kind::Grant, path)) {
                all.entry(role).or_default().extend(actions);
            }
            return Ok(json!(all));
        }
        (_, Some(path), [role]) => (path, role),
        _ => return call.unknown(),
    };
    check_length("role", role)?;
    let key = Kind::Grant.item(path, role);
    let existed = catalog.contains(&key);
    match call.method {
        "POST" => catalog.create(vec![key.set(&call.json::<BTreeSet<Action>>()?)])?,
        "DELETE" if existed || paths.len() == 1 => catalog.change(vec![key.remove()]),
        "DELETE" => return Err(Refusal::not_allowed("Permissions are not set at the topic level").into()),
        _ => return call.unknown(),
    }
    if existed {
        call.broker.apply_permissions(path);
    }
    Ok(Value::Null)
}

fn check_clusters(call: &Call<'_>, clusters: &[String]) -> Result<(), AdminError> {
    if clusters.iter().all(|cluster| *cluster == call.broker.cluster) {
        Ok(())
    } else {
        Err(AdminError::unsupported(&format!("clusters other than its own, {:?}", call.broker.cluster)))
    }
}

/// Checks the name of a tenant or namespace by Pulsar's rule.
fn check_name(name: &str) -> Result<&str, Refusal> {
    check_length("tenant or namespace", name)?;
    let is_valid = !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || "-_=:.".contains(c));
    if is_valid { Ok(name) } else { Err(Refusal::not_allowed("a name may have only letters, digits and - _ = : .")) }
}
